/*
 * The simulator's replacement for the daemon process. It builds the real mirror and suspendable device
 * on simulated disks and exposes the operations that scenarios need.
 *
 * "Assembly" means reading the stored metadata to decide which legs are in sync. The "dirty log" is
 * the write-intent bitmap. A "superblock update" is one write of the leg states to the metadata.
 */

import { SILENT_LOG } from '../../../core/base/ports.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { SuspendableDevice } from '../../../core/target/suspendable.ts';
import { resume, suspend } from '../../../core/target/suspend.ts';
import { MirrorTarget } from '../../../core/target/mirror.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import { createUnitCacheMemory } from '../../../core/mirror/checksums/unit-cache.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { IoStats } from '../../../core/stats/io-stats.ts';
import type { Prng } from '../../support/util/prng.ts';
import type { MirrorOptions } from '../../../core/mirror/options.ts';
import type { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import { createSimLoop, type SimClock } from './clock.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import type { SimOptions } from './options.ts';

/** The mirror options that assembly produces. */
export type DaemonStart = Pick<
  MirrorOptions,
  'legs' | 'generation' | 'isClean' | 'hasLostWrites' | 'dirtyLog' | 'clearedGeneration'
> & { readonly superblockStore: LegSuperblockStore };

/**
 * One run of the daemon, from startup to stop or crash: a mirror, its completion loop, and the
 * suspendable device on top.
 */
export class SimDaemon {
  readonly loop: Loop;
  readonly mirror: MirrorDevice;
  readonly superblockStore: LegSuperblockStore;
  /** True while an option change or a growth is running. */
  isChanging = false;
  /** Client I/O statistics. The simulation records them in place of an NBD export. */
  readonly clientStats = new IoStats();
  /** The device to which clients submit I/O. */
  readonly device: SuspendableDevice;
  private readonly options: SimOptions;
  private readonly clock: SimClock;
  private readonly onEvent: (event: MirrorEvent) => void;

  /**
   * `open` must open the legs' disks on the new daemon's loop and return the assembled mirror
   * options.
   */
  constructor(
    options: SimOptions,
    open: (loop: Loop) => DaemonStart,
    clock: SimClock,
    prng: Prng,
    onEvent: (event: MirrorEvent) => void,
  ) {
    const loop = createSimLoop(clock, prng);
    this.loop = loop;
    this.options = options;
    this.clock = clock;
    this.onEvent = onEvent;
    const start = open(loop);
    this.superblockStore = start.superblockStore;
    this.mirror = this.createMirror(start);
    this.device = new SuspendableDevice(
      'sim',
      new MirrorTarget(this.mirror),
      options.sectors,
      loop,
    );
  }

  /** Whether the device is suspended. Bios submitted in that state complete only after `resume`. */
  get isSuspended(): boolean {
    return this.device.isSuspended;
  }

  submit(bio: Bio): void {
    this.device.submit(bio);
  }

  /**
   * Suspends the device as `dmsetup suspend` does, or without `flush` as `dmsetup suspend
   * --noflush` does. `done` receives 0 or an errno.
   */
  suspend(flush: boolean, done: (errno: number) => void): void {
    suspend(this.device, flush, done);
  }

  resume(): void {
    resume(this.device);
  }

  private createMirror(start: DaemonStart): MirrorDevice {
    const { options, loop, clock, onEvent } = this;
    const { cleanAfterMs, frequentMisses } = options;
    return new MirrorDevice({
      name: 'sim',
      loop,
      clock,
      wallClockMs: () => Math.ceil(clock.nowMs()),
      log: SILENT_LOG,
      sectors: options.sectors,
      regionSectors: options.regionSectors,
      ...start,
      ...(start.dirtyLog && { dirtyLog: { ...start.dirtyLog, cleanAfterMs, frequentMisses } }),
      readPolicy: options.readPolicy,
      keepsChecksums: options.keepsChecksums,
      checksumCache: createUnitCacheMemory(2 ** 16),
      // One seed in seven has a table with space for one entry, so that writes have to wait.
      checksumLimits: {
        writebackDelayMs: cleanAfterMs === undefined ? undefined : cleanAfterMs / 5,
        maxTableEntries: options.seed % 7 === 0 ? 1 : undefined,
      },
      ...(options.zeroesLazily === true && { isZeroingTooSlow: () => true }),
      verifyReads: options.verifiesReads,
      avoidsSlowLegs: options.avoidsSlowLegs,
      ...(options.remote?.waitsForLastLeg === true && { onPeerLoss: 'wait-for-fence' }),
      onEvent,
      clientLoad: this.clientStats.load,
      resyncRate: options.resyncRate,
      maxDirty: options.maxDirtyRegions * options.regionSectors * 512,
      legTimeoutMs: (leg) => {
        const { remote } = options;
        return remote?.legs[getDiskIndex(leg)] === true ? remote.timeoutMs : options.legTimeoutMs;
      },
    });
  }
}
