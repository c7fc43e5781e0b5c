/*
 * Writes the pending data checksums of a RAID 1 mirror from the in-memory `ChecksumTable` to the
 * legs. This background task is independent of the write-intent bitmap, so checksums reach the legs
 * about a second after a write, however long a region stays dirty.
 *
 * In this file, sectors are counted within the checksum area. A unit is 8 sectors, or 1024
 * checksums. A batch is a series of adjacent units, which takes one read and one write on each leg.
 *
 * One pass has these steps:
 *
 * 1. Rewrite unreadable units (unit-repair.ts), and continue the backfill of legs that have no valid
 *    checksums (backfill.ts).
 * 2. Write all pending units in ascending order, several batches at a time.
 * 3. Flush the legs, but only if that completes a backfill or the coverage of the whole mirror.
 *    Otherwise the checksums become durable with the next flush of a client or of the bitmap
 *    cleaner, and `hasUnsaved` keeps their regions dirty until then.
 *
 * An I/O error here never fails a leg. If another leg has stored the batch, the failing leg's
 * checksums are disabled. Otherwise the batch stays pending, because the error may be temporary.
 * Only if the table fills up in that state are the checksums given up, so that writes can continue.
 */

import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { REQ_OP } from '../../block/op.ts';
import { runTaskNow } from '../../block/task.ts';
import { RegionBitset } from '../bitset.ts';
import { DATA_PER_CHECKSUM_SECTOR, type SectorRange } from '../format/layout.ts';
import { isMediaErrno, type Leg } from '../legs/leg.ts';
import type { ChecksumContext, ChecksumSpaceWaiter } from '../state.ts';
import { ChecksumBackfill } from './backfill.ts';
import { ChecksumIo } from './io.ts';
import type { ChecksumState } from './settlement.ts';
import { CHECKSUMS_PER_UNIT, SECTORS_PER_UNIT } from './table.ts';
import { ChecksumUnitRepair } from './unit-repair.ts';

const MAX_BATCH_UNITS = 32;
/**
 * The limits on the batches in flight, of which the short ones need little memory. Scattered writes produce
 * many short batches. A hard disk handles those in one sweep if it gets them together, whereas each further
 * round of requests makes it seek from the clients' data to the checksums and back.
 */
const MAX_BATCHES_IN_FLIGHT = { short: 256, long: 32 };
const MAX_SHORT_BATCH_UNITS = 4;
/** The number of backfill requests after which a pass continues with the pending checksums. */
const BACKFILL_CHUNKS_PER_PASS = 64;
const BACKFILL_CHUNKS_WITHOUT_PAUSE = 16;
/** With one chunk after each pause, a backfill beside writes runs at the default minimum rate of a resync. */
const BACKFILL_PAUSE_MS = 250;
/** The upper limit of the delay between passes, which doubles after each failed pass. */
const MAX_BACKOFF_MS = 30_000;
const DATA_PER_UNIT = DATA_PER_CHECKSUM_SECTOR * SECTORS_PER_UNIT;

interface Batch {
  readonly firstUnit: number;
  readonly units: number;
  /** False if all pending changes of the batch are holes. */
  readonly hasEntries: boolean;
  /** True if the legs are known to store no checksums for written data in the batch. */
  readonly isUnused: boolean;
}

function classifyBatch({ units }: Batch): 'short' | 'long' {
  return units <= MAX_SHORT_BATCH_UNITS ? 'short' : 'long';
}

type Callback = (errno: number) => void;

/** Schedules and performs the writeback of one mirror. */
export class ChecksumWriteback {
  readonly backfill: ChecksumBackfill;
  private readonly unitRepair: ChecksumUnitRepair;
  private readonly state: ChecksumState;
  private readonly mirror: ChecksumContext;
  private readonly delayMs: number;
  private readonly idleIos = { short: [] as ChecksumIo[], long: [] as ChecksumIo[] };
  /** The units whose data had never been written at assembly, and that have not been stored since. */
  private readonly unusedUnits: RegionBitset;
  /** The units written since the latest flush of all legs began, and those that the flush covers. */
  private unflushed: RegionBitset;
  private flushing: RegionBitset;
  private failedSyncCount = 0;
  /** How often a leg's checksums were disabled, and how many of those the superblock records. */
  private disabledCount = 0;
  private recordedDisabledCount = 0;
  private spaceWaiters: ChecksumSpaceWaiter[] = [];
  /** The callers that wait for a pass which has not started yet. */
  private passWaiters: Callback[] = [];
  /** The callers that want to use the checksum areas alone, at the start of the next pass. */
  private readonly turns: ((release: () => void) => void)[] = [];
  private timer: Timer | null = null;
  private isBusy = false;
  private isPaused = false;
  private failedPasses = 0;

  /** `delayMs` is the time for which changes are collected before a pass. */
  constructor(state: ChecksumState, delayMs: number) {
    const { mirror } = state;
    const units = Math.ceil(mirror.sectors / DATA_PER_UNIT);
    this.state = state;
    this.mirror = mirror;
    this.delayMs = delayMs;
    this.unflushed = new RegionBitset(units);
    this.flushing = new RegionBitset(units);
    this.unusedUnits = new RegionBitset(units);
    for (let unit = 0; unit < units; unit += 1) {
      let region = this.getFirstRegion(unit);
      const last = this.getLastRegion(unit);
      while (region <= last && mirror.dirtyLog.readsZeros(region)) region += 1;
      if (region > last) this.unusedUnits.setRange(unit, unit);
    }
    this.backfill = new ChecksumBackfill(state, units * SECTORS_PER_UNIT, () => {
      this.disabledCount += 1;
    });
    this.unitRepair = new ChecksumUnitRepair(mirror, this.backfill);
  }

  /** Rewrites an unreadable range without the usual delay, because each further read can block the disk. */
  repairSoon(leg: Leg, range: SectorRange): void {
    if (this.mirror.limits.readOnly) return;
    this.unitRepair.add(leg, range);
    if (this.unitRepair.hasWork && !this.isPaused && !this.isBusy) this.runPass();
  }

  /** Arranges for a pass after the delay, or at once if the table is filling up. */
  schedule(): void {
    if (this.isBusy || this.isPaused || this.mirror.limits.readOnly) return;
    const { table } = this.state;
    if (table.isFull || (table.isHalfFull && this.failedPasses === 0)) this.runPass();
    else this.timer ??= this.mirror.clock.after(this.computeDelayMs(), this.runPass);
  }

  private computeDelayMs(): number {
    return Math.max(this.delayMs, Math.min(MAX_BACKOFF_MS, this.delayMs * 2 ** this.failedPasses));
  }

  start(): void {
    if (this.backfill.hasWork && !this.mirror.limits.readOnly) this.runPassSoon(() => undefined);
  }

  /**
   * Writes everything that is pending now, and completes all backfills. `done` receives 0, or an
   * errno if a backfill has to be retried later.
   */
  drain(done: Callback): void {
    const { failedSyncCount } = this;
    this.runPassSoon((errno) => {
      if (errno !== ERRNO.OK || !this.backfill.hasWork) done(errno);
      // A failed sync restarts every backfill, so continuing would loop for as long as syncs fail.
      else if (failedSyncCount !== this.failedSyncCount) done(ERRNO.EIO);
      else this.drain(done);
    });
  }

  /** Writes everything that is pending, calls `done`, and starts no more I/O until `resume`. */
  pause(done: () => void): void {
    this.isPaused = true;
    if (this.mirror.limits.readOnly) done();
    else this.runPassSoon(() => done());
  }

  /** Calls `onGranted` between two passes, and writes no checksums until it has called `release`. */
  takeTurn(onGranted: (release: () => void) => void): void {
    this.turns.push(onGranted);
    this.runPassSoon(() => undefined);
  }

  resume(): void {
    this.isPaused = false;
    this.scheduleIfNeeded();
  }

  scheduleIfNeeded(): void {
    if (this.hasWork) this.schedule();
  }

  /**
   * Returns false if the table has space. Otherwise returns true, and calls the waiter from the
   * event loop when the writeback has made space.
   */
  waitForSpace(waiter: ChecksumSpaceWaiter): boolean {
    if (!this.state.table.isFull) return false;
    this.spaceWaiters.push(waiter);
    this.schedule();
    return true;
  }

  private get hasWork(): boolean {
    const { backfill } = this;
    if (!this.state.table.isEmpty || backfill.hasWork || this.needsFlush) return true;
    return this.unitRepair.hasWork || this.disabledCount > this.recordedDisabledCount;
  }

  private get needsFlush(): boolean {
    const { backfill } = this;
    return backfill.needsFlush || (backfill.hasValidLeg && this.state.coverage.needsFlush);
  }

  /** Runs a pass now or right after the current one, and passes the backfill's result to `done`. */
  private runPassSoon(done: Callback): void {
    this.passWaiters.push(done);
    if (!this.isBusy) this.runPass();
  }

  private readonly runPass = (): void => {
    this.timer?.cancel();
    this.timer = null;
    this.isBusy = true;
    const waiters = this.passWaiters;
    this.passWaiters = [];
    const onBackfilled = (backfillErrno: number): void => {
      const progress = this.state.coverage.beginWriteback();
      this.writePending((isComplete) => {
        if (isComplete) this.state.coverage.onWrittenBack(progress);
        this.flushIfNeeded((flushErrno) => {
          const isSuccess = isComplete && backfillErrno === ERRNO.OK && flushErrno === ERRNO.OK;
          this.finishPass(isSuccess, () => waiters.forEach((done) => done(backfillErrno)));
        });
      });
    };
    const turns = this.turns.splice(0);
    const complete = (): void => {
      const onGranted = turns.shift();
      if (onGranted === undefined)
        runTaskNow(this.unitRepair.run(), () => this.continueBackfill(0, onBackfilled));
      else onGranted(complete);
    };
    this.mirror.loop.defer({ complete });
  };

  /**
   * Performs step 1. While no leg has valid checksums, the backfill runs to its end, because the
   * pending checksums would otherwise have nowhere to go.
   */
  private continueBackfill(chunks: number, done: Callback): void {
    const { backfill } = this;
    const isDue = !backfill.hasValidLeg || chunks < BACKFILL_CHUNKS_PER_PASS;
    if (this.isPaused || !isDue || !backfill.hasWork) {
      done(ERRNO.OK);
      return;
    }
    backfill.copyNext((errno) => {
      const next = (): void => this.continueBackfill(chunks + 1, done);
      if (errno !== ERRNO.OK) done(errno);
      else if (this.mustBackfillYield(chunks)) this.mirror.clock.after(BACKFILL_PAUSE_MS, next);
      else next();
    });
  }

  /** Zeroing the checksum area of a new large mirror takes minutes, and must not slow its first writes down. */
  private mustBackfillYield(chunks: number): boolean {
    if (chunks < BACKFILL_CHUNKS_WITHOUT_PAUSE || this.backfill.hasValidLeg) return false;
    return this.mirror.pendingWrites.regionCount > 0 && !this.state.table.isHalfFull;
  }

  /** Performs step 3. */
  private flushIfNeeded(done: Callback): void {
    if (this.isPaused || !this.needsFlush) done(ERRNO.OK);
    // Each failed flush makes the resync rewrite the lost writes again, so let that work finish.
    else if (this.mirror.regionStates.hasLostWrites()) done(ERRNO.EIO);
    else this.mirror.flush(done);
  }

  private finishPass(isSuccess: boolean, notify: () => void): void {
    this.failedPasses = isSuccess ? 0 : this.failedPasses + 1;
    if (!this.isPaused) this.recordDisabledLegs();
    notify();
    this.isBusy = false;
    const continuesBackfill = isSuccess && !this.isPaused && this.backfill.hasWork;
    if (this.passWaiters.length > 0 || continuesBackfill) this.runPass();
    else this.scheduleIfNeeded();
  }

  private recordDisabledLegs(): void {
    const { disabledCount } = this;
    if (disabledCount === this.recordedDisabledCount) return;
    this.failedPasses += 1;
    const onCommitted = (errno: number): void => {
      if (errno === ERRNO.OK) this.recordedDisabledCount = disabledCount;
    };
    this.mirror.updateQueue.requestBackgroundUpdate({ requiredVersion: 0, onCommitted });
  }

  /** Performs step 2. `done` receives false if some batch stays pending because of an error. */
  private writePending(done: (isComplete: boolean) => void): void {
    let nextUnit = 0;
    const inFlight = { short: 0, long: 0 };
    let isComplete = true;
    const onBatchDone = (batch: Batch, isStored: boolean): void => {
      inFlight[classifyBatch(batch)] -= 1;
      isComplete &&= isStored;
      this.wakeSpaceWaiters();
      startBatches();
    };
    const startBatches = (): void => {
      const { short, long } = MAX_BATCHES_IN_FLIGHT;
      while (nextUnit >= 0 && inFlight.short < short && inFlight.long < long) {
        const batch = this.findBatch(nextUnit);
        nextUnit = batch === null ? -1 : batch.firstUnit + batch.units;
        if (batch === null) break;
        inFlight[classifyBatch(batch)] += 1;
        this.writeBatch(batch, (isStored) => onBatchDone(batch, isStored));
      }
      if (inFlight.short + inFlight.long === 0) done(isComplete);
    };
    startBatches();
  }

  private wakeSpaceWaiters(): void {
    if (this.spaceWaiters.length === 0 || this.state.table.isFull) return;
    const waiters = this.spaceWaiters;
    this.spaceWaiters = [];
    for (const waiter of waiters) waiter.onChecksumSpace();
  }

  private findBatch(from: number): Batch | null {
    const { table } = this.state;
    const firstUnit = table.findPendingUnit(from);
    if (firstUnit < 0) return null;
    const hasEntries = table.hasEntries(firstUnit);
    const isUnused = this.unusedUnits.test(firstUnit);
    let units = 1;
    for (; units < MAX_BATCH_UNITS && firstUnit + units < this.unusedUnits.total; units += 1) {
      const unit = firstUnit + units;
      if (!table.isPending(unit * SECTORS_PER_UNIT, (unit + 1) * SECTORS_PER_UNIT - 1)) break;
      if (table.hasEntries(unit) !== hasEntries || this.unusedUnits.test(unit) !== isUnused) break;
    }
    return { firstUnit, units, hasEntries, isUnused };
  }

  /**
   * Writes a batch to all legs that store it. `done` is called from the event loop, with false if
   * the batch stays pending.
   */
  private writeBatch(batch: Batch, done: (isStored: boolean) => void): void {
    const { mirror, backfill, failedSyncCount } = this;
    const { firstUnit, units } = batch;
    for (let unit = firstUnit; unit < firstUnit + units; unit += 1)
      this.state.table.beginWriteback(unit);
    const legs = mirror.legs.filter((leg) =>
      backfill.storesSector(leg, firstUnit * SECTORS_PER_UNIT),
    );
    const failures: [Leg, number][] = [];
    let remaining = legs.length;
    const finish = (): void => {
      // A failed sync during the write may have dropped the batch.
      const isStored = failedSyncCount === this.failedSyncCount && this.handleErrors(failures);
      if (isStored) this.finishBatch(batch, legs.length > failures.length);
      done(isStored);
    };
    for (const leg of legs) {
      this.updateLeg(leg, batch, (errno) => {
        if (errno !== ERRNO.OK && leg.isActive) failures.push([leg, errno]);
        remaining -= 1;
        if (remaining === 0) finish();
      });
    }
    if (legs.length === 0) mirror.loop.defer({ complete: finish });
  }

  /** Disables the checksums of the legs that failed a batch, or returns false to retry the batch. */
  private handleErrors(failures: readonly [Leg, number][]): boolean {
    if (failures.length === 0) return true;
    const { backfill } = this;
    const isStoredElsewhere = this.mirror.legs.some(
      (leg) => leg.hasChecksums && !failures.some(([failed]) => failed === leg),
    );
    const mustGiveUp = this.failedPasses > 0 && this.state.table.isFull;
    if (!isStoredElsewhere && backfill.hasValidLeg && !mustGiveUp) return false;
    for (const [leg, errno] of failures) backfill.disable(leg, errno);
    return true;
  }

  /** Removes a batch from the table. `isOnSomeLeg` is false if its checksums are thereby lost. */
  private finishBatch({ firstUnit, units }: Batch, isOnSomeLeg: boolean): void {
    const { table, cache, coverage } = this.state;
    const lastUnit = firstUnit + units - 1;
    for (let unit = firstUnit; unit <= lastUnit; unit += 1) {
      cache.evict(unit);
      table.finishWriteback(unit);
    }
    this.unflushed.setRange(firstUnit, lastUnit);
    if (!isOnSomeLeg)
      coverage.uncover(this.getFirstRegion(firstUnit), this.getLastRegion(lastUnit));
  }

  /**
   * Reads a batch from one leg, merges the pending checksums into it, and writes it back. Each leg
   * keeps its own copy of the other checksums, so that corruption of one copy does not spread. No
   * read is needed where the leg is known to store nothing. If the leg cannot read its copy,
   * that of another leg takes its place.
   */
  private updateLeg(leg: Leg, batch: Batch, done: Callback): void {
    const { firstUnit, units } = batch;
    const idleIos = this.idleIos[classifyBatch(batch)];
    const io = idleIos.pop() ?? new ChecksumIo(this.mirror);
    const range = { firstSector: firstUnit * SECTORS_PER_UNIT, sectors: units * SECTORS_PER_UNIT };
    const onDone = (errno: number): void => {
      idleIos.push(io);
      done(errno);
    };
    const merge = (errno: number, isFromOtherLeg = false): void => {
      let mustWrite = isFromOtherLeg;
      for (let i = 0; errno === ERRNO.OK && i < units; i += 1) {
        if (!this.state.table.mergeInto(firstUnit + i, io.words, i * CHECKSUMS_PER_UNIT)) continue;
        this.unusedUnits.clear(firstUnit + i);
        mustWrite = true;
      }
      if (mustWrite) io.start(leg, REQ_OP.WRITE, range, onDone);
      else onDone(errno);
    };
    const onRead = (errno: number): void => {
      if (!isMediaErrno(errno)) merge(errno);
      else {
        const read = this.unitRepair.readElsewhere(io, leg, range);
        runTaskNow(read, (isRead) => merge(isRead ? ERRNO.OK : errno, isRead));
      }
    };
    if (!batch.hasEntries && (batch.isUnused || io.isHole(leg, range))) {
      this.mirror.loop.defer({ complete: () => onDone(ERRNO.OK) });
    } else if (batch.isUnused) {
      io.reserve(sectorsToBytes(range.sectors)).fill(0, 0, sectorsToBytes(range.sectors));
      merge(ERRNO.OK);
    } else io.start(leg, REQ_OP.READ, range, onRead);
  }

  /**
   * Returns true if the legs may durably hold outdated checksums in the sectors `first` to `last`
   * (inclusive), or still declare the checksums of a disabled leg valid.
   */
  hasUnsaved(first: number, last: number): boolean {
    const firstUnit = Math.floor(first / SECTORS_PER_UNIT);
    const lastUnit = Math.floor(last / SECTORS_PER_UNIT);
    return (
      this.state.table.isPending(first, last) ||
      this.unflushed.anyInRange(firstUnit, lastUnit) ||
      this.flushing.anyInRange(firstUnit, lastUnit) ||
      this.disabledCount > this.recordedDisabledCount
    );
  }

  onFlushStarted(): void {
    const { flushing, unflushed } = this;
    if (flushing.count > 0) unflushed.addAll(flushing);
    flushing.clearAll();
    this.flushing = unflushed;
    this.unflushed = flushing;
    this.backfill.onFlushStarted();
  }

  onFlushed(): boolean {
    this.flushing.clearAll();
    return this.backfill.onFlushed();
  }

  /**
   * Handles a flush or FUA write that failed on all in-sync legs, and may have dropped the
   * unflushed checksums. Their dirty regions become suspect, because the legs may have kept older
   * checksums. Their clean regions can at worst have lost checksums that the scanner had added.
   */
  handleFailedSync(): void {
    const { coverage, cache } = this.state;
    this.failedSyncCount += 1;
    for (const units of [this.unflushed, this.flushing]) {
      for (let unit = units.next(0); unit >= 0; unit = units.next(unit + 1)) {
        const first = this.getFirstRegion(unit);
        const last = this.getLastRegion(unit);
        coverage.uncover(first, last);
        for (let region = first; region <= last; region += 1) coverage.distrust(region);
      }
      units.clearAll();
    }
    cache.evictAll();
    this.backfill.handleFailedSync();
    this.scheduleIfNeeded();
  }

  private getFirstRegion(unit: number): number {
    return this.mirror.sectorToRegion(unit * DATA_PER_UNIT);
  }

  private getLastRegion(unit: number): number {
    const end = Math.min(this.mirror.sectors, (unit + 1) * DATA_PER_UNIT);
    return this.mirror.sectorToRegion(end - 1);
  }
}
