import type { Log, LogFields } from '../../core/base/ports.ts';

/** Lines of a burst that are logged as they come. */
const FIRST_LINES = 5;
const BURST_MS = 10_000;

type After = (delayMs: number, fire: () => void) => void;

/** Keeps no process from ending. */
const afterUnlessDone: After = (delayMs, fire) => void setTimeout(fire, delayMs).unref();

/**
 * A log for lines that strangers can cause as often as they like. The first of a burst are logged as they come; the
 * others become one line each ten seconds, with a count. It may be a while until the last ones are told.
 */
export class BurstLog implements Log {
  private readonly log: Log;
  private readonly after: After;
  private lines = 0;
  /** The last line that was not logged. */
  private last: ((more: number) => void) | undefined;
  private more = 0;
  private isBurst = false;

  constructor(log: Log, after: After = afterUnlessDone) {
    this.log = log;
    this.after = after;
  }

  info(fields: LogFields, message: string): void {
    this.note('info', fields, message);
  }

  warn(fields: LogFields, message: string): void {
    this.note('warn', fields, message);
  }

  error(fields: LogFields, message: string): void {
    this.note('error', fields, message);
  }

  private note(level: keyof Log, fields: LogFields, message: string): void {
    if (!this.isBurst) this.begin();
    this.lines += 1;
    if (this.lines <= FIRST_LINES) {
      this.log[level](fields, message);
      return;
    }
    this.more += 1;
    this.last = (count) => {
      this.log[level](
        { ...fields, count },
        `${message}; ${count} similar messages, showing the last`,
      );
    };
  }

  private sumUp(): void {
    const { last, more } = this;
    this.last = undefined;
    this.more = 0;
    this.isBurst = false;
    this.lines = 0;
    if (last === undefined) return;
    last(more);
    // It may go on: then it has one line more in ten seconds.
    this.begin();
    this.lines = FIRST_LINES;
  }

  private begin(): void {
    this.isBurst = true;
    this.after(BURST_MS, () => this.sumUp());
  }
}
