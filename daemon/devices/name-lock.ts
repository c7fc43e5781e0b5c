/** Devices that are being made, changed or removed: one such work at a time for each name. */
import { ControlError } from '../../core/control/error.ts';

export class ReservedNames {
  private readonly names = new Set<string>();
  private isOver = false;
  private ended: () => void = () => undefined;

  has(name: string): boolean {
    return this.names.has(name);
  }

  /** @throws ControlError busy; what the work throws */
  async during<T>(name: string, work: () => Promise<T>): Promise<T> {
    if (this.isOver) throw new ControlError('busy', 'the daemon is shutting down');
    if (this.names.has(name))
      throw new ControlError(
        'busy',
        `device ${name} is busy with another operation. Retry when it has finished`,
      );
    this.names.add(name);
    try {
      return await work();
    } finally {
      this.names.delete(name);
      if (this.names.size === 0) this.ended();
    }
  }

  /** No work begins any more; fulfilled when all that is under way has ended. */
  async end(): Promise<void> {
    this.isOver = true;
    if (this.names.size === 0) return;
    await new Promise<void>((ended) => {
      this.ended = ended;
    });
  }
}
