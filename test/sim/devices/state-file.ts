/*
 * Simulates the mirror state file, which stores the leg states of a mirror whose legs have no
 * superblocks. The file contains two superblock copies and, with the `external` log type, the
 * write-intent bitmap.
 *
 * An "update" is one write of the leg states to the file. An "incarnation" is one activation of the
 * mirror.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../support/util/prng.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import {
  buildStateFileOptions,
  listOutOfSyncSlots,
  type LoadedMirrorOptions,
} from '../../../core/mirror/assemble/load.ts';
import {
  planAssemblyFromStateFile,
  buildStateFileSuperblock,
} from '../../../core/mirror/assemble/read-only.ts';
import { toStateFileSuperblock } from '../../../core/mirror/superblock/state-file.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import type { SuperblockStore } from '../../../core/mirror/superblock/store.ts';
import type { NativeAssembly } from '../../../core/mirror/assemble/select-superblock.ts';
import {
  computeBitmapLayout,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
} from '../../../core/mirror/format/layout.ts';
import { countRegions } from '../../../core/mirror/format/describe.ts';
import { MergedBitmap } from '../../../core/mirror/format/bitmap-format.ts';
import {
  encodeSuperblock,
  pickNewerCopy,
  type Superblock,
  type DecodedSuperblock,
} from '../../../core/mirror/format/superblock.ts';
import { at } from '../util/at.ts';
import type { SimClock } from '../harness/clock.ts';
import { getWordView } from '../model/content.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import { SimDisk } from './disk.ts';
import { SimFailure } from '../harness/failure.ts';
import { makeUuid } from './native-legs.ts';
import type { SimOptions } from '../harness/options.ts';

/**
 * The state file, modeled as a small disk with latency, a volatile cache and faults.
 */
export class SimStateFile {
  /** The disks that the operator wants to re-add at the next start. */
  readonly reAddRequests = new Set<number>();
  /**
   * The disks that another program has overwritten, until a re-add has recorded that they need a
   * full resync. Legs without a superblock cannot show this themselves. The set stands for the write
   * stamps in the daemon's device record (daemon/legs/inspect/write-stamps.ts), and so survives
   * a crash.
   */
  readonly modifiedDisks = new Set<number>();
  /** The update that is being written. A restart may or may not find it. */
  pendingUpdate: SuperblockUpdate | null = null;
  /** The number of failed updates so far. */
  failures = 0;
  /** One in this many updates fails. 0 means none. */
  failureEvery = 0;
  private readonly options: SimOptions;
  /**
   * The size of the bitmap, which follows the superblocks in the file, at the final size of the
   * mirror. It is 0 unless the log type is `external`.
   */
  private readonly bitmapSectors: number;
  private readonly sectors: number;
  private readonly clock: SimClock;
  private readonly prng: Prng;
  private readonly disk: SimDisk;
  /** The I/O faults that have hit the file since the last `countBitmapFaults`. */
  private uncountedFaults = 0;
  private incarnationCount = 0;
  private cache: {
    readonly changes: number;
    readonly superblock: Superblock;
  };

  constructor(options: SimOptions, clock: SimClock) {
    this.options = options;
    const maxRegions = Math.ceil((options.grow ?? options).sectors / options.regionSectors);
    this.bitmapSectors =
      options.log === 'external' ? computeBitmapLayout(maxRegions).totalSectors : 0;
    this.sectors = this.bitmapSectors + 2 * SUPERBLOCK_SECTORS;
    this.clock = clock;
    this.prng = new Prng(options.seed + 2 ** 53 - 2 ** 47);
    const legs = Array.from({ length: options.legs }, (_, slot) => {
      const hasVote = options.initialInSyncLegs.includes(slot);
      const flags = { writeMostly: false, failedByHand: false, hasVote, replaces: null };
      const state = hasVote ? ('in-sync' as const) : ('resyncing' as const);
      const errors = { read: 0, write: 0, flush: 0, resync: 0 };
      const identity = {
        uuid: makeUuid(slot),
        path: `leg${slot}`,
      };
      return { ...identity, slot, state, ...flags, reason: null, errors };
    });
    this.disk = this.createFile({ generation: 0, clean: true, lost: false, legs });
    this.cache = { changes: -1, superblock: this.readSuperblock() };
  }

  /** A counter that increases whenever what a restart might find changes. */
  get stateVersion(): number {
    return this.disk.stateVersion;
  }

  /**
   * Resets the count of I/O faults that have hit the file. If the file contains the bitmap, first
   * adds that count to `failures`, because a failed bitmap write justifies a client error just as a
   * failed update does.
   */
  countBitmapFaults(): void {
    if (this.bitmapSectors > 0) this.failures += this.uncountedFaults;
    this.uncountedFaults = 0;
  }

  /** The superblock that a restart would find. */
  get superblock(): Superblock {
    const { disk, cache } = this;
    const { stateVersion: changes } = disk.medium;
    if (cache.changes !== changes) {
      this.cache = { changes, superblock: this.readSuperblock() };
    }
    return this.cache.superblock;
  }

  /**
   * Returns the options with which to start the mirror on the present disks, or null if no in-sync
   * leg is present. On success, starts a new incarnation, marks the stale legs in `reAddRequests`
   * as resyncing, and clears those requests.
   */
  assemble(disks: readonly SimDisk[], present: readonly boolean[]): LoadedMirrorOptions | null {
    const { superblock } = this;
    const presentLegs = superblock.legs.filter(({ name }) => present[getDiskIndex(name)] === true);
    const planned = planAssemblyFromStateFile(superblock, presentLegs);
    if (planned.kind === 'refused') return null;
    const assembly = {
      ...planned,
      legs: planned.legs.map((leg) =>
        this.modifiedDisks.has(getDiskIndex(leg.entry.name))
          ? { ...leg, canResyncFromBitmap: false }
          : leg,
      ),
    };
    const names = presentLegs.map(({ name }) => name);
    const devices = names.map((name) => at(disks, getDiskIndex(name)));
    this.incarnationCount += 1;
    const wallClockMs = (): number => this.clock.nowMs();
    const options = {
      assembly,
      devices,
      names,
      run: makeIncarnationId(this.incarnationCount),
      wallClockMs,
    };
    const bitmap = this.bitmapSectors === 0 ? null : this.readBitmap(assembly);
    const parts = buildStateFileOptions(options, this.disk, bitmap);
    const legs = parts.legs.map((leg) => {
      const isReAdded = leg.state === 'stale' && this.reAddRequests.has(getDiskIndex(leg.name));
      const state = isReAdded ? ('resyncing' as const) : leg.state;
      return { ...leg, state };
    });
    this.reAddRequests.clear();
    this.instrument(parts.superblockStore);
    return { ...parts, legs };
  }

  /** Draws the UUID for a newly added leg. */
  genUuid(): string {
    return makeUuid(this.prng.u32() + 2 ** 33);
  }

  open(loop: Loop): void {
    this.disk.open(loop, false);
  }

  /**
   * Aborts the I/O in flight on the file and forgets the pending update. A power cut also
   * drops the volatile cache.
   */
  onDaemonCrash(isPowerCut: boolean): void {
    if (isPowerCut) this.disk.powerCut();
    else this.disk.abortTransfers();
    this.pendingUpdate = null;
  }

  /** Makes the next write to the bitmap fail with EIO. Superblock writes are not affected. */
  failNextBitmapWrite(): void {
    this.failNextWrite(2 * SUPERBLOCK_SECTORS);
  }

  /** Makes the next write that reaches sector `first` or a later one fail with EIO. */
  private failNextWrite(first: number): void {
    const last = this.sectors - 1;
    this.disk.faults.add({ kind: 'write', first, last, errno: ERRNO.EIO, remaining: 1 });
  }

  /** Wraps `store.commit` to track the pending update, inject write faults and count failures. */
  private instrument(store: SuperblockStore): void {
    const commit = store.commit.bind(store);
    store.commit = (update, done) => {
      this.pendingUpdate = update;
      if (this.failureEvery > 0 && this.prng.ratio(1, this.failureEvery)) this.failNextWrite(0);
      commit(update, (errno) => {
        this.pendingUpdate = null;
        if (errno !== ERRNO.OK) this.failures += 1;
        done(errno);
      });
    };
  }

  /** Returns a new file in which both superblock copies hold `update`. */
  private createFile(update: SuperblockUpdate): SimDisk {
    const { options, clock } = this;
    const latencyUs = options.storeLatencyUs;
    const diskOptions = {
      sectors: this.sectors,
      limits: DEFAULT_LIMITS,
      fill: 0,
      metadataStart: 0,
    };
    const prng = new Prng(options.seed + 2 ** 53 - 2 ** 48);
    const disk = new SimDisk({ name: 'state file', ...diskOptions, latencyUs }, clock, prng);
    disk.getStep = () => (this.uncountedFaults += 1);
    const identity = {
      mirrorUuid: makeUuid(0xf00),
      mirrorName: 'sim',
      zeroed: false,
      run: makeIncarnationId(0),
      history: [],
      generation: update.generation,
      sequence: 1,
      wallClockMs: () => 0,
    };
    const bytes = new Uint8Array(this.sectors * 512);
    const superblock = toStateFileSuperblock(
      buildStateFileSuperblock(identity, options, update, 2),
    );
    for (const copy of [0, 1]) {
      encodeSuperblock(superblock, bytes, copy * SUPERBLOCK_BYTES);
    }
    const words = getWordView(bytes);
    disk.medium.restoreImage(
      Uint32Array.from({ length: this.sectors }, (_, i) => disk.raw.intern(words, i * 128)),
    );
    return disk;
  }

  private readBitmap(assembly: Extract<NativeAssembly, { kind: 'assembled' }>): MergedBitmap {
    const { raw, medium } = this.disk;
    const bytes = raw.readBytes(medium.visible, 2 * SUPERBLOCK_SECTORS, this.bitmapSectors);
    const regions = countRegions(assembly.authoritative);
    const bitmap = new MergedBitmap(
      regions,
      assembly.authoritative.mirrorUuid,
      listOutOfSyncSlots(assembly),
    );
    for (let i = 0; i < bitmap.layout.totalSectors; i += 1) bitmap.mergeSector(bytes, i * 512, i);
    bitmap.finish();
    return bitmap;
  }

  /**
   * Decodes the newer valid superblock copy of the file, without simulated I/O.
   * @throws SimFailure if neither copy is valid.
   */
  private readSuperblock(): Superblock {
    const { raw, medium } = this.disk;
    const readCopy = (sector: number): DecodedSuperblock =>
      raw.readSuperblock(medium.visible, sector, 2 * SUPERBLOCK_SECTORS);
    const newest = pickNewerCopy(readCopy(SUPERBLOCK_SECTORS), readCopy(0));
    if (newest.kind !== 'valid') throw new SimFailure('I16', 'the state file has no valid copy');
    return newest.superblock;
  }
}

function makeIncarnationId(n: number): string {
  return n.toString(16).padStart(16, '0');
}
