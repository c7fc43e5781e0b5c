/** A mirror as a target of a table: MirrorDevice behind the Target contract. */
import type { Bio } from '../../core/block/bio.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Extent } from '../../core/block/extent.ts';
import { escapeWord } from '../../core/dm/args.ts';
import { formatMirrorArgs } from '../../core/dm/target-mirror.ts';
import type { MirrorTargetConfig } from '../../core/dm/target-mirror.ts';
import type { Target, TargetType } from '../../core/dm/target.ts';
import { queryMirrorAllocation, queryMirrorStatus } from '../../core/mirror/block-status.ts';
import type { MirrorDevice } from '../../core/mirror/mirror.ts';
import { formatKernelStatus } from '../../core/mirror/status.ts';

export class MirrorTarget implements Target {
  readonly type: TargetType;
  readonly mirror: MirrorDevice;
  private readonly parts: MirrorTargetConfig;
  /** False until it is first quiet: a set of a table that was swapped in has not begun. */
  private hasStarted = false;

  constructor(parts: MirrorTargetConfig, mirror: MirrorDevice) {
    this.type = parts.type;
    this.parts = parts;
    this.mirror = mirror;
  }

  get limits(): QueueLimits {
    return this.mirror.limits;
  }

  map(bio: Bio): void {
    this.mirror.map(bio);
  }

  getAllocation(sector: number, sectors: number, run: Extent): void {
    queryMirrorAllocation(this.mirror, sector, sectors, run);
  }

  getMirrorState(sector: number, sectors: number, run: Extent): void {
    queryMirrorStatus(this.mirror, sector, sectors, run);
  }

  quiesce(done: () => void): void {
    this.hasStarted = true;
    this.mirror.lifecycle.quiesce(done);
  }

  postsuspend(done: (errno: number) => void): void {
    this.mirror.lifecycle.commitClean(done);
  }

  resume(): void {
    if (this.hasStarted) this.mirror.lifecycle.resume();
    else this.mirror.start();
  }

  progress(): number {
    return this.mirror.legs.reduce((sum, { device }) => sum + (device?.progress?.() ?? 0), 0);
  }

  table(): string {
    // Legs come and go.
    const legs = this.mirror.legs.map(({ name, startSector }) => ({ path: name, startSector }));
    return formatMirrorArgs({ ...this.parts.args, legs });
  }

  status(): string {
    return formatKernelStatus(this.mirror, escapeWord);
  }
}
