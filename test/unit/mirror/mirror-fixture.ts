// A test fixture: a mirror with its metadata (superblocks, bitmaps and checksums at the end of
// each leg) on in-memory devices that log every bio. The fixture uses the real code to format and
// assemble the legs, so tests can stop, crash and restart the mirror. Each start is called an
// incarnation. The event loop and the clock run only when the fixture drives them.
import { SILENT_LOG } from '../../../core/base/ports.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { Bio, BioVec } from '../../../core/block/bio.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { MemoryDevice } from '../../../core/block/memory-device.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { runTaskNow } from '../../../core/block/task.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { AssemblyPlan } from '../../../core/mirror/assemble/select-superblock.ts';
import { writeInitialMetadata } from '../../../core/mirror/format/write.ts';
import {
  locateAtDeviceEnd,
  locateBitmap,
  computeMinLegSectors,
  locateSuperblocks,
} from '../../../core/mirror/format/layout.ts';
import { toLegMetadata, probeSuperblocks } from '../../../core/mirror/format/read.ts';
import type { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import {
  planAssemblyWithBitmaps,
  buildWritableOptions,
  loadMirrorBitmap,
} from '../../../core/mirror/assemble/load.ts';
import type { MirrorOptions } from '../../../core/mirror/options.ts';
import { createUnitCacheMemory } from '../../../core/mirror/checksums/unit-cache.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { pickFailureErrno } from '../../support/disk-errnos.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { makeIncarnationId, makeUuid } from './superblock-builders.ts';

type Assembled = Extract<AssemblyPlan, { kind: 'assembled' }>;

/** The size of a region, the range that one bitmap entry covers: one 4 KiB block. */
export const REGION_SECTORS = 8;
const BLOCK_SECTORS = 8;

/** The part of a leg that a bio addresses. A FLUSH counts as "data". */
type DiskArea = 'data' | 'checksums' | 'bitmap' | 'superblock';

interface SubmittedBio {
  readonly leg: number;
  readonly op: ReqOp;
  readonly area: DiskArea;
  readonly sector: number;
  readonly sectors: number;
}

/** An in-memory leg that logs each bio in the fixture, and can fail or hold back selected bios. */
export class FixtureLeg extends MemoryDevice {
  /** Bios with this operation and area fail. Null means that no bio fails. */
  failureRule: {
    readonly op: ReqOp;
    readonly area: DiskArea | 'anywhere';
  } | null = null;
  /**
   * Writes to this area are appended to `held` instead of being executed. The test resubmits them.
   */
  heldArea: DiskArea | null = null;
  readonly held: Bio[] = [];
  private readonly leg: number;
  private readonly fixture: MirrorFixture;

  constructor(fixture: MirrorFixture, leg: number) {
    super(
      fixture.loop,
      computeMinLegSectors(fixture.dataSectors, fixture.regionSectors),
      DEFAULT_LIMITS,
      `leg${leg}`,
    );
    this.fixture = fixture;
    this.leg = leg;
  }

  override submit(bio: Bio): void {
    const area = this.classifyArea(bio);
    const { op, sector, sectors } = bio;
    this.fixture.submitted.push({ leg: this.leg, op, area, sector, sectors });
    if (this.heldArea === area && op === REQ_OP.WRITE) {
      this.held.push(bio);
      return;
    }
    const { failureRule } = this;
    if (failureRule?.op !== op || (failureRule.area !== area && failureRule.area !== 'anywhere')) {
      super.submit(bio);
      return;
    }
    bio.error = ERRNO[pickFailureErrno()];
    this.loop.defer(bio);
  }

  private classifyArea({ op, sector }: Bio): DiskArea {
    if (op === REQ_OP.FLUSH || sector < this.fixture.dataSectors) return 'data';
    const { b } = locateSuperblocks(this.sectors);
    if (sector < locateBitmap(this.sectors, this.fixture.regions)) return 'checksums';
    return sector >= b ? 'superblock' : 'bitmap';
  }

  /** Writes `bytes` at the start of the leg, like `overwriteAt`. */
  overwrite(bytes: Uint8Array): void {
    this.overwriteAt(0, bytes);
  }

  /**
   * Writes `bytes` as another program would, bypassing the mirror, `failureRule` and `heldArea`.
   * The write does not appear in the fixture's `submitted` list.
   */
  overwriteAt(sector: number, bytes: Uint8Array): void {
    const sectors = bytes.length / 512;
    const bio = createWriteBio(sector, sectors, 0);
    bio.vecs = [new BioVec(bytes, 0, bytes.length)];
    bio.owner = { endIo: () => undefined };
    super.submit(bio);
  }
}

/**
 * Formats a set of legs and runs a mirror of `regions` regions on them. The constructor starts the
 * first mirror, with all legs in sync. Its options are the number of `legs`, whether the
 * superblocks declare that unwritten regions read as zeros (`zeroed`), whether the mirror has yet to make that
 * true (`isUnzeroed`), and whether the mirror keeps data `checksums`.
 */
export class MirrorFixture {
  readonly loop = createManualLoop();
  readonly clock = new ManualClock();
  readonly regions: number;
  /** With a size other than REGION_SECTORS, `read`, `write` and `submit` address 4 KiB blocks. */
  readonly regionSectors: number;
  readonly dataSectors: number;
  readonly legs: readonly FixtureLeg[];
  /** The bios that the legs have received. Tests reset this log before the step they measure. */
  submitted: SubmittedBio[] = [];
  /** The mirror that the methods operate on. Each `start` replaces it. */
  mirror: MirrorDevice;
  /** The superblock store of the mirror that was started last. */
  store: LegSuperblockStore | null = null;
  /**
   * If true, `start` re-adds every stale leg (one that is present but has missed writes), as an
   * operator would, so that the leg is resynced.
   */
  reAddsStaleLegs = false;
  /** Whether the next `start` enables data checksums. */
  keepsChecksums: boolean;
  /** Additional options for the next `start`. */
  mirrorOptions: Partial<MirrorOptions> = {};
  /** The errnos of all completed reads and writes, in order of completion. */
  readonly completedErrnos: number[] = [];
  private incarnationCount = 1;

  constructor(
    regions: number,
    {
      legs = 2,
      zeroed = false,
      checksums = false,
      regionSectors = REGION_SECTORS,
      isUnzeroed = false,
    } = {},
  ) {
    // The lowest rate keeps the background zeroing from getting beyond its first step.
    if (isUnzeroed) this.mirrorOptions = { resyncRate: { min: 1, max: 1 } };
    this.regionSectors = regionSectors;
    this.keepsChecksums = checksums;
    this.regions = regions;
    this.dataSectors = regions * regionSectors;
    this.legs = Array.from({ length: legs }, (_, i) => new FixtureLeg(this, i));
    const errnos: number[] = [];
    const spec = {
      uuid: makeUuid(0xabc),
      name: 'data',
      run: makeIncarnationId(1),
      dataSectors: this.dataSectors,
      regionSectors,
      zeroed,
      firstUnzeroedRegion: isUnzeroed ? 0 : undefined,
      nowMs: 0,
      legs: this.legs.map((device, i) => ({
        name: device.name,
        uuid: makeUuid(i),
        device,
        inSync: true,
      })),
    };
    runTaskNow(writeInitialMetadata(new DmIoClient(this.loop), spec), (result) =>
      errnos.push(...result),
    );
    runUntilIdle(this.loop);
    expect(errnos).toEqual(this.legs.map(() => 0));
    this.mirror = this.start();
  }

  /**
   * Assembles and starts a new mirror on the legs whose indexes are in `present`, and runs the loop
   * until it is idle. Stores the new mirror in `mirror` and returns it. The previous mirror is not
   * stopped, so calling this without `stop` simulates a crash, or a second host that uses the same
   * legs.
   * @throws Error if assembly refuses the legs.
   */
  start(present: readonly number[] = this.legs.map((_, i) => i)): MirrorDevice {
    const client = new DmIoClient(this.loop);
    const devices = this.legs.filter((_, i) => present.includes(i));
    const created: MirrorDevice[] = [];
    runTaskNow(probeSuperblocks(client, devices.map(locateAtDeviceEnd)), (probed) => {
      const inputs = probed.map((copies, i) => ({
        name: devices[i]?.name ?? '',
        metadata: toLegMetadata(copies),
      }));
      runTaskNow(planAssemblyWithBitmaps(client, inputs, devices), (assembly) => {
        if (assembly.kind === 'refused') throw new Error(assembly.reason);
        this.loadMirror(client, assembly, devices, created);
      });
    });
    runUntilIdle(this.loop);
    const [mirror] = created;
    if (mirror === undefined) throw new Error('assembly did not create a mirror');
    this.mirror = mirror;
    mirror.start();
    this.drain();
    return mirror;
  }

  /**
   * Starts loading the bitmaps. Once the loop has completed those reads, creates a mirror with a
   * new incarnation ID, sets `store`, and appends the mirror to `created` without starting it.
   */
  private loadMirror(
    client: DmIoClient,
    assembly: Assembled,
    devices: readonly FixtureLeg[],
    created: MirrorDevice[],
  ): void {
    runTaskNow(loadMirrorBitmap(client, assembly, devices), (bitmap) => {
      this.incarnationCount += 1;
      const parts = buildWritableOptions({
        assembly,
        bitmap,
        devices,
        names: devices.map(({ name }) => name),
        run: makeIncarnationId(this.incarnationCount),
        wallClockMs: () => 0,
      });
      this.store = parts.superblockStore;
      const legs = parts.legs.map((leg) => {
        const isReAdded = this.reAddsStaleLegs && leg.state === 'stale';
        return isReAdded ? { ...leg, state: 'resyncing' as const } : leg;
      });
      created.push(
        new MirrorDevice({
          name: 'data',
          loop: this.loop,
          clock: this.clock,
          log: SILENT_LOG,
          readPolicy: { kind: 'round-robin' },
          keepsChecksums: this.keepsChecksums,
          checksumCache: createUnitCacheMemory(2 ** 20),
          ...this.mirrorOptions,
          ...parts,
          legs,
        }),
      );
    });
  }

  /** Runs the event loop until it is idle, without advancing the clock. */
  drain(): void {
    runUntilIdle(this.loop);
  }

  /** Stops the mirror cleanly. Returns the errno, or -1 if the stop has not completed. */
  stop(): number {
    const errnos: number[] = [];
    this.mirror.lifecycle.stop((errno) => errnos.push(errno));
    this.drain();
    return errnos[0] ?? -1;
  }

  /**
   * Fills a region with the byte `fill` through the mirror, and runs the loop until it is idle.
   * Returns the errno, or -1 if the write is still pending.
   */
  write(region: number, fill = 1): number {
    return this.submitAndDrain(createWriteBio(region * REGION_SECTORS, BLOCK_SECTORS, fill));
  }

  /** Like `write`, for any range of sectors and any writing operation. */
  writeSectors(sector: number, sectors: number, fill: number, op: ReqOp = REQ_OP.WRITE): number {
    const bio = createWriteBio(sector, sectors, fill);
    bio.op = op;
    return this.submitAndDrain(bio);
  }

  /**
   * Reads a region through the mirror, discards the data, and runs the loop until it is idle.
   * Returns the errno, or -1 if the read is still pending.
   */
  read(region: number): number {
    const bio = createWriteBio(region * REGION_SECTORS, BLOCK_SECTORS, 0);
    bio.op = REQ_OP.READ;
    return this.submitAndDrain(bio);
  }

  /** Starts a read or a write of a region without running the loop. See `completedErrnos`. */
  submit(op: ReqOp, region: number, fill = 0, sectors = BLOCK_SECTORS): void {
    const bio = createWriteBio(region * REGION_SECTORS, sectors, fill);
    bio.op = op;
    bio.owner = { endIo: ({ error }) => this.completedErrnos.push(error) };
    this.mirror.map(bio);
  }

  /**
   * Submits `bio` to the mirror and runs the loop. Returns the errno, or -1 if the bio is still
   * pending. Whenever the bio completes, its errno is appended to `completedErrnos`.
   */
  private submitAndDrain(bio: Bio): number {
    let errno = -1;
    bio.owner = {
      endIo: ({ error }) => {
        errno = error;
        this.completedErrnos.push(error);
      },
    };
    this.mirror.map(bio);
    this.drain();
    return errno;
  }

  /**
   * Advances the clock by `ms`, rounded up to whole steps of `stepMs`, and runs the loop after each
   * step.
   */
  advanceTime(ms: number, stepMs = 500): void {
    for (let elapsedMs = 0; elapsedMs < ms; elapsedMs += stepMs) {
      this.clock.advance(stepMs);
      this.drain();
    }
  }

  /** Returns the states of all legs, for example "in-sync failed". */
  states(): string {
    return this.mirror.legs.map(({ state }) => state).join(' ');
  }

  /** Returns a copy of the first `sectors` sectors of a leg, by default all data and metadata. */
  readImage(leg: FixtureLeg, sectors = leg.sectors): Uint8Array {
    const bytes = new Uint8Array(sectors * 512);
    leg.peek(bytes, 0);
    return bytes;
  }

  /** Rolls a leg back to an image from `readImage`, runs the loop, and clears `submitted`. */
  restoreImage(leg: FixtureLeg, image: Uint8Array): void {
    leg.overwrite(image);
    this.drain();
    this.submitted = [];
  }

  /** Returns how many sectors of the leg's data area the logged bios with operation `op` cover. */
  countDataSectors(leg: number, op: ReqOp): number {
    const bios = this.submitted.filter((bio) => bio.leg === leg && bio.op === op);
    return bios.reduce((sum, { area, sectors }) => sum + (area === 'data' ? sectors : 0), 0);
  }
}

/** Returns a WRITE bio whose new buffer is filled with the byte `fill`. */
function createWriteBio(sector: number, sectors: number, fill: number): Bio {
  const bio = new Bio();
  bio.op = REQ_OP.WRITE;
  bio.sector = sector;
  bio.sectors = sectors;
  bio.vecs = [new BioVec(new Uint8Array(sectors * 512).fill(fill), 0, sectors * 512)];
  bio.vecCount = 1;
  return bio;
}
