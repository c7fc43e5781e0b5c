/** A mirror as a target of a table: MirrorSet behind the Target contract. */
import type { Bio } from '../../core/block/bio.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Run } from '../../core/block/extent.ts';
import { escapeWord } from '../../core/dm/args.ts';
import { formatMirrorArgs } from '../../core/dm/target-mirror.ts';
import type { MirrorParts } from '../../core/dm/target-mirror.ts';
import type { Target, TargetType } from '../../core/dm/target.ts';
import { mirrorAllocationAt, mirrorStateAt } from '../../core/mirror/block-status.ts';
import type { MirrorSet } from '../../core/mirror/mirror.ts';
import { kernelStatus } from '../../core/mirror/status.ts';

export class MirrorTarget implements Target {
  readonly type: TargetType;
  readonly set: MirrorSet;
  private readonly parts: MirrorParts;
  /** False until it is first quiet: a set of a table that was swapped in has not begun. */
  private hasBegun = false;

  constructor(parts: MirrorParts, set: MirrorSet) {
    this.type = parts.type;
    this.parts = parts;
    this.set = set;
  }

  get limits(): QueueLimits {
    return this.set.limits;
  }

  map(bio: Bio): void {
    this.set.map(bio);
  }

  allocationAt(sector: number, sectors: number, run: Run): void {
    mirrorAllocationAt(this.set, sector, sectors, run);
  }

  mirrorStateAt(sector: number, sectors: number, run: Run): void {
    mirrorStateAt(this.set, sector, sectors, run);
  }

  quiesce(done: () => void): void {
    this.hasBegun = true;
    this.set.lifecycle.quiesce(done);
  }

  settle(done: (errno: number) => void): void {
    this.set.lifecycle.settle(done);
  }

  resume(): void {
    if (this.hasBegun) this.set.lifecycle.resume();
    else this.set.start();
  }

  progress(): number {
    return this.set.legs.reduce((sum, { device }) => sum + (device?.progress?.() ?? 0), 0);
  }

  table(): string {
    // Legs come and go.
    const legs = this.set.legs.map(({ name, startSector }) => ({ path: name, startSector }));
    return formatMirrorArgs({ ...this.parts.args, legs });
  }

  status(): string {
    return kernelStatus(this.set, escapeWord);
  }
}
