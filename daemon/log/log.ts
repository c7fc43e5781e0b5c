import { createRequire } from 'node:module';
import { Writable } from 'node:stream';

import pino from 'pino';
import type pinoPretty from 'pino-pretty';
import type { Log, LogFields } from '../../core/base/ports.ts';
import type { LogLevel } from './levels.ts';
import { isJournalStream, formatJournalEntry, openJournal, toJournalLine } from './journal.ts';
import { LogSink, openNonblockingStderr } from './sink.ts';

/** The core's Log, whose level may change while it runs. */
export interface DaemonLog extends Log {
  setLevel(level: LogLevel): void;
}

/**
 * JSON lines on stderr, or readable lines if stderr is a terminal or the journal. Lines are written in this thread,
 * without delay: a transport in a worker would lose the last lines, which are the ones that say why it ended.
 */
export function openLog(level: LogLevel): DaemonLog {
  const stderr = new LogSink(openNonblockingStderr(), (lines) => {
    logger.warn(
      { lines },
      'log messages were dropped, because the log could not be written fast enough',
    );
  });
  process.on('exit', () => stderr.flushSync());
  const toJournal = isJournalStream(process.env);
  const stream = process.stderr.isTTY
    ? createPrettyStream(stderr)
    : toJournal
      ? { write: (line: string) => stderr.write(toJournalLine(line)) }
      : stderr;
  const logger = pino({ level }, stream);
  const journal = toJournal ? openJournal() : () => false;
  /** True: the journal has it, with its message id. */
  const trySendToJournal = (priority: number, fields: LogFields, message: string): boolean => {
    const entry = toJournal ? formatJournalEntry(priority, fields, message) : undefined;
    return entry !== undefined && journal(entry);
  };
  return {
    info: (fields: LogFields, message: string) => {
      if (!logger.isLevelEnabled('info') || !trySendToJournal(6, fields, message)) {
        logger.info(fields, message);
      }
    },
    warn: (fields: LogFields, message: string) => {
      if (!logger.isLevelEnabled('warn') || !trySendToJournal(4, fields, message)) {
        logger.warn(fields, message);
      }
    },
    error: (fields: LogFields, message: string) => {
      if (!logger.isLevelEnabled('error') || !trySendToJournal(3, fields, message)) {
        logger.error(fields, message);
      }
    },
    setLevel(next: LogLevel): void {
      logger.level = next;
    },
  };
}

/** For people. A daemon at boot does not wait for the fifty files of it. */
function createPrettyStream(stderr: LogSink): pino.DestinationStream {
  const pretty = createRequire(import.meta.url)('pino-pretty') as typeof pinoPretty;
  const destination = new Writable({
    write: (text: Buffer, _, done) => {
      stderr.write(text.toString());
      done();
    },
  });
  return pretty({ destination, ignore: 'pid,hostname', translateTime: 'SYS:HH:MM:ss.l' });
}
