/*
 * Creates the daemon's logger. It is built on pino, and writes to stderr without blocking
 * (sink.ts). Under systemd, messages about events go directly to the journal (journal.ts).
 */

import { createRequire } from 'node:module';
import { Writable } from 'node:stream';

import pino from 'pino';
import type pinoPretty from 'pino-pretty';
import type { Log, LogFields } from '../../core/base/ports.ts';
import type { LogLevel } from './levels.ts';
import { isJournalStream, formatJournalEntry, openJournal, toJournalLine } from './journal.ts';
import { LogSink, openNonblockingStderr } from './sink.ts';

/** A `Log` whose level can be changed at run time. */
export interface DaemonLog extends Log {
  setLevel(level: LogLevel): void;
}

/**
 * Opens the log. The output on stderr consists of readable lines for a terminal or the journal, and
 * JSON lines otherwise. Lines are written immediately and from this thread. A pino transport in a
 * worker thread would lose the last lines, which are the ones that explain why the daemon exited.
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
  /**
   * Sends a message that has a message ID directly to the journal. Returns false if it must go to
   * stderr instead.
   */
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

/**
 * Returns a stream that formats lines for a terminal. pino-pretty is loaded only here, so that a
 * daemon that starts at boot does not spend time loading its fifty files.
 */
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
