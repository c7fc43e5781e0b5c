/** Devices that are being made, changed or removed: one such work at a time for each name. */
import { ControlError } from '../../core/control/error.ts';

export class NameLock {
  private readonly names = new Set<string>();
  private isClosed = false;
  private onIdle: () => void = () => undefined;

  has(name: string): boolean {
    return this.names.has(name);
  }

  /** @throws ControlError busy; what the work throws */
  async withLock<T>(name: string, action: () => Promise<T>): Promise<T> {
    if (this.isClosed) throw new ControlError('busy', 'the daemon is shutting down');
    if (this.names.has(name))
      throw new ControlError(
        'busy',
        `device ${name} is busy with another operation. Retry when it has finished`,
      );
    this.names.add(name);
    try {
      return await action();
    } finally {
      this.names.delete(name);
      if (this.names.size === 0) this.onIdle();
    }
  }

  /** No work begins any more; fulfilled when all that is under way has ended. */
  async close(): Promise<void> {
    this.isClosed = true;
    if (this.names.size === 0) return;
    await new Promise<void>((onIdle) => {
      this.onIdle = onIdle;
    });
  }
}
