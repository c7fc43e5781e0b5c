/*
 * Creates the daemon's logger. It is built on pino, and writes to stderr without blocking
 * (sink.ts). Under systemd, messages about events go directly to the journal (journal.ts).
 */

import { createRequire } from 'node:module';
import { Writable } from 'node:stream';

import pino from 'pino';
import type pinoPretty from 'pino-pretty';
import type { Log, LogFields } from '../../../core/base/ports.ts';
import type { LogLevel } from './levels.ts';
import { isJournalStream, formatJournalEntry, openJournal, toJournalLine } from './journal.ts';
import { LogSink, openNonblockingStderr } from './sink.ts';

/** A `Log` whose level can be changed at run time. */
export interface DaemonLog extends Log {
  setLevel(level: LogLevel): void;
}

/**
 * Creates the logger, and registers an exit handler that writes any buffered lines. The output on
 * stderr consists of readable lines for a terminal or the journal, and JSON lines otherwise.
 *
 * Lines are written from this thread, immediately unless stderr is blocked. A pino transport in a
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
   * Sends a message directly to the journal, with a syslog(3) priority (3 error, 4 warning, 6
   * info). Returns false if the message must go to stderr instead, because it has no message ID or
   * the journal did not accept it.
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
