/** Where the lines of the log go: to who reads them, at once; while nobody does they are kept, and no one waits. */
import { constants, fstatSync, openSync, writeSync } from 'node:fs';
import { codeOf } from '../os/system-error.ts';

/** Some five thousand lines. */
const MAX_KEPT_BYTES = 1024 * 1024;
const RETRY_MS = 20;
/** A second: the last lines are the ones that say why a process has ended. */
const LAST_TRIES = 50;
/** For now: of a pipe, and of a file on a full disk. */
const NO_ROOM: ReadonlySet<unknown> = new Set(['EAGAIN', 'ENOSPC', 'EDQUOT']);

export class LogSink {
  private readonly fd: number;
  private readonly tellLost: (lines: number) => void;
  private kept: Buffer[] = [];
  private keptBytes = 0;
  private lost = 0;
  private retry: NodeJS.Timeout | undefined;

  /** `fd` does not block. `tellLost`: how many lines found no room, when there is some again. */
  constructor(fd: number, tellLost: (lines: number) => void) {
    this.fd = fd;
    this.tellLost = tellLost;
  }

  write(line: string): void {
    const bytes = Buffer.from(line);
    if (this.keptBytes + bytes.length > MAX_KEPT_BYTES) {
      this.lost += 1;
      return;
    }
    this.kept.push(bytes);
    this.keptBytes += bytes.length;
    if (this.retry === undefined) this.work();
  }

  /** Before the process ends: who reads slowly has a second for what is kept. */
  finish(): void {
    clearTimeout(this.retry);
    this.retry = undefined;
    for (let tries = 0; tries < LAST_TRIES; tries += 1) {
      if (this.isEmptied() && !this.hasToldLost()) return;
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, RETRY_MS);
    }
  }

  private work(): void {
    this.retry = undefined;
    if (this.isEmptied()) this.hasToldLost();
    else this.retry = setTimeout(() => this.work(), RETRY_MS).unref();
  }

  /** True: there is another line now, which says it. */
  private hasToldLost(): boolean {
    const { lost } = this;
    this.lost = 0;
    if (lost > 0) this.tellLost(lost);
    return lost > 0;
  }

  /** False: there is no room for the rest. */
  private isEmptied(): boolean {
    let written = 0;
    try {
      for (const bytes of this.kept) {
        const length = writeSync(this.fd, bytes);
        this.keptBytes -= length;
        if (length < bytes.length) {
          this.kept[written] = bytes.subarray(length);
          break;
        }
        written += 1;
      }
    } catch (error) {
      // Else whoever read the log has gone.
      if (!NO_ROOM.has(codeOf(error))) written = this.kept.length;
    }
    this.kept = this.kept.slice(written);
    if (this.kept.length === 0) this.keptBytes = 0;
    return this.kept.length === 0;
  }
}

/**
 * Stderr, so that writing to it never waits. Who shares a pipe or a terminal with others shares the flag that says
 * so, and Node takes it off terminals: there we have an opening of our own. Of a socket, the journal's, there is none.
 */
export function unblockedStderr(): number {
  const { O_WRONLY, O_NONBLOCK, O_NOCTTY } = constants;
  const facts = fstatSync(2);
  if (facts.isFIFO() || facts.isCharacterDevice()) {
    try {
      return openSync('/proc/self/fd/2', O_WRONLY | O_NONBLOCK | O_NOCTTY);
    } catch {
      // Another user's terminal.
    }
  }
  // Node sets the flag when it is first asked for the stream.
  return process.stderr.fd;
}
