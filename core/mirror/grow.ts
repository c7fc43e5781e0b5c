/*
 * Grows a running mirror in place. growing.md explains why a crash at any step is safe.
 *
 * 1. For each leg whose device has grown, move the metadata to the new end, at the old mirror size.
 * 2. Zero the old metadata, which may become data, and the added space with its checksums. If the added space
 *    would take long, most of it is left to the background (zeroing/README.md).
 * 3. Switch to the new size.
 *
 * Steps 1 and 3 each pause client I/O for a flush, a bitmap write and a few superblock updates. All
 * work that is proportional to the size of the device happens while clients run.
 */

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { sectorsToBytes } from '../base/units.ts';
import { MAX_QUERY_SECTORS } from '../block/extent.ts';
import { REQ_OP, type ReqOp } from '../block/op.ts';
import { awaitCallback, runParallel, type Task } from '../block/task.ts';
import {
  ChangeError,
  throwIfFailed,
  transferOnLeg,
  type ChangeableMirror,
  type ChangeSteps,
  type ClientQueue,
} from './change.ts';
import type { Checksums } from './checksums/checksums.ts';
import { getChecksumArea } from './checksums/io.ts';
import { REGION_STATE, UNZEROED } from './format/bitmap-format.ts';
import {
  chooseMetadataEnd,
  computeDataSectors,
  computeGrownCapacity,
  locateChecksums,
  locateTrailer,
  type SectorRange,
} from './format/layout.ts';
import type { ChecksumMove, Leg } from './legs/leg.ts';
import { areChecksumsUnused, ZeroMap } from './background/zero-map.ts';
import { ZEROING_SECTORS } from './resync/region-copy.ts';
import { SECTORS_PER_UNIT } from './checksums/table.ts';
import { isZero } from './background/compare-bytes.ts';

/** The size of one copy or one write of zeros: 1 MiB, which holds the checksums of 1 GiB. */
const CHUNK_SECTORS = 2048;
/** The number of chunks after which the checksum writeback gets its turn. */
const CHUNKS_PER_TURN = 16;
/** A step of zeroing that takes less than this is followed by one of twice the size. */
const FAST_STEP_MS = 100;

export interface GrowRequest {
  /** The new size, which must exceed the current size. */
  readonly sectors: number;
  /** The start of a snapshot store, which takes effect together with the new size. */
  readonly originSectors?: number | undefined;
  /** Called when the mirror has the new size, while the clients are still held back. */
  readonly onGrown: () => void;
}

/** One growth of a mirror. It covers the active legs, and fails with a `ChangeError` if a leg comes or goes. */
export class Growth {
  private readonly mirror: ChangeableMirror;
  private readonly steps: ChangeSteps;
  private readonly clients: ClientQueue;
  private readonly request: GrowRequest;
  /** The legs at the start, and how often each had been re-added by then. */
  private readonly reAddCounts: ReadonlyMap<Leg, number>;
  /** The legs that were active at the start. The others get the added space from their resync. */
  private readonly legs: readonly Leg[];
  private readonly errorSerial: number;
  /** The first of the added regions that are left to the background. */
  private firstUnzeroed = Infinity;

  constructor(
    mirror: ChangeableMirror,
    steps: ChangeSteps,
    clients: ClientQueue,
    request: GrowRequest,
  ) {
    assert(request.sectors > mirror.sectors, 'the new size must exceed the current size');
    this.mirror = mirror;
    this.steps = steps;
    this.clients = clients;
    this.request = request;
    this.reAddCounts = new Map(mirror.legs.map((leg) => [leg, leg.reAddCount]));
    this.legs = mirror.legs.filter((leg) => leg.isActive);
    this.errorSerial = mirror.writebackErrors.serial;
  }

  *run(): Task {
    const { mirror } = this;
    this.checkLegs();
    const small = this.legs.find((leg) => this.getCapacity(leg) < this.request.sectors);
    if (small !== undefined) throw new ChangeError({ code: 'leg-too-small', leg: small.name });
    for (const leg of this.legs) {
      // A crash may have interrupted an earlier move, and left the old superblocks.
      yield* this.wipeOldMetadata(leg, mirror.sectors);
      const deviceSectors = chooseMetadataEnd(measureLeg(leg), mirror);
      if (deviceSectors !== leg.deviceSectors) {
        yield* this.moveMetadata(leg, deviceSectors);
        // The old checksums below the new size are part of the added space.
        yield* this.wipeOldMetadata(leg, this.request.sectors);
      }
    }
    yield* this.onAllLegs((leg) => this.zeroAddedChecksums(leg));
    yield* this.zeroAddedSpace();
    yield* this.steps.whilePaused(this.clients, this.switchSize());
  }

  /** Runs a task for each leg at the same time, and throws the first error once all have ended. */
  private *onAllLegs(createTask: (leg: Leg) => Task): Task {
    function* attempt(leg: Leg): Task<ChangeError | null> {
      try {
        yield* createTask(leg);
        return null;
      } catch (error) {
        if (error instanceof ChangeError) return error;
        throw error;
      }
    }
    for (const error of yield* runParallel(this.legs.map(attempt))) if (error !== null) throw error;
  }

  /** Zeroes the added space in steps that end at a region boundary, until the rest would take too long. */
  private *zeroAddedSpace(): Task {
    const { clock, regionSectors, sectors: start, zeroing } = this.mirror;
    const totalSectors = this.request.sectors - start;
    const startMs = clock.nowMs();
    let stepRegions = 1;
    for (let doneSectors = 0; doneSectors < totalSectors;) {
      const firstSector = start + doneSectors;
      const region = Math.floor(firstSector / regionSectors);
      const elapsedMs = clock.nowMs() - startMs;
      if (doneSectors > 0 && zeroing.isTooSlow({ elapsedMs, doneSectors, totalSectors })) {
        this.firstUnzeroed = region;
        return;
      }
      const end = Math.min(this.request.sectors, (region + stepRegions) * regionSectors);
      yield* this.onAllLegs((leg) => this.zero(leg, { firstSector, sectors: end - firstSector }));
      if (clock.nowMs() - startMs - elapsedMs < FAST_STEP_MS) stepRegions *= 2;
      doneSectors = end - start;
    }
  }

  private getCapacity(leg: Leg): number {
    return computeGrownCapacity(measureLeg(leg), this.mirror);
  }

  /**
   * Throws if a leg has come or gone since the start. A leg that has failed, or a flush that
   * has failed on all legs, may have lost what the growth has written.
   */
  private checkLegs(): void {
    const { legs, removingLegs, writebackErrors } = this.mirror;
    if (this.steps.isStopping) throw new ChangeError({ code: 'stopping' });
    const changed =
      removingLegs[0] ??
      [...this.reAddCounts.keys(), ...legs].find(
        (leg) =>
          leg.isEvacuating ||
          leg.isActive !== this.legs.includes(leg) ||
          leg.reAddCount !== this.reAddCounts.get(leg),
      );
    if (changed !== undefined) throw new ChangeError({ code: 'not-in-sync', leg: changed.name });
    if (writebackErrors.serial !== this.errorSerial) throwIfFailed(ERRNO.EIO, null);
  }

  /** Step 1. The trailer moves first, and the checksums follow it. */
  private *moveMetadata(leg: Leg, deviceSectors: number): Task {
    const { regions, checksums } = this.mirror;
    const oldTrailer = locateTrailer(leg.deviceSectors, regions);
    // The added space may hold a superblock from an earlier use of the disk.
    yield* this.zero(leg, locateTrailer(deviceSectors, regions));
    yield* this.steps.whilePaused(this.clients, this.switchTrailer(leg, deviceSectors));
    const move = leg.metadata.checksumMove;
    try {
      yield* this.zero(leg, oldTrailer);
      if (move !== null && checksums !== null) yield* this.moveChecksums(leg, move, checksums);
    } finally {
      checksums?.abortMove(leg);
    }
  }

  private *switchTrailer(leg: Leg, deviceSectors: number): Task {
    const { mirror } = this;
    const oldSectors = leg.deviceSectors;
    yield* this.commitIdle();
    yield* this.writeBitmap(new Map([[leg, deviceSectors]]), mirror.sectors);
    this.checkLegs();
    const area = mirror.checksums === null ? null : getChecksumArea(mirror, leg);
    const oldTrailer = locateTrailer(oldSectors, mirror.regions);
    const firstSector = computeDataSectors(oldSectors, mirror.regionSectors);
    const sectors = oldTrailer.firstSector + oldTrailer.sectors - firstSector;
    const checksumMove = area && { firstSector: area.firstSector, sectors: area.sectors };
    leg.moveTrailer(deviceSectors, { firstSector, sectors }, checksumMove);
    mirror.onLayoutChanged();
    const errno = yield* this.steps.waitForCommit();
    if (errno === ERRNO.OK && leg.storesMetadata) return;
    // The new trailer may have no superblock, whereas the old metadata is still complete.
    leg.undoTrailerMove(oldSectors);
    mirror.onLayoutChanged();
    throwIfFailed(errno === ERRNO.OK ? leg.health.lastErrno || ERRNO.EIO : errno, leg);
  }

  /**
   * Moves the checksums up from the last to the first, as memmove does, because the two areas can
   * overlap. The checksums stay in use, but the superblock declares them valid only afterward.
   */
  private *moveChecksums(leg: Leg, move: ChecksumMove, checksums: Checksums): Task {
    const area = getChecksumArea(this.mirror, leg);
    assert(area !== null, 'a leg that has grown has no space for its checksums');
    const target = area.firstSector;
    assert(target > move.firstSector, 'checksums can only move up');
    // A chunk must not overwrite its own source, which stays in use until the copy is complete.
    const chunkSectors = Math.min(CHUNK_SECTORS, target - move.firstSector);
    const buffer = this.mirror.allocate(sectorsToBytes(chunkSectors));
    while (move.sectors > 0) {
      // If the wait is cut short, the turn ends as soon as it is granted.
      const turn = { isOver: false, release: (): void => undefined };
      try {
        yield* this.steps.waitUnlessPeerLost((done) => {
          checksums.takeTurn((release) => {
            turn.release = release;
            if (turn.isOver) release();
            done();
          });
        });
        for (let i = 0; i < CHUNKS_PER_TURN && move.sectors > 0; i += 1) {
          if (leg.metadata.checksumMove !== move) throwIfFailed(ERRNO.EIO, null);
          const sectors = Math.min(chunkSectors, move.sectors);
          const offset = move.sectors - sectors;
          const from = { firstSector: move.firstSector + offset, sectors };
          const to = { firstSector: target + offset, sectors };
          const isUnused = areChecksumsUnused(this.mirror, { firstSector: offset, sectors });
          if (isUnused || (yield* this.countHoleSectors(leg, from)) === sectors)
            yield* this.zero(leg, to);
          else {
            throwIfFailed(yield* this.transfer(leg, REQ_OP.READ, from, buffer), leg);
            yield* this.writeSparse(leg, to, buffer);
          }
          move.sectors = offset;
          checksums.onMoved();
        }
      } finally {
        turn.isOver = true;
        turn.release();
      }
    }
    const { mirror, steps } = this;
    throwIfFailed(yield* steps.waitUnlessPeerLost<number>((done) => mirror.flush(done)), null);
    this.checkLegs();
    leg.metadata.endChecksumMove();
    mirror.updateQueue.requestUpdate();
  }

  /** Zeroes the part of the leg's old metadata that a growth can turn into data, from sector `from` on. */
  private *wipeOldMetadata(leg: Leg, from: number): Task {
    const { oldMetadata } = leg.metadata;
    if (oldMetadata === null) return;
    const capacity = computeDataSectors(leg.deviceSectors, this.mirror.regionSectors);
    const firstSector = Math.max(oldMetadata.firstSector, from);
    const end = Math.min(oldMetadata.firstSector + oldMetadata.sectors, capacity);
    yield* this.zero(leg, { firstSector, sectors: end - firstSector });
  }

  private *zeroAddedChecksums(leg: Leg): Task {
    const { regionSectors, checksums } = this.mirror;
    const dataSectors = this.request.sectors;
    const area = locateChecksums(leg.deviceSectors, { dataSectors, regionSectors });
    if (checksums === null || area === null) return;
    const usedSectors = getChecksumArea(this.mirror, leg)?.sectors ?? 0;
    const firstSector = area.firstSector + usedSectors;
    yield* this.zero(leg, { firstSector, sectors: area.sectors - usedSectors });
  }

  /**
   * Step 3. Once the mirror has the new size in memory, there is no way back. If the update fails,
   * client I/O depends on its retry, as after any other change.
   */
  private *switchSize(): Task {
    const { mirror, request } = this;
    yield* this.commitIdle();
    if (mirror.checksums?.hasPending === true) throwIfFailed(ERRNO.EIO, null);
    try {
      yield* this.writeBitmap(
        new Map(this.legs.map((leg) => [leg, leg.deviceSectors])),
        request.sectors,
      );
      this.checkLegs();
    } catch (error) {
      // Restore the old bitmap. Until then, its overwritten sectors count as dirty.
      yield* awaitCallback<number>(mirror.loop, (done) => mirror.dirtyLog.rewriteAll(done));
      throw error;
    }
    for (const { metadata } of this.legs) metadata.forgetOldMetadata();
    mirror.switchSize(request.sectors, request.originSectors, this.firstUnzeroed);
    request.onGrown();
    throwIfFailed(yield* this.steps.waitForCommit(), null);
  }

  /** Makes everything durable that clients and the growth have written. */
  private *commitIdle(): Task {
    this.checkLegs();
    throwIfFailed(yield* this.steps.flushAndCommit(), null);
    this.checkLegs();
  }

  /**
   * Writes the bitmap for a mirror of `sectors` to the given device sizes of the legs.
   * Added space is dirty, so that a leg that has missed the growth gets it.
   *
   * The copy has no out-of-sync bits, so the regions that a leg has missed are made dirty first. The cleaner
   * stores the bits again before it cleans those regions.
   */
  private *writeBitmap(ends: ReadonlyMap<Leg, number>, sectors: number): Task {
    const { mirror } = this;
    const { dirtyLog, regionSectors } = mirror;
    if (mirror.legs.some(({ outOfSync }) => outOfSync.count > 0)) {
      const marked = yield* this.steps.waitUnlessPeerLost<number>((done) =>
        dirtyLog.markOutOfSyncRegions(done),
      );
      throwIfFailed(marked, null);
      this.checkLegs();
    }
    const firstAdded = sectors > mirror.sectors ? mirror.sectorToRegion(mirror.sectors) : Infinity;
    const source = {
      getRegionState: (region: number): number => {
        if (region < firstAdded) return dirtyLog.getRegionState(region);
        const code =
          region < this.firstUnzeroed ? dirtyLog.unzeroed.getCode(region) : UNZEROED.WHOLE;
        return code | REGION_STATE.DIRTY;
      },
    };
    assert(dirtyLog.store !== null, 'the bitmap of this mirror cannot grow');
    const regions = Math.ceil(sectors / regionSectors);
    const { errno, leg } = yield* dirtyLog.store.writeCopy(regions, source, ends);
    throwIfFailed(errno, leg);
  }

  /** Writes checksums, and leaves holes for the empty units, because the filesystem may be nearly full. */
  private *writeSparse(leg: Leg, range: SectorRange, buffer: Uint8Array): Task {
    const getBytes = (offset: number): Uint8Array => buffer.subarray(sectorsToBytes(offset));
    const isEmpty = (offset: number): boolean =>
      isZero(getBytes(offset), sectorsToBytes(SECTORS_PER_UNIT));
    for (let start = 0, end = 0; start < range.sectors; start = end) {
      const isHole = isEmpty(start);
      while (end < range.sectors && isEmpty(end) === isHole) end += SECTORS_PER_UNIT;
      const run = { firstSector: range.firstSector + start, sectors: end - start };
      if (isHole) yield* this.zero(leg, run);
      else throwIfFailed(yield* this.transfer(leg, REQ_OP.WRITE, run, getBytes(start)), leg);
    }
  }

  /** Returns the number of sectors at the start of the range that are known to read as zeros. */
  private *countHoleSectors(leg: Leg, { firstSector, sectors }: SectorRange): Task<number> {
    const length = Math.min(sectors, MAX_QUERY_SECTORS);
    this.checkLegs();
    return yield* awaitCallback<number>(this.mirror.loop, (done) => {
      const onZeroMapReady = (): void => done(holes.countZeroes(leg, firstSector, length));
      const holes = new ZeroMap({ onZeroMapReady }, this.mirror.clock, this.mirror.blockSectors);
      if (!holes.query([leg], firstSector, length)) onZeroMapReady();
    });
  }

  /** Makes a range of a leg read as zeros, skipping the holes between requests. */
  private *zero(leg: Leg, range: SectorRange): Task {
    const end = range.firstSector + range.sectors;
    let zeros: Uint8Array | null = null;
    for (let { firstSector } = range; firstSector < end;) {
      const holeSectors = yield* this.countHoleSectors(leg, {
        firstSector,
        sectors: end - firstSector,
      });
      firstSector += holeSectors;
      if (holeSectors > 0) continue;
      const sectors = Math.min(zeros === null ? ZEROING_SECTORS : CHUNK_SECTORS, end - firstSector);
      const op = zeros === null ? REQ_OP.WRITE_ZEROES : REQ_OP.WRITE;
      const errno = yield* this.transfer(leg, op, { firstSector, sectors }, zeros);
      if (errno === ERRNO.EOPNOTSUPP && zeros === null) {
        zeros = this.mirror
          .allocate(sectorsToBytes(Math.min(CHUNK_SECTORS, end - firstSector)))
          .fill(0);
        continue;
      }
      throwIfFailed(errno, leg);
      firstSector += sectors;
    }
  }

  private *transfer(
    leg: Leg,
    op: ReqOp,
    range: SectorRange,
    bytes: Uint8Array | null,
  ): Task<number> {
    this.checkLegs();
    return yield* transferOnLeg(this.mirror, leg, op, range, bytes);
  }
}

function measureLeg(leg: Leg): { recordedSectors: number; sectors: number } {
  return { recordedSectors: leg.deviceSectors, sectors: leg.device?.sectors ?? 0 };
}
