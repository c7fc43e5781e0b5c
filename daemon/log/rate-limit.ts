import type { Log, LogFields } from '../../core/base/ports.ts';

/** Lines of a burst that are logged as they come. */
const BURST_LIMIT = 5;
const WINDOW_MS = 10_000;

type ScheduleTimer = (delayMs: number, fire: () => void) => void;

/** Keeps no process from ending. */
const scheduleUnrefTimer: ScheduleTimer = (delayMs, fire) => void setTimeout(fire, delayMs).unref();

/**
 * A log for lines that strangers can cause as often as they like. The first of a burst are logged as they come; the
 * others become one line each ten seconds, with a count. It may be a while until the last ones are told.
 */
export class RateLimitedLog implements Log {
  private readonly log: Log;
  private readonly schedule: ScheduleTimer;
  private linesInWindow = 0;
  /** The last line that was not logged. */
  private logLastSuppressed: ((suppressedCount: number) => void) | undefined;
  private suppressedCount = 0;
  private isWindowOpen = false;

  constructor(log: Log, schedule: ScheduleTimer = scheduleUnrefTimer) {
    this.log = log;
    this.schedule = schedule;
  }

  info(fields: LogFields, message: string): void {
    this.emit('info', fields, message);
  }

  warn(fields: LogFields, message: string): void {
    this.emit('warn', fields, message);
  }

  error(fields: LogFields, message: string): void {
    this.emit('error', fields, message);
  }

  private emit(level: keyof Log, fields: LogFields, message: string): void {
    if (!this.isWindowOpen) this.openWindow();
    this.linesInWindow += 1;
    if (this.linesInWindow <= BURST_LIMIT) {
      this.log[level](fields, message);
      return;
    }
    this.suppressedCount += 1;
    this.logLastSuppressed = (count) => {
      this.log[level](
        { ...fields, count },
        `${message}; ${count} similar messages, showing the last`,
      );
    };
  }

  private closeWindow(): void {
    const { logLastSuppressed, suppressedCount } = this;
    this.logLastSuppressed = undefined;
    this.suppressedCount = 0;
    this.isWindowOpen = false;
    this.linesInWindow = 0;
    if (logLastSuppressed === undefined) return;
    logLastSuppressed(suppressedCount);
    // It may go on: then it has one line more in ten seconds.
    this.openWindow();
    this.linesInWindow = BURST_LIMIT;
  }

  private openWindow(): void {
    this.isWindowOpen = true;
    this.schedule(WINDOW_MS, () => this.closeWindow());
  }
}
