/*
 * Writes the pending data checksums of a RAID 1 mirror from the in-memory `ChecksumTable` to the
 * legs. This background task is independent of the write-intent bitmap, so checksums reach the legs
 * about a second after a write, however long a region stays dirty.
 *
 * Under scattered writes, one second collects about one change per unit, so each write would cost each leg two
 * more requests. A pass that takes long therefore postpones the next one, until changes share their units and seeks.
 * Checksums are then up to 30 seconds late (invariant S3). `mayPostpone` says when that is allowed.
 *
 * Terms:
 *
 * - A *unit* is 8 sectors of a leg's checksum area, or 1024 checksums. A *batch* is a series of adjacent units, which
 *   takes one read and one write on each leg. Sector numbers in this file are relative to that area.
 * - A pending change is either an *entry* with new checksums, or a *hole*, for data that has been deallocated.
 * - A leg has *valid* checksums if its superblock says so. The others need a *backfill*, which copies the whole area
 *   from a leg with valid checksums, or zeroes it if there is no such leg.
 * - The *coverage* (coverage.ts) tracks two kinds of regions. In an *uncovered* one, some written blocks have no
 *   checksum until a background scanner adds it. In a *suspect* one, a checksum may be out of date.
 * - A *failed sync* is a flush or FUA write that has failed on all in-sync legs. The legs may then have dropped
 *   unflushed writes. The resync rewrites the regions of those *lost writes*.
 *
 * The work is done in passes, one at a time, so that nothing else writes to a unit between the read and
 * the write of its batch. `runPass` has these steps:
 *
 * 1. Lend the checksum areas to the callers of `takeTurn`, such as a resize that has to move them.
 * 2. Rewrite the units that a leg could not read (unit-repair.ts).
 * 3. Continue the backfill (backfill.ts).
 * 4. Write all pending units in ascending order, several batches at a time. A unit leaves the table
 *    only when every leg with valid checksums has received it. If all units were stored, report to the coverage that
 *    the checksums which the scanner had added before this step are now on the legs.
 * 5. Flush the legs, but only if that makes a leg's checksums valid, or lets the superblock say that no region is
 *    uncovered. Otherwise the checksums become durable with the next flush of a client or of the bitmap cleaner, and
 *    `hasUnsaved` keeps their regions dirty until then.
 * 6. Request a superblock update if the checksums of a leg have been disabled.
 *
 * A failed read or write in the checksum area never ejects a leg. A failed flush in step 5 can. If another leg has
 * stored the batch, the failing leg's checksums are disabled. If the batch has failed on every leg with valid
 * checksums, it stays pending, because the error may be temporary. The checksums are given up only if the table is
 * full and the previous pass has failed too, so that writes can continue.
 */

import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { Completion } from '../../block/loop.ts';
import { REQ_OP } from '../../block/op.ts';
import {
  awaitCallback,
  awaitCallbackNow,
  runParallel,
  runTaskNow,
  startTask,
  type Task,
} from '../../block/task.ts';
import { RegionBitset } from '../bitset.ts';
import { DATA_PER_CHECKSUM_SECTOR, type SectorRange } from '../format/layout.ts';
import { isMediaErrno, type Leg } from '../legs/leg.ts';
import type { ChecksumOwnerContext, ChecksumSpaceWaiter } from '../state.ts';
import { ChecksumBackfill } from './backfill.ts';
import { ChecksumIo } from './io.ts';
import type { ChecksumState } from './settlement.ts';
import { CHECKSUMS_PER_UNIT, SECTORS_PER_UNIT } from './table.ts';
import { ChecksumUnitRepair } from './unit-repair.ts';

const MAX_BATCH_UNITS = 128;
/** A batch spans up to this many unchanged units in a row, which a hard disk passes much faster than it seeks. */
const MAX_GAP_UNITS = 32;
/**
 * The limits on the batches in flight. Short batches need little memory, so more are allowed. Scattered writes
 * produce many of them. A hard disk handles those in one sweep if it gets them together, whereas each further
 * round of requests makes it seek from the clients' data to the checksums and back.
 */
const MAX_BATCHES_IN_FLIGHT = { short: 256, long: 8 };
const MAX_SHORT_BATCH_UNITS = 4;
/** The number of chunks (requests of a backfill) after which a pass continues with the pending checksums. */
const BACKFILL_CHUNKS_PER_PASS = 64;
/** The number of chunks after which `mustBackfillYield` can ask for pauses. */
const BACKFILL_CHUNKS_WITHOUT_PAUSE = 16;
/** The pause between chunks while clients write. It slows the backfill to the default minimum rate of a resync. */
const BACKFILL_PAUSE_MS = 250;
/** The upper limit of the delay between passes, which doubles after each failed pass. */
const MAX_BACKOFF_MS = 30_000;
/** A pass may be postponed until this multiple of the previous pass's duration has elapsed since that one began. */
const INTERVAL_FACTOR = 20;
/** These two limits keep the checksums less than 30 seconds late. Clients also share the disks with a long pass. */
const MAX_INTERVAL_MS = 25_000;
const MAX_PASS_MS = 4000;
const DATA_PER_UNIT = DATA_PER_CHECKSUM_SECTOR * SECTORS_PER_UNIT;

interface Batch {
  readonly firstUnit: number;
  readonly units: number;
  /** False if all pending changes of the batch are holes. */
  readonly hasEntries: boolean;
  /** True if the batch is in `unusedUnits`, so that what the legs store there need not be read. */
  readonly isUnused: boolean;
}

type Callback = (errno: number) => void;
/** Receives the checksum areas for its own use, and calls `release` once to give them back. */
type Turn = (release: () => void) => void;

/** Schedules and performs the writeback of one mirror. */
export class ChecksumWriteback {
  readonly backfill: ChecksumBackfill;
  private readonly unitRepair: ChecksumUnitRepair;
  private readonly state: ChecksumState;
  private readonly mirror: ChecksumOwnerContext;
  private readonly delayMs: number;
  /** The transfers that can be reused, separated by the size of their buffers. */
  private readonly idleIos = { short: [] as ChecksumIo[], long: [] as ChecksumIo[] };
  /** The units whose data was unwritten at assembly, and to which no checksums have been written since. */
  private readonly unusedUnits: RegionBitset;
  /** The units written since the latest flush of all legs began. */
  private unflushed: RegionBitset;
  /** The units written before that flush began, until the flush succeeds. */
  private flushing: RegionBitset;
  /** The number of calls of `handleFailedSync`. Work that spans such a call may have been lost. */
  private failedSyncCount = 0;
  /** How often a leg's checksums were disabled, and how many of those the superblock records. */
  private disabledCount = 0;
  private recordedDisabledCount = 0;
  private spaceWaiters: ChecksumSpaceWaiter[] = [];
  /** The callers that wait for a pass which has not started yet. */
  private readonly passWaiters: Callback[] = [];
  /** The callers that want to use the checksum areas alone, at the start of the next pass. */
  private readonly turns: Turn[] = [];
  private timer: Timer | null = null;
  private isPassRunning = false;
  private isPaused = false;
  /** The number of consecutive passes that failed, which lengthens the delay before the next one. */
  private failedPasses = 0;
  /** Step 4 of the latest pass, and the number of entries with which it began. */
  private lastPass = { startMs: 0, durationMs: 0, entries: 0 };
  /** True if a client has written since the timer was started. */
  private hasNewWrites = false;

  /** `delayMs` is the time for which changes are collected before a pass. */
  constructor(mirror: ChecksumOwnerContext, state: ChecksumState, delayMs: number) {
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

  /** Starts a pass at once if some leg needs a backfill. Called when the mirror starts using checksums. */
  start(): void {
    if (this.backfill.hasWork && !this.mirror.limits.readOnly) this.requestPass(() => undefined);
  }

  /** Arranges for a pass after the delay, or at once if the table is filling up. */
  schedule(): void {
    if (this.isPassRunning || this.isPaused || this.mirror.limits.readOnly) return;
    const { table } = this.state;
    if (table.isFull || (table.isNearlyFull && this.failedPasses === 0)) this.startPass();
    else if (this.timer === null) this.startTimer(this.computeDelayMs());
  }

  /** Like `schedule`, for the checksums of a client's write. */
  onClientWrite(): void {
    this.schedule();
    this.hasNewWrites = true;
  }

  /** A postponed pass is checked twice per delay, so that it starts within that delay after the last write. */
  private startTimer(delayMs: number): void {
    this.hasNewWrites = false;
    this.timer = this.mirror.clock.after(delayMs, () => {
      if (this.mayPostpone) this.startTimer(this.delayMs / 2);
      else this.startPass();
    });
  }

  /**
   * True if clients keep writing, and the next pass is not due. After a crash, only a second leg can expose
   * corruption where a checksum is missing, so a degraded mirror never waits. Neither does one that has to clean
   * regions because of `maxDirty`.
   */
  private get mayPostpone(): boolean {
    const { areClientsWriting, dirtyLog, legs } = this.mirror;
    if (!(this.hasNewWrites || areClientsWriting) || this.isPassDue) return false;
    const inSyncLegs = legs.filter(({ state }) => state === 'in-sync');
    return inSyncLegs.length > 1 && !dirtyLog.areaPolicy.isOverLimit;
  }

  /** Predicts the duration of the next pass from that of the last one, as if all entries cost the same. */
  private get isPassDue(): boolean {
    const { startMs, durationMs, entries } = this.lastPass;
    const intervalMs = Math.min(MAX_INTERVAL_MS, INTERVAL_FACTOR * durationMs);
    const predictedMs = (durationMs * this.state.table.entryCount) / Math.max(1, entries);
    return this.mirror.clock.nowMs() >= startMs + intervalMs || predictedMs >= MAX_PASS_MS;
  }

  /** Like `schedule`, but does nothing if a pass would have no work. */
  scheduleIfNeeded(): void {
    if (this.hasWork) this.schedule();
  }

  /**
   * Queues an unreadable range for step 2, and starts a pass at once unless one is running, because each further
   * read of that range can block the disk.
   */
  repairSoon(leg: Leg, range: SectorRange): void {
    if (this.mirror.limits.readOnly) return;
    this.unitRepair.add(leg, range);
    if (this.unitRepair.hasWork && !this.isPaused && !this.isPassRunning) this.startPass();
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

  /**
   * Runs passes until no backfill remains. The promotion of a leg waits for this. `done` receives 0, or an errno if a
   * backfill has to be retried later. A batch that fails meanwhile stays pending, and is not reported.
   */
  drain(done: Callback): void {
    const { failedSyncCount } = this;
    this.requestPass((errno) => {
      if (errno !== ERRNO.OK || !this.backfill.hasWork) done(errno);
      // A failed sync restarts every backfill, so continuing would loop for as long as syncs fail.
      else if (failedSyncCount !== this.failedSyncCount) done(ERRNO.EIO);
      else this.drain(done);
    });
  }

  /** Calls `onGranted` in step 1 of the next pass, and writes no checksums until it has called `release`. */
  takeTurn(onGranted: Turn): void {
    this.turns.push(onGranted);
    this.requestPass(() => undefined);
  }

  /**
   * Runs a last pass, which writes what is pending but omits steps 3, 5 and 6, and then calls `done`.
   * A batch that fails stays pending. Schedules no further pass until `resume`.
   */
  pause(done: () => void): void {
    this.isPaused = true;
    if (this.mirror.limits.readOnly) done();
    else this.requestPass(() => done());
  }

  resume(): void {
    this.isPaused = false;
    this.scheduleIfNeeded();
  }

  /** Runs a pass now or right after the current one. `done` then receives 0 or the errno of its step 3. */
  private requestPass(done: Callback): void {
    this.passWaiters.push(done);
    if (!this.isPassRunning) this.startPass();
  }

  /** Starts a pass for the callers that are waiting now. Later callers wait for the next pass. */
  private startPass(): void {
    assert(!this.isPassRunning, 'two passes of the checksum writeback overlap');
    this.isPassRunning = true;
    this.timer?.cancel();
    this.timer = null;
    const pass = this.runPass(this.turns.splice(0), this.passWaiters.splice(0));
    startTask(this.mirror.loop, pass, (isSuccess) => {
      this.isPassRunning = false;
      const continuesBackfill = isSuccess && !this.isPaused && this.backfill.hasWork;
      if (this.passWaiters.length > 0 || continuesBackfill) this.startPass();
      else this.scheduleIfNeeded();
    });
  }

  /** Performs the steps of one pass, and notifies the waiters. Returns true if steps 3 to 5 succeeded. */
  private *runPass(turns: readonly Turn[], waiters: readonly Callback[]): Task<boolean> {
    const { coverage, table } = this.state;
    for (const onGranted of turns) yield* awaitCallbackNow(onGranted);
    yield* this.unitRepair.run();
    const backfillErrno = yield* this.continueBackfill();

    const progress = coverage.beginWriteback();
    const startMs = this.mirror.clock.nowMs();
    const entries = table.entryCount;
    const isAllStored = yield* this.writePending();
    this.lastPass = { startMs, durationMs: this.mirror.clock.nowMs() - startMs, entries };
    if (isAllStored) coverage.onWrittenBack(progress);

    const flushErrno = yield* this.flushIfNeeded();
    const isSuccess = backfillErrno === ERRNO.OK && isAllStored && flushErrno === ERRNO.OK;
    const needsUpdate = !this.isPaused && this.disabledCount !== this.recordedDisabledCount;
    this.failedPasses = isSuccess && !needsUpdate ? 0 : this.failedPasses + 1;

    if (needsUpdate) this.recordDisabledChecksums();
    for (const done of waiters) done(backfillErrno);
    return isSuccess;
  }

  /**
   * Performs step 3, and returns 0 or an errno. A pass copies a limited number of chunks, so that the
   * pending checksums do not wait long. While no leg has valid checksums, however, the backfill runs to
   * its end, because the pending checksums would otherwise have nowhere to go.
   */
  private *continueBackfill(): Task<number> {
    const { backfill, mirror } = this;
    for (let chunks = 0; !this.isPaused && backfill.hasWork; chunks += 1) {
      if (backfill.hasValidLeg && chunks >= BACKFILL_CHUNKS_PER_PASS) break;
      const errno = yield* awaitCallbackNow<number>((done) => backfill.copyNext(done));
      if (errno !== ERRNO.OK) return errno;
      if (this.mustBackfillYield(chunks))
        yield* awaitCallbackNow((done) => mirror.clock.after(BACKFILL_PAUSE_MS, done));
    }
    return ERRNO.OK;
  }

  /**
   * Returns true if the backfill should pause for the clients' writes. Zeroing the checksum area of a new
   * large mirror takes minutes, and must not slow its first writes down.
   */
  private mustBackfillYield(chunks: number): boolean {
    if (chunks < BACKFILL_CHUNKS_WITHOUT_PAUSE || this.backfill.hasValidLeg) return false;
    return this.mirror.pendingWrites.regionCount > 0 && !this.state.table.isNearlyFull;
  }

  /** Performs step 4. Returns false if some batch stays pending because of an error. */
  private *writePending(): Task<boolean> {
    const { short, long } = MAX_BATCHES_IN_FLIGHT;
    const inFlight = { short: 0, long: 0 };
    let isAllStored = true;
    let waiter: Completion | null = null;
    const untilBatchEnds = (resume: Completion): void => {
      waiter = resume;
    };

    for (let batch = this.findBatch(0); batch !== null;) {
      const size = classifyBatch(batch);
      inFlight[size] += 1;
      runTaskNow(this.writeBatch(batch), (isStored) => {
        inFlight[size] -= 1;
        isAllStored &&= isStored;
        this.wakeSpaceWaiters();
        const resume = waiter;
        assert(resume !== null, 'a batch of checksums has ended outside of the event loop');
        waiter = null;
        resume.complete();
      });
      while (inFlight.short >= short || inFlight.long >= long) yield untilBatchEnds;
      batch = this.findBatch(batch.firstUnit + batch.units);
    }
    while (inFlight.short + inFlight.long > 0) yield untilBatchEnds;
    return isAllStored;
  }

  /**
   * Returns the first batch at or after the unit `from`, or null if no unit is pending there. All units of
   * a batch agree in `isUnused`, and the pending ones in `hasEntries`, so that `updateLeg` can treat them alike.
   */
  private findBatch(from: number): Batch | null {
    const { table } = this.state;
    const firstUnit = table.findPendingUnit(from);
    if (firstUnit < 0) return null;
    const hasEntries = table.hasEntries(firstUnit);
    const isUnused = this.unusedUnits.test(firstUnit);
    let units = 1;
    const end = Math.min(firstUnit + MAX_BATCH_UNITS, this.unusedUnits.total);
    for (let unit = firstUnit + 1; unit < end; unit += 1) {
      if (unit - firstUnit - units > MAX_GAP_UNITS || this.unusedUnits.test(unit) !== isUnused)
        break;
      const isGap = !table.isPending(unit * SECTORS_PER_UNIT, (unit + 1) * SECTORS_PER_UNIT - 1);
      // An unused gap may be a hole in a file, which must not be filled.
      if (isGap ? isUnused : table.hasEntries(unit) !== hasEntries) break;
      if (!isGap) units = unit + 1 - firstUnit;
    }
    return { firstUnit, units, hasEntries, isUnused };
  }

  /** Writes a batch to all legs that store it. Returns false if the batch stays pending. */
  private *writeBatch(batch: Batch): Task<boolean> {
    const { mirror, backfill, failedSyncCount } = this;
    const { firstUnit, units } = batch;
    for (let unit = firstUnit; unit < firstUnit + units; unit += 1)
      this.state.table.beginWriteback(unit);

    const legs = mirror.legs.filter((leg) =>
      backfill.storesSector(leg, firstUnit * SECTORS_PER_UNIT),
    );
    const failures = new Map<Leg, number>();
    if (legs.length === 0) yield* this.waitForLoop();
    yield* runParallel(legs.map((leg) => this.updateLeg(leg, batch, failures)));

    // A failed sync during the write may have dropped the batch.
    if (failedSyncCount !== this.failedSyncCount || !this.handleErrors(failures)) return false;
    assert(
      mirror.legs.every((leg) => !leg.hasChecksums || (legs.includes(leg) && !failures.has(leg))),
      'a batch leaves the table, but a leg with valid checksums has not received it',
    );
    this.finishBatch(batch, legs.length > failures.size);
    return true;
  }

  /**
   * Reads a batch from one leg, merges the pending checksums into it, and writes it back. Each leg
   * keeps its own copy of the other checksums, so that corruption of one copy does not spread.
   * @param failures receives the leg and its errno after an error, unless the leg is no longer active
   */
  private *updateLeg(leg: Leg, batch: Batch, failures: Map<Leg, number>): Task {
    const { firstUnit, units } = batch;
    const range = { firstSector: firstUnit * SECTORS_PER_UNIT, sectors: units * SECTORS_PER_UNIT };
    const idleIos = this.idleIos[classifyBatch(batch)];
    const io = idleIos.pop() ?? new ChecksumIo(this.mirror);
    let errno: number = ERRNO.OK;
    // Omit the I/O if the batch only removes checksums, and this range of the leg holds none.
    if (!batch.hasEntries && (batch.isUnused || io.isHole(leg, range))) yield* this.waitForLoop();
    else errno = yield* this.readMergeWrite(io, leg, batch, range);
    idleIos.push(io);
    if (errno !== ERRNO.OK && leg.isActive) failures.set(leg, errno);
  }

  /** Performs the I/O of `updateLeg` on the batch's `range`, and returns 0 or an errno. */
  private *readMergeWrite(
    io: ChecksumIo,
    leg: Leg,
    batch: Batch,
    range: SectorRange,
  ): Task<number> {
    let mustWrite = false;
    if (batch.isUnused) {
      io.reserve(sectorsToBytes(range.sectors)).fill(0, 0, sectorsToBytes(range.sectors));
    } else {
      const errno = yield* awaitCallbackNow<number>((done) =>
        io.start(leg, REQ_OP.READ, range, done),
      );
      // If the leg cannot read its copy, that of another leg replaces it.
      if (isMediaErrno(errno) && (yield* this.unitRepair.readElsewhere(io, leg, range)))
        mustWrite = true;
      else if (errno !== ERRNO.OK) return errno;
    }

    for (let i = 0; i < batch.units; i += 1) {
      const unit = batch.firstUnit + i;
      if (!this.state.table.mergeInto(unit, io.words, i * CHECKSUMS_PER_UNIT)) continue;
      this.unusedUnits.clear(unit);
      mustWrite = true;
    }

    if (!mustWrite) return ERRNO.OK;
    return yield* awaitCallbackNow<number>((done) => io.start(leg, REQ_OP.WRITE, range, done));
  }

  /**
   * Disables the checksums of the legs that failed a batch, and returns true. Returns false instead if the
   * batch should be retried, because no leg would be left with valid checksums. There is no retry if the
   * table is full after a failed pass, because the clients' writes are then waiting for space.
   */
  private handleErrors(failures: ReadonlyMap<Leg, number>): boolean {
    if (failures.size === 0) return true;
    const { backfill } = this;
    const isStoredElsewhere = this.mirror.legs.some(
      (leg) => leg.hasChecksums && !failures.has(leg),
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
      cache.update(unit);
      table.finishWriteback(unit);
    }
    this.unflushed.setRange(firstUnit, lastUnit);
    if (!isOnSomeLeg)
      coverage.uncover(this.getFirstRegion(firstUnit), this.getLastRegion(lastUnit));
  }

  private wakeSpaceWaiters(): void {
    if (this.spaceWaiters.length === 0 || this.state.table.isFull) return;
    const waiters = this.spaceWaiters;
    this.spaceWaiters = [];
    for (const waiter of waiters) waiter.onChecksumSpace();
  }

  /** Performs step 5, and returns 0 or an errno. */
  private *flushIfNeeded(): Task<number> {
    if (this.isPaused || !this.needsFlush) return ERRNO.OK;
    // The resync is rewriting the writes that a failed sync has lost. Another failed flush would restart that work, so
    // fail this pass instead, which postpones the flush.
    if (this.mirror.regionStates.hasLostWrites()) return ERRNO.EIO;
    return yield* awaitCallbackNow<number>((done) => this.mirror.flush(done));
  }

  /**
   * Performs step 6, without waiting for the update. Each pass requests the update again until it has
   * committed. Such a pass counts as failed, so that the attempts become rarer.
   */
  private recordDisabledChecksums(): void {
    const { disabledCount } = this;
    const onCommitted = (errno: number): void => {
      if (errno !== ERRNO.OK) return;
      this.recordedDisabledCount = disabledCount;
      this.backfill.onDisablingRecorded();
      this.scheduleIfNeeded();
    };
    this.mirror.updateQueue.requestBackgroundUpdate({ requiredVersion: 0, onCommitted });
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

  /** Notes that a flush of all legs begins, which covers every unit written so far. Such flushes never overlap. */
  onFlushStarted(): void {
    // The sets swap roles. After a failed flush, `flushing` still has units, which this flush covers too.
    const { flushing, unflushed } = this;
    if (flushing.count > 0) unflushed.addAll(flushing);
    flushing.clearAll();
    this.flushing = unflushed;
    this.unflushed = flushing;
    this.backfill.onFlushStarted();
  }

  /** Notes that the flush has succeeded. Returns true if that has made the checksums of a leg valid. */
  onFlushed(): boolean {
    this.flushing.clearAll();
    return this.backfill.onFlushed();
  }

  /**
   * Handles a failed sync, which may have dropped the unflushed checksums. All of their regions become uncovered.
   * The dirty regions also become suspect (`distrust`), because the legs may still hold their old checksums. A clean
   * region can at worst have lost checksums that the scanner had added.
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

  private get hasWork(): boolean {
    const { backfill } = this;
    if (!this.state.table.isEmpty || backfill.hasWork || this.needsFlush) return true;
    return this.unitRepair.hasWork || this.disabledCount > this.recordedDisabledCount;
  }

  private get needsFlush(): boolean {
    const { backfill } = this;
    return backfill.needsFlush || (backfill.hasValidLeg && this.state.coverage.needsFlush);
  }

  private computeDelayMs(): number {
    return Math.max(this.delayMs, Math.min(MAX_BACKOFF_MS, this.delayMs * 2 ** this.failedPasses));
  }

  /** Stands in for I/O that is not needed, so that a batch always ends from the event loop. */
  private waitForLoop(): Task {
    return awaitCallback(this.mirror.loop, (done) => done());
  }

  /** Returns the first region whose checksums lie in the unit. */
  private getFirstRegion(unit: number): number {
    return this.mirror.sectorToRegion(unit * DATA_PER_UNIT);
  }

  private getLastRegion(unit: number): number {
    const end = Math.min(this.mirror.sectors, (unit + 1) * DATA_PER_UNIT);
    return this.mirror.sectorToRegion(end - 1);
  }
}

function classifyBatch({ units }: Batch): 'short' | 'long' {
  return units <= MAX_SHORT_BATCH_UNITS ? 'short' : 'long';
}
