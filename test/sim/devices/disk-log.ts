/*
 * Simulates the separate log device on which a mirror with the `disk` log type stores its
 * write-intent bitmap (the "dirty log"), like the disk log of dm-mirror. The device has no faults
 * in runs with the fault mode `calm`.
 */

import { Prng } from '../../../core/base/prng.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { computeDiskLogBytes } from '../../../core/mirror/bitmap/dm-log-format.ts';
import { loadDiskLog } from '../../../core/mirror/bitmap/dm-log-load.ts';
import type { SimClock } from '../harness/clock.ts';
import type { DaemonStart } from '../harness/daemon.ts';
import { SimDisk } from './disk.ts';
import type { SimOptions } from '../harness/options.ts';

/** The log device. It stores real bytes and has its own faults and volatile cache. */
export class SimDiskLog {
  readonly disk: SimDisk;
  private readonly options: SimOptions;
  private readonly prng: Prng;
  private readonly faultEvery: number;
  /** True until the first `load`, because a new mirror has no log to read. */
  private isNew = true;
  private reportedFaultStep = -1;

  constructor(options: SimOptions, clock: SimClock) {
    this.options = options;
    this.prng = new Prng(options.seed + 2 ** 49);
    const blockBytes = this.prng.pick([512, 512, 4096]);
    const bytes = computeDiskLogBytes(this.regions, blockBytes);
    this.faultEvery = options.atlas === 'calm' ? 0 : this.prng.pick([0, 40, 150]);
    this.disk = new SimDisk(
      {
        name: 'log',
        sectors: bytes / 512,
        limits: { ...DEFAULT_LIMITS, logicalBlockSize: blockBytes },
        dataOffset: 0,
        fill: 0,
        latencyUs: this.prng.pick([20, 100, 1000]),
        metadataStart: 0,
      },
      clock,
      new Prng(options.seed + 2 ** 50),
    );
  }

  private get regions(): number {
    return Math.ceil(this.options.sectors / this.options.regionSectors);
  }

  /**
   * Loads the write-intent bitmap from the log device and returns it together with the other mirror
   * options in `start`. Inspects the device's content directly, without simulated I/O. The first
   * call treats the log as new and reads nothing.
   */
  load(start: DaemonStart): DaemonStart {
    const { disk } = this;
    const existingLog = this.isNew
      ? null
      : disk.raw.readBytes(disk.medium.visible, 0, disk.sectors);
    this.isNew = false;
    const { legs, isClean } = start;
    return {
      ...start,
      ...loadDiskLog({
        device: disk,
        regions: this.regions,
        existingLog,
        sync: undefined,
        hasSavedState: true,
        legs,
        isClean,
      }),
    };
  }

  /**
   * Occasionally makes the log's writes or flushes fail, or clears those faults. Returns a
   * description for the trace, or null if nothing changed.
   */
  maybeInjectFault(): string | null {
    if (this.faultEvery === 0 || !this.prng.ratio(1, this.faultEvery)) return null;
    const { faults, sectors } = this.disk;
    if (this.prng.ratio(1, 3)) {
      faults.clear();
      return 'faults cleared';
    }
    const kind = this.prng.pick(['write', 'flush'] as const);
    const remaining = this.prng.pick([1, 3, Infinity]);
    const errno = this.prng.pick([ERRNO.EIO, ERRNO.ENOSPC]);
    faults.add({ kind, first: 0, last: sectors - 1, errno, remaining });
    return `${kind} fails ${remaining}`;
  }

  /**
   * Returns whether a fault has hit the log since the last call, in which case clients may
   * legitimately see errors.
   */
  consumeFailure(): boolean {
    const isNewFailure = this.disk.lastFaultStep > this.reportedFaultStep;
    this.reportedFaultStep = this.disk.lastFaultStep;
    return isNewFailure;
  }

  /** Aborts the I/O in flight and closes the device. A power cut also drops the volatile cache. */
  onCrash(isPowerCut: boolean): void {
    if (isPowerCut) this.disk.powerCut();
    else this.disk.abortTransfers();
  }
}
