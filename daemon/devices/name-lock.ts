import { setTimeout as sleep } from 'node:timers/promises';

import { ControlError } from '../../core/control/error.ts';

const POLL_MS = 20;

/** The operation did not begin, because another one holds the name. */
export class NameLockedError extends ControlError {}

/**
 * A non-blocking lock per device name: a second operation on a locked name fails instead of
 * waiting.
 */
export class NameLock {
  private readonly names = new Set<string>();
  private isClosed = false;
  private onIdle: () => void = () => undefined;

  has(name: string): boolean {
    return this.names.has(name);
  }

  /** Resolves when `name` is not locked, and at the latest after `timeoutMs`. */
  async waitUntilFree(name: string, timeoutMs: number): Promise<void> {
    const deadlineMs = performance.now() + timeoutMs;
    while (this.names.has(name) && performance.now() < deadlineMs) await sleep(POLL_MS);
  }

  /**
   * Runs `action` while holding the lock for `name`, and returns the result.
   * @throws ControlError with code `busy` if the name is locked or `close` has been called; any
   *   error of `action`
   */
  async withLock<T>(name: string, action: () => Promise<T>): Promise<T> {
    if (this.isClosed) throw new ControlError('busy', 'the daemon is shutting down');
    if (this.names.has(name))
      throw new NameLockedError(
        'busy',
        `device ${name} is busy with another operation. Try again when that operation has finished`,
      );
    this.names.add(name);
    try {
      return await action();
    } finally {
      this.names.delete(name);
      if (this.names.size === 0) this.onIdle();
    }
  }

  /** Rejects all future operations, and resolves when those in progress have finished. */
  async close(): Promise<void> {
    this.isClosed = true;
    if (this.names.size === 0) return;
    await new Promise<void>((onIdle) => {
      this.onIdle = onIdle;
    });
  }
}
