/*
 * Everything below the snapshot layer in its simulation: the real mirror with native metadata on
 * simulated disks, or a single simulated disk. The single disk exposes missing flushes that the
 * mirror would hide, because the mirror flushes its legs whenever it starts.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../support/util/prng.ts';
import { Bio } from '../../../core/block/bio.ts';
import { bioError, type BlockDevice } from '../../../core/block/device.ts';
import type { Extent } from '../../../core/block/extent.ts';
import { DEFAULT_LIMITS, type QueueLimits } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { REQ_FLAG } from '../../../core/block/op.ts';
import { computeMinLegSectors } from '../../../core/mirror/format/layout.ts';
import { ejectLegManually } from '../../../core/mirror/legs/membership.ts';
import { SimDisk } from '../devices/disk.ts';
import { FormattedLegs } from '../devices/formatted-legs.ts';
import { createSimLoop, SimClock } from '../harness/clock.ts';
import { SimDaemon } from '../harness/daemon.ts';
import { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions, type SimOptions } from '../harness/options.ts';
import { FOREIGN_TAG, ZEROS } from '../model/content.ts';
import { at } from '../util/at.ts';

/** The size to which the origin and the store together can grow. */
export const MAX_LOWER_SECTORS = 8192;
const REGION_SECTORS = 64;
const LEG_TIMEOUT_MS = 500;

/**
 * The device that the layer sits on. It shows only the first `sectors` sectors of the storage, so
 * that it can grow, and it can fail requests as a mirror does when all of its legs fail.
 */
export class LowerDevice implements BlockDevice {
  readonly name = 'sim';
  readonly limits: QueueLimits;
  readonly loop: Loop;
  sectors: number;
  /** Selects the bios that fail. */
  shouldFail: ((bio: Bio) => boolean) | null = null;
  private readonly storage: BlockDevice;
  private readonly clock: SimClock;
  private readonly prng: Prng;

  constructor(storage: BlockDevice, sectors: number, clock: SimClock, prng: Prng) {
    this.storage = storage;
    this.clock = clock;
    this.limits = storage.limits;
    this.loop = storage.loop;
    this.sectors = sectors;
    this.prng = prng;
  }

  /** Holds back some bios for a long time, so that whole batches and operations overtake them. */
  submit(bio: Bio): void {
    if (bioError(this, bio) === ERRNO.EIO) throw new SimFailure('snapshot', 'I/O beyond the end');
    if (!this.prng.ratio(1, 20)) this.execute(bio);
    else this.clock.schedule(this.prng.below(10_000), () => this.execute(bio));
  }

  /** Passes the bio on. Half of the failing bios are still executed, but are not durable. */
  private execute(bio: Bio): void {
    if (this.shouldFail?.(bio) !== true) {
      this.storage.submit(bio);
      return;
    }
    const fail = (): void => {
      bio.error = ERRNO.EIO;
      this.loop.defer(bio);
    };
    const { op, sector, sectors, vecs, vecCount, bufferRef } = bio;
    const fields = { op, sector, sectors, vecs, vecCount, bufferRef, owner: { endIo: fail } };
    const flags = bio.flags & ~REQ_FLAG.FUA;
    if (this.prng.ratio(1, 2)) fail();
    else this.storage.submit(Object.assign(new Bio(), fields, { flags }));
  }

  getAllocation(sector: number, sectors: number, extent: Extent): void {
    extent.set(sectors, 0);
    this.storage.getAllocation?.(sector, sectors, extent);
  }
}

/** The storage, which outlives the simulated daemon. */
export class SimStack {
  readonly clock = new SimClock();
  readonly disks: readonly SimDisk[];
  private readonly prng: Prng;
  private readonly options: SimOptions;
  private readonly native: FormattedLegs | null;
  private daemon: SimDaemon | null = null;

  /**
   * With 0 legs, the storage is a single disk without a mirror. Unless `needsChecksums` is set, the
   * seed decides whether the mirror has checksums. With `zeroesLazily`, the legs are used disks that are zeroed slowly.
   */
  constructor(
    seed: number,
    legs: number,
    logicalBlockSize: number,
    needsChecksums = false,
    zeroesLazily = false,
  ) {
    const prng = new Prng(seed + 2 ** 40);
    this.prng = prng;
    this.options = {
      ...smallMirrorOptions({ seed, legs: Math.max(1, legs) }),
      sectors: MAX_LOWER_SECTORS,
      regionSectors: REGION_SECTORS,
      zeroed: true,
      keepsChecksums: needsChecksums || prng.ratio(1, 2),
      cleanAfterMs: prng.pick([LEG_TIMEOUT_MS, 5000]),
      legTimeoutMs: LEG_TIMEOUT_MS,
      ...(zeroesLazily && { zeroesLazily, resyncRate: { min: 2 ** 17, max: 2 ** 17 } }),
    };
    const maxWriteZeroesSectors = prng.ratio(1, 5) ? 0 : DEFAULT_LIMITS.maxWriteZeroesSectors;
    this.disks = Array.from({ length: this.options.legs }, (_, index) => {
      const options = {
        name: `leg${index}`,
        sectors: computeMinLegSectors(MAX_LOWER_SECTORS, REGION_SECTORS),
        limits: { ...DEFAULT_LIMITS, logicalBlockSize, maxWriteZeroesSectors },
        // All sectors hold real bytes, because the store can be anywhere.
        metadataStart: 0,
        fill: zeroesLazily ? FOREIGN_TAG + index : ZEROS,
        latencyUs: prng.pick([20, 100, 1000]),
      };
      return new SimDisk(options, this.clock, new Prng(seed + 2 ** 41 + index));
    });
    this.native = legs === 0 ? null : new FormattedLegs(this.options, this.disks, this.clock, prng);
  }

  /** Starts a daemon, and returns the device on which the layer is to be opened. */
  start(sectors: number): LowerDevice {
    const { native, disks, clock, prng } = this;
    if (native === null) {
      at(disks, 0).open(createSimLoop(clock, prng), true);
      return new LowerDevice(at(disks, 0), sectors, clock, prng);
    }
    const all = [...disks.keys()];
    for (const index of all) if (prng.ratio(2, 3)) native.reAddRequests.add(index);
    const result = native.assemble(all);
    if (result.kind === 'refused') throw new SimFailure('snapshot', result.reason);
    const trusted = native.getTrustedLegs();
    const open = (loop: Loop): typeof result.parts => {
      for (const index of all) at(disks, index).open(loop, trusted.includes(index));
      return result.parts;
    };
    this.daemon = new SimDaemon(this.options, open, clock, prng, () => undefined);
    return new LowerDevice(this.daemon.device, sectors, clock, prng);
  }

  /** Kills the daemon or cuts the power. Faults of the legs end. */
  crash(isPowerCut: boolean): void {
    this.clock.cancelAll();
    for (const disk of this.disks) {
      if (isPowerCut) disk.powerCut();
      else disk.onDaemonKilled(false);
      disk.faults.clear();
    }
  }

  /** Makes a leg other than leg 0 fail or hang, provided that leg 0 can take over. */
  breakLeg(): void {
    const { prng, disks, daemon } = this;
    const isCovered = daemon?.mirror.legs.some(
      ({ name, state }) => name === 'leg0' && state === 'in-sync',
    );
    if (disks.length < 2 || isCovered !== true) return;
    const { faults, sectors } = at(disks, prng.between(1, disks.length - 1));
    const kind = prng.pick(['read', 'write', 'flush', 'hang'] as const);
    if (kind === 'hang') faults.stallUs = 2000 * LEG_TIMEOUT_MS;
    else
      faults.add({ kind, first: 0, last: sectors, errno: ERRNO.EIO, remaining: prng.pick([1, 9]) });
  }

  /** Degrades the mirror to the leg on `disk`. */
  failOtherLegs(disk: SimDisk): void {
    const mirror = this.daemon?.mirror;
    if (mirror === undefined) return;
    for (const leg of mirror.legs) if (leg.name !== disk.name) ejectLegManually(mirror, leg);
  }

  /** Lets time pass until no region is dirty, so that a restart compares no legs. */
  waitUntilClean(): void {
    while ((this.daemon?.mirror.dirtyLog.dirtyCount ?? 0) > 0) this.clock.step();
  }

  /** Overwrites a sector with noise on the given disks. No write to the sector may be in flight. */
  corrupt(sector: number, disks = this.disks): void {
    const seed = this.prng.u32();
    for (const { medium, raw } of disks) {
      medium.corruptSector(sector, raw.createRandom(new Prng(seed)));
    }
  }
}
