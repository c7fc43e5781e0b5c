/**
 * Adapts a RAID 1 mirror (`MirrorDevice`) to the `Target` interface, so that a device-mapper table
 * can contain it. A "leg" is one copy of the mirror's data.
 */
import type { Bio } from '../../core/block/bio.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Extent, FetchCallback } from '../../core/block/extent.ts';
import { escapeWord } from '../../core/dm/args.ts';
import { formatMirrorArgs } from '../../core/dm/target-mirror.ts';
import type { MirrorTargetConfig } from '../../core/dm/target-mirror.ts';
import type { Target, TargetType } from '../../core/dm/target.ts';
import { queryMirrorAllocation, queryMirrorStatus } from '../../core/mirror/block-status.ts';
import type { MirrorDevice } from '../../core/mirror/mirror.ts';
import { fetchMirrorAllocation } from '../../core/mirror/remote-allocation.ts';
import { formatKernelStatus } from '../../core/mirror/status.ts';

/** The `mirror` target, which forwards bios and suspend and resume requests to its mirror. */
export class MirrorTarget implements Target {
  readonly type: TargetType;
  readonly mirror: MirrorDevice;
  private readonly parts: MirrorTargetConfig;
  private isQuiesced = false;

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

  /**
   * Fills the output parameter `run` with the allocation status of the first extent of the range,
   * for NBD block status.
   */
  getAllocation(sector: number, sectors: number, run: Extent): void {
    queryMirrorAllocation(this.mirror, sector, sectors, run);
  }

  fetchAllocation(sector: number, sectors: number, done: FetchCallback): boolean {
    return fetchMirrorAllocation(this.mirror, sector, sectors, done);
  }

  /**
   * Fills the output parameter `run` with whether the legs are in sync in the first extent of the
   * range, for NBD block status.
   */
  getMirrorState(sector: number, sectors: number, run: Extent): void {
    queryMirrorStatus(this.mirror, sector, sectors, run);
  }

  /** Pauses the mirror's background I/O, and calls `done` when that I/O has drained. */
  quiesce(done: () => void): void {
    this.isQuiesced = true;
    this.mirror.lifecycle.quiesce(done);
  }

  /** Marks the suspended mirror as clean in its metadata. */
  postsuspend(done: (errno: number) => void): void {
    this.mirror.lifecycle.commitClean(done);
  }

  resume(): void {
    if (this.isQuiesced) this.mirror.lifecycle.resume();
    this.isQuiesced = false;
  }

  /** Returns a counter that increases while any leg makes writeback progress. */
  progress(): number {
    return this.mirror.legs.reduce((sum, { device }) => sum + (device?.progress?.() ?? 0), 0);
  }

  /** Returns the arguments of the target's table line. */
  table(): string {
    // Use the current legs, because legs may have been added or removed since the table was loaded.
    const legs = this.mirror.legs.map(({ name, startSector }) => ({ path: name, startSector }));
    return formatMirrorArgs({ ...this.parts.args, legs });
  }

  /** Returns the status in the format that `dmsetup status` prints for dm-mirror. */
  status(): string {
    return formatKernelStatus(this.mirror, escapeWord);
  }
}
