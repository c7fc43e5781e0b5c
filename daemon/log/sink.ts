/** Where the lines of the log go: to who reads them, at once; while nobody does they are kept, and no one waits. */
import { constants, fstatSync, openSync, writeSync } from 'node:fs';
import { getErrorCode } from '../os/system-error.ts';

/** Some five thousand lines. */
const MAX_BUFFERED_BYTES = 1024 * 1024;
const RETRY_MS = 20;
/** A second: the last lines are the ones that say why a process has ended. */
const EXIT_FLUSH_TRIES = 50;
/** For now: of a pipe, and of a file on a full disk. */
const RETRYABLE_CODES: ReadonlySet<unknown> = new Set(['EAGAIN', 'ENOSPC', 'EDQUOT']);

export class LogSink {
  private readonly fd: number;
  private readonly onLinesDropped: (lines: number) => void;
  private buffered: Buffer[] = [];
  private bufferedBytes = 0;
  private droppedLines = 0;
  private retryTimer: NodeJS.Timeout | undefined;

  /** `fd` does not block. `onLinesDropped`: how many lines found no room, when there is some again. */
  constructor(fd: number, onLinesDropped: (lines: number) => void) {
    this.fd = fd;
    this.onLinesDropped = onLinesDropped;
  }

  write(line: string): void {
    const bytes = Buffer.from(line);
    if (this.bufferedBytes + bytes.length > MAX_BUFFERED_BYTES) {
      this.droppedLines += 1;
      return;
    }
    this.buffered.push(bytes);
    this.bufferedBytes += bytes.length;
    if (this.retryTimer === undefined) this.flush();
  }

  /** Before the process ends: who reads slowly has a second for what is kept. */
  flushSync(): void {
    clearTimeout(this.retryTimer);
    this.retryTimer = undefined;
    for (let tries = 0; tries < EXIT_FLUSH_TRIES; tries += 1) {
      if (this.tryWriteBuffered() && !this.reportDropped()) return;
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, RETRY_MS);
    }
  }

  private flush(): void {
    this.retryTimer = undefined;
    if (this.tryWriteBuffered()) this.reportDropped();
    else this.retryTimer = setTimeout(() => this.flush(), RETRY_MS).unref();
  }

  /** True: there is another line now, which says it. */
  private reportDropped(): boolean {
    const { droppedLines } = this;
    this.droppedLines = 0;
    if (droppedLines > 0) this.onLinesDropped(droppedLines);
    return droppedLines > 0;
  }

  /** False: there is no room for the rest. */
  private tryWriteBuffered(): boolean {
    let written = 0;
    try {
      for (const bytes of this.buffered) {
        const length = writeSync(this.fd, bytes);
        this.bufferedBytes -= length;
        if (length < bytes.length) {
          this.buffered[written] = bytes.subarray(length);
          break;
        }
        written += 1;
      }
    } catch (error) {
      // Else whoever read the log has gone.
      if (!RETRYABLE_CODES.has(getErrorCode(error))) written = this.buffered.length;
    }
    this.buffered = this.buffered.slice(written);
    if (this.buffered.length === 0) this.bufferedBytes = 0;
    return this.buffered.length === 0;
  }
}

/**
 * Stderr, so that writing to it never waits. Who shares a pipe or a terminal with others shares the flag that says
 * so, and Node takes it off terminals: there we have an opening of our own. Of a socket, the journal's, there is none.
 */
export function openNonblockingStderr(): number {
  const { O_WRONLY, O_NONBLOCK, O_NOCTTY } = constants;
  const stats = fstatSync(2);
  if (stats.isFIFO() || stats.isCharacterDevice()) {
    try {
      return openSync('/proc/self/fd/2', O_WRONLY | O_NONBLOCK | O_NOCTTY);
    } catch {
      // Another user's terminal.
    }
  }
  // Node sets the flag when it is first asked for the stream.
  return process.stderr.fd;
}
