/**
 * Writes log lines to stderr without blocking the daemon. A line is normally written immediately.
 * If the reader is slow or the disk is full, lines are buffered and retried. If the buffer fills
 * up, further lines are dropped and counted.
 */
import { constants, fstatSync, openSync, writeSync } from 'node:fs';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import { getErrorCode } from '../os/system-error.ts';

/** Enough for about 5,000 lines. */
const MAX_BUFFERED_BYTES = 1024 * 1024;
const RETRY_MS = 20;
/**
 * Allows about one second of retries at exit, because the last lines explain why the process ended.
 */
const EXIT_FLUSH_TRIES = 50;
/** Errors that may be temporary: a full pipe (EAGAIN), and a full disk or exhausted quota. */
const RETRYABLE_CODES: ReadonlySet<unknown> = new Set(['EAGAIN', 'ENOSPC', 'EDQUOT']);

/** A bounded queue of log lines in front of a non-blocking file descriptor. */
export class LogSink {
  private readonly fd: number;
  private readonly onLinesDropped: (lines: number) => void;
  private buffered: Buffer[] = [];
  private bufferedBytes = 0;
  private droppedLines = 0;
  private retryTimer: NodeJS.Timeout | undefined;

  /**
   * `fd` must be non-blocking. `onLinesDropped` receives the number of dropped lines once the
   * buffer has been emptied, and is expected to log that number.
   */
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

  /**
   * Writes the buffered lines before the process exits, blocking for up to a second if the reader
   * is slow. Lines that are still buffered after that are not written.
   */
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

  /**
   * Passes the number of dropped lines, if any, to `onLinesDropped` and resets the count. Returns
   * true in that case, which tells the caller that the callback has probably queued another line to
   * write.
   */
  private reportDropped(): boolean {
    const { droppedLines } = this;
    this.droppedLines = 0;
    if (droppedLines > 0) this.onLinesDropped(droppedLines);
    return droppedLines > 0;
  }

  /**
   * Writes as much of the buffer as the descriptor accepts. Returns true if the buffer is now
   * empty. A permanent error, such as EPIPE, silently discards the whole buffer.
   */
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
      // Discard the buffered lines unless the write can be retried, because any other error means
      // that the reader has gone.
      if (!RETRYABLE_CODES.has(getErrorCode(error))) written = this.buffered.length;
    }
    this.buffered = this.buffered.slice(written);
    if (this.buffered.length === 0) this.bufferedBytes = 0;
    return this.buffered.length === 0;
  }
}

/**
 * Returns a descriptor for stderr on which writes do not block, if possible.
 *
 * O_NONBLOCK belongs to the open file description, which is shared with other processes that use
 * the same pipe or terminal, and Node clears that flag on terminals. A pipe or terminal is
 * therefore opened again through /proc, which gives this process its own flag.
 *
 * The result is the existing descriptor 2 for a regular file, for a socket such as the journal's,
 * and if opening fails. Writes to descriptor 2 can still block if it is a file or a terminal.
 */
export function openNonblockingStderr(): number {
  const { O_WRONLY, O_NONBLOCK, O_NOCTTY } = constants;
  const stats = fstatSync(2);
  if (stats.isFIFO() || stats.isCharacterDevice()) {
    try {
      return openSync('/proc/self/fd/2', O_WRONLY | O_NONBLOCK | O_NOCTTY);
    } catch (error) {
      // Fall back to the shared descriptor if stderr cannot be reopened, as happens when the
      // terminal belongs to another user.
      if (!isSystemError(error)) throw error;
    }
  }
  // Get the descriptor through `process.stderr`, because Node makes the descriptor non-blocking
  // when that property is first accessed.
  return process.stderr.fd;
}
