/*
 * Rate limiting for log messages that untrusted clients can trigger at will, such as failed
 * handshakes.
 */

import type { Log, LogFields } from '../../../core/base/ports.ts';

/** The number of messages at the start of a burst that are logged immediately. */
const BURST_LIMIT = 5;
const WINDOW_MS = 10_000;

type ScheduleTimer = (delayMs: number, fire: () => void) => void;

const scheduleUnrefTimer: ScheduleTimer = (delayMs, fire) => void setTimeout(fire, delayMs).unref();

/**
 * A `Log` that passes on the first `BURST_LIMIT` messages of a burst and suppresses the rest. Time
 * is divided into windows of ten seconds. At the end of each window, the last suppressed message is
 * logged together with the number of suppressed messages. The burst ends after a window in which
 * nothing was suppressed.
 */
export class RateLimitedLog implements Log {
  private readonly log: Log;
  private readonly schedule: ScheduleTimer;
  private linesInWindow = 0;
  /**
   * Logs the most recently suppressed message with a count. Undefined if this window has suppressed
   * nothing.
   */
  private logLastSuppressed: ((suppressedCount: number) => void) | undefined;
  private suppressedCount = 0;
  private isWindowOpen = false;

  constructor(log: Log, schedule = scheduleUnrefTimer) {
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
    // The burst may continue, so start the next window with the limit used up. That window logs
    // only a summary.
    this.openWindow();
    this.linesInWindow = BURST_LIMIT;
  }

  private openWindow(): void {
    this.isWindowOpen = true;
    this.schedule(WINDOW_MS, () => this.closeWindow());
  }
}
