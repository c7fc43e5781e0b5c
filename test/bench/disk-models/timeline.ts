// Runs disk models in parallel on a virtual clock, which stands still between the calls of `advance`.
import type { DiskModel, DiskRequest } from './disk-model.ts';

/** The virtual clock of a set of disks, and the step that each disk is executing. */
export class Timeline {
  nowMs = 0;
  private readonly disks: readonly DiskModel[];
  private readonly steps = new Map<DiskModel, { endMs: number; request: DiskRequest | null }>();

  constructor(disks: readonly DiskModel[]) {
    this.disks = disks;
  }

  /**
   * Advances the clock to the next completion of a request, and completes all requests that end then.
   * Returns false if no request is waiting.
   */
  advance(): boolean {
    for (;;) {
      this.startIdleDisks();
      if (this.steps.size === 0) return false;
      this.nowMs = Math.min(...[...this.steps.values()].map(({ endMs }) => endMs));
      const ended = [...this.steps].filter(([, { endMs }]) => endMs === this.nowMs);
      for (const [disk, { request }] of ended) {
        this.steps.delete(disk);
        request?.onDone();
      }
      if (ended.some(([, { request }]) => request !== null)) return true;
    }
  }

  private startIdleDisks(): void {
    for (const disk of this.disks) {
      const step = this.steps.has(disk) ? null : disk.startStep();
      if (step !== null)
        this.steps.set(disk, { endMs: this.nowMs + step.durationMs, request: step.request });
    }
  }
}
