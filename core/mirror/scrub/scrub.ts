/*
 * The scrub of a RAID 1 mirror, which compares the in-sync legs while clients continue their I/O.
 * This file schedules the regions, and scrub-region.ts compares and repairs each of them.
 *
 * A scrub never guesses which leg is correct. A mismatch is repaired only on request, and only from
 * a leg that the checksums, a majority of votes or the administrator has identified. Other
 * mismatches are only reported. The exception is the automatic scrub after repeated corruption
 * (required-scrub.ts), which repairs what the checksums decide.
 *
 * In a repair by majority, each leg normally has one vote. However, data that a resync has copied
 * is not independent evidence. If leg A is corrupt and a new leg C is resynced from A, then A and C
 * must not outvote the good leg B. A leg therefore loses its vote when it receives such a copy, and
 * regains the vote when a scrub finds all legs equal from the first region to the last.
 *
 * A scrub is complete only if it has read every leg of the mirror from the first region to the last
 * (invariant I20). An incomplete scrub reports its findings, but does not update the date.
 *
 * Every superblock update includes a checkpoint with the scrub's position and counts. A scrub
 * requests an update at its start, every minute, and at its end. After a restart of the mirror, a
 * scrub that was running continues by itself, and one that was stopped continues on request.
 */

import type { MirrorScrubStatus, ScrubMismatch } from '../../base/status.ts';
import { assert } from '../../base/assert.ts';
import type { Timer } from '../../base/ports.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { Leg } from '../legs/leg.ts';
import { CLIENT_SHARE, type ResyncThrottle } from '../background/throttle.ts';
import { ThroughputMeter } from '../background/throughput.ts';
import { MAX_REGIONS_IN_FLIGHT } from '../background/transfer-plan.ts';
import { RequiredScrub } from './required-scrub.ts';
import { ScrubFindings } from './scrub-report.ts';
import type { ScrubCheckpoint, ScrubRepair } from './scrub-report.ts';
import { RegionScrubber, type ScrubOutcome, type RepairSource } from './scrub-region.ts';
import type { RepairContext } from '../state.ts';
import type { ScrubFailure } from '../../base/reasons.ts';
import { EXTENT_FLAG, MAX_QUERY_SECTORS } from '../../block/extent.ts';
import { countUnwritten, ZeroMap } from '../background/zero-map.ts';

/**
 * The number of `scrub-mismatch` events per scrub. Further mismatches appear only in the counts of
 * the `scrub-finished` event.
 */
const MAX_MISMATCH_EVENTS = 16;
/** The time between checkpoints, which bounds the work that a crash can lose. */
const CHECKPOINT_INTERVAL_MS = 60_000;
/** A leg that reports no hole in this much unwritten space (256 MiB) cannot report holes, like a disk. */
const MIN_HOLELESS_SECTORS = 2 ** 19;

/**
 * Why a scrub cannot start: one is already running, the only in-sync leg has no checksums, neither
 * checksums nor votes could decide a repair by majority, or the specified source leg is not in
 * sync.
 */
export type ScrubRefusal = 'running' | 'no-second-leg' | 'no-majority' | 'leg-not-in-sync';

/** Runs the scrubs of one mirror, one at a time, and keeps the findings of the latest. */
export class Scrub {
  repair: RepairSource = 'none';
  /**
   * True if a repair from a leg that the administrator specified also covers the blocks for which
   * no leg matches the checksum. This setting is not saved in the checkpoint.
   */
  acceptsBadBlocks = false;
  findings = new ScrubFindings();
  /** True if the mirror started the scrub by itself. Such a scrub never repairs by vote. */
  isAutomatic = false;
  readonly required: RequiredScrub;
  private readonly mirror: RepairContext;
  private readonly throttle: ResyncThrottle;
  private readonly wallClockMs: () => number;
  private readonly scrubbers: RegionScrubber[] = [];
  private readonly speed = new ThroughputMeter();
  private state: MirrorScrubStatus['state'] | null = null;
  /** True if the next start of the mirror continues the scrub. A shutdown leaves this unchanged. */
  private continuesAtStart = false;
  private reason: ScrubFailure | null = null;
  /** The next region to start. All earlier regions are finished or in progress. */
  private cursor = 0;
  private inFlight = 0;
  private isSkipping = false;
  /** The end of the regions that `skipUnwritten` has left to the scrubbers. */
  private unskippedEnd = 0;
  private throttleTimer: Timer | null = null;
  private eventsLeft = 0;
  private onShutdown: (() => void) | null = null;
  private paused = false;
  private onPaused: (() => void) | null = null;
  private lastCheckpointMs = 0;
  private doneAtMs = 0;
  private incompleteAtMs = 0;
  private priorMismatchSectors = 0;
  /**
   * The legs that have been in sync, without receiving a copy, since this scrub started at region
   * 0. They get a vote if the scrub ends with all legs equal.
   */
  private readonly voteCandidates = new Set<Leg>();
  /** The legs that were in sync when this scrub started or was restored, with their `reAddCount`. */
  private readonly startLegs = new Map<Leg, number>();

  /** `checkpoint` is the scrub state from the superblock, or null if there is none. */
  constructor(
    mirror: RepairContext,
    throttle: ResyncThrottle,
    wallClockMs: () => number,
    checkpoint: ScrubCheckpoint | null,
  ) {
    this.mirror = mirror;
    this.throttle = throttle;
    this.wallClockMs = wallClockMs;
    this.required = new RequiredScrub(mirror, () => this.startAutomatically());
    if (checkpoint !== null) this.restore(checkpoint);
  }

  private restore(checkpoint: ScrubCheckpoint): void {
    const { repair } = checkpoint;
    this.doneAtMs = checkpoint.doneAtMs;
    this.priorMismatchSectors = checkpoint.differedBefore;
    if (checkpoint.region > this.mirror.regions) return;
    // If the leg that was the repair source has been removed, restore the scrub without repair. The
    // administrator has to specify another source.
    this.repair =
      typeof repair === 'string' ? repair : (this.findLegBySlot(repair.fromSlot) ?? 'none');
    this.cursor = checkpoint.region;
    this.recordStartLegs();
    this.findings.restore(
      checkpoint,
      Math.min(this.mirror.sectors, checkpoint.region * this.mirror.regionSectors),
    );
    this.eventsLeft = MAX_MISMATCH_EVENTS;
    this.state = checkpoint.state === 'done' ? 'done' : 'stopped';
    this.continuesAtStart = checkpoint.state === 'running';
  }

  /** Continues a scrub that a stop or crash has interrupted, and schedules any required scrub. */
  onMirrorStarted(): void {
    const { repair } = this;
    const isWritable = this.listInSyncLegs().every((leg) => !leg.attachedDevice.limits.readOnly);
    if (this.continuesAtStart && isWritable && typeof repair === 'string')
      this.start(repair, false);
    this.required.kick();
  }

  /**
   * Returns the state to store in the superblock, or null if no scrub has run. Its position is the
   * lowest region that is not finished.
   */
  getCheckpoint(): ScrubCheckpoint | null {
    if (this.state === null) return null;
    const { repair } = this;
    // A checkpoint cannot say that data was skipped, so a scrub that continued from there would
    // count as complete, and discard the earlier mismatches. Such a scrub has to start again.
    const mayLoseMismatches = this.findings.isPartial && this.priorMismatchSectors > 0;
    const isComplete = this.state === 'done' && !this.isIncomplete;
    const mustRestart = !isComplete && (this.isIncomplete || mayLoseMismatches);
    const findings = mustRestart ? new ScrubFindings() : this.findings;
    let region = mustRestart ? 0 : this.cursor;
    for (const scrubber of this.scrubbers)
      if (scrubber.isBusy && scrubber.region < region) region = scrubber.region;
    const { mismatchedSectors, repairedSectors, unreadableSectors, holeSectors, ranges } = findings;
    return {
      state: this.continuesAtStart ? 'running' : isComplete ? 'done' : 'stopped',
      repair: typeof repair === 'string' ? repair : { fromSlot: repair.slot },
      region,
      mismatchedSectors,
      repairedSectors,
      unreadableSectors,
      holeSectors,
      ranges,
      doneAtMs: this.doneAtMs,
      differedBefore: mustRestart ? this.differingSectors : this.priorMismatchSectors,
    };
  }

  private recordStartLegs(): void {
    this.startLegs.clear();
    for (const leg of this.listInSyncLegs()) this.startLegs.set(leg, leg.reAddCount);
  }

  /** True if the scrub has left out some data of some leg, or will have to. */
  private get isIncomplete(): boolean {
    if (this.state === 'done' || this.findings.hasSkipped) return this.findings.hasSkipped;
    return this.mirror.legs.some(
      (leg) => leg.state !== 'in-sync' || this.startLegs.get(leg) !== leg.reAddCount,
    );
  }

  private findLegBySlot(slot: number): Leg | undefined {
    return this.mirror.legs.find((leg) => leg.slot === slot);
  }

  private saveCheckpoint(): void {
    this.lastCheckpointMs = this.mirror.clock.nowMs();
    this.mirror.updateQueue.requestBackgroundUpdate({
      requiredVersion: 0,
      onCommitted: () => undefined,
    });
  }

  /**
   * The number of sectors that are known to differ. The count from earlier scrubs remains the lower
   * bound until the current scrub is complete.
   */
  private get differingSectors(): number {
    return Math.max(this.priorMismatchSectors, this.findings.differingSectors);
  }

  get voters(): readonly number[] {
    return this.mirror.legs.flatMap(({ hasVote, slot }) => (hasVote ? [slot] : []));
  }

  /**
   * Takes away the vote of a leg that receives a copy from another leg or is no longer in sync. The
   * current scrub will not restore that vote.
   */
  revokeVote(leg: Leg): void {
    leg.revokeVote();
    this.voteCandidates.delete(leg);
  }

  get isRunning(): boolean {
    return this.state === 'running';
  }

  /**
   * True while `shutdown` waits for the regions in progress, which should then end as soon as
   * possible.
   */
  get isShuttingDown(): boolean {
    return this.onShutdown !== null;
  }

  /**
   * Starts a scrub, emits `scrub-started` and returns null, or returns the reason why the scrub
   * cannot start. A stopped scrub with the same repair options continues from its position, unless
   * `fromStart` is true or only a new scrub can be complete.
   * Any other scrub starts at region 0 with empty findings. A running
   * automatic scrub is stopped first.
   */
  start(requested: ScrubRepair, fromStart: boolean, isAutomatic = false): ScrubRefusal | null {
    const repair =
      typeof requested === 'string' ? requested : this.findLegBySlot(requested.fromLeg);
    if (repair === undefined) return 'leg-not-in-sync';
    const refusal = this.checkCanStart(repair);
    if (refusal !== null) return refusal;
    const replacesAutomatic = this.stop();
    const acceptsBadBlocks = typeof requested !== 'string' && requested.acceptsBadBlocks === true;
    const isSameKind = repair === this.repair && acceptsBadBlocks === this.acceptsBadBlocks;
    const canDoBetter =
      this.isIncomplete && this.mirror.legs.every(({ state }) => state === 'in-sync');
    if (fromStart || replacesAutomatic || this.state !== 'stopped' || !isSameKind || canDoBetter) {
      this.recordStartLegs();
      this.priorMismatchSectors = this.differingSectors;
      this.findings = new ScrubFindings();
      this.cursor = 0;
      this.eventsLeft = MAX_MISMATCH_EVENTS;
      this.voteCandidates.clear();
      for (const leg of this.listInSyncLegs()) this.voteCandidates.add(leg);
      this.required.onPassStarted();
    }
    this.mirror.checksums?.onScrubStarted();
    this.unskippedEnd = 0;
    this.isAutomatic = isAutomatic;
    this.repair = repair;
    this.acceptsBadBlocks = acceptsBadBlocks;
    this.reason = null;
    this.state = 'running';
    // An automatic scrub starts again from region 0. A repair from one leg is not continued unasked,
    // because the operator chose that leg before the restart.
    this.continuesAtStart = !isAutomatic && typeof repair === 'string';
    this.saveCheckpoint();
    if (!this.mirror.resync.isRunning) this.throttle.reset();
    this.speed.reset(this.mirror.clock.nowMs(), sectorsToBytes(this.findings.checkedSectors));
    this.mirror.emit({
      kind: 'scrub-started',
      leg: null,
      repairs: repair !== 'none',
      firstRegion: this.cursor,
    });
    this.startRegions();
    return null;
  }

  private startAutomatically(): void {
    if (!this.isRunning)
      this.start(this.mirror.checksums === null ? 'none' : 'majority', true, true);
  }

  /**
   * Stops the scrub, keeps its position, and emits `scrub-finished`. Regions in progress are still
   * finished. Returns false if no scrub is running.
   */
  stop(): boolean {
    if (this.state !== 'running') return false;
    this.finish('stopped', null);
    return true;
  }

  /**
   * Starts no more regions until `resume`, and calls `done` once the regions in progress have
   * finished.
   */
  pause(done: () => void): void {
    assert(!this.paused, 'a scrub was paused twice');
    this.paused = true;
    this.throttleTimer?.cancel();
    this.throttleTimer = null;
    this.onPaused = done;
    this.notifyIfDrained();
  }

  resume(): void {
    assert(this.paused && this.onPaused === null, 'a scrub was resumed that was not paused');
    this.paused = false;
    this.startRegions();
  }

  /** Keeps the position within a mirror that has shrunk, because a restart discards any other checkpoint. */
  onShrunk(): void {
    this.cursor = Math.min(this.cursor, this.mirror.regions);
  }

  /** Drops the scrubbers of a paused scrub, because they refer to the mirror's checksums. */
  resetWorkers(): void {
    for (const scrubber of this.scrubbers.splice(0)) scrubber.freeBuffers();
  }

  /**
   * Stops the scrub because the mirror is stopping, and calls `done` once the regions in progress
   * have ended.
   */
  shutdown(done: () => void): void {
    assert(this.onShutdown === null, 'a scrub was stopped twice');
    this.onShutdown = done;
    this.required.shutdown();
    if (this.state === 'running') this.finish('stopped', null);
    this.notifyIfDrained();
  }

  /**
   * Adds a mismatch to `findings`. Also emits an event, unless the findings belong to an earlier
   * scrub or the limit of events has been reached.
   */
  onMismatch(mismatch: ScrubMismatch, findings: ScrubFindings): void {
    findings.addMismatch(mismatch);
    if (findings !== this.findings || this.eventsLeft === 0) return;
    this.eventsLeft -= 1;
    const nameAt = (slot: number): string => this.findLegBySlot(slot)?.name ?? `leg ${slot}`;
    const { sector, sectors, groups, right, noCorrectCopy, repaired } = mismatch;
    this.mirror.emit({
      kind: 'scrub-mismatch',
      leg: null,
      sector,
      sectors,
      groups: groups.map((slots) => slots.map(nameAt)),
      correctLeg: right === undefined ? null : nameAt(right),
      ...(noCorrectCopy === true && { noCorrectCopy }),
      repaired,
    });
  }

  /**
   * Emits `leg-repaired` once per leg and scrub. A repair of mismatches that an earlier scrub has
   * reported emits nothing, because that repair is the operator's response to the report.
   */
  onRepaired(leg: Leg, wasUnreadable: boolean): void {
    const { repairedLegs } = this.findings;
    if (repairedLegs.has(leg.slot) || (!wasUnreadable && this.priorMismatchSectors > 0)) return;
    repairedLegs.add(leg.slot);
    this.mirror.emit({ kind: 'leg-repaired', leg: leg.name });
  }

  onRegionDone(scrubber: RegionScrubber, outcome: ScrubOutcome): void {
    this.inFlight -= 1;
    if (outcome === 'unreadable') this.recordSkippedRegion(scrubber.region);
    // If the shutdown interrupted this region, move the cursor back to it, so that the region is
    // scrubbed again when the scrub continues.
    if (outcome === 'interrupted' && this.isShuttingDown && scrubber.region < this.cursor)
      this.cursor = scrubber.region;
    this.onProgress();
  }

  private onProgress(): void {
    this.speed.record(this.mirror.clock.nowMs(), sectorsToBytes(this.findings.checkedSectors));
    const isDue = this.mirror.clock.nowMs() - this.lastCheckpointMs >= CHECKPOINT_INTERVAL_MS;
    if (this.state === 'running' && isDue) this.saveCheckpoint();
    if (this.state === 'running') this.startRegions();
    this.freeBuffersIfIdle();
    this.notifyIfDrained();
  }

  status(): MirrorScrubStatus | null {
    if (this.state === null) return null;
    const { findings, repair } = this;
    findings.sort();
    const doneBytes = sectorsToBytes(findings.checkedSectors);
    const totalBytes = sectorsToBytes(this.mirror.sectors);
    const isRunning = this.state === 'running';
    const speed = isRunning
      ? this.speed.bytesPerSecond(this.mirror.clock.nowMs(), doneBytes)
      : null;
    const remainingBytes = Math.max(0, totalBytes - doneBytes);
    return {
      state: this.state,
      ...(this.isIncomplete && { incomplete: true }),
      ...(this.isIncomplete && this.state === 'done' && { incompleteAtMs: this.incompleteAtMs }),
      reason: this.reason,
      repair: typeof repair === 'string' ? repair : 'from-leg',
      fromLeg: typeof repair === 'string' ? null : repair.slot,
      doneBytes: Math.min(doneBytes, totalBytes),
      totalBytes,
      bytesPerSecond: speed,
      etaSeconds: speed === null || speed === 0 ? null : Math.ceil(remainingBytes / speed),
      atMs: this.doneAtMs === 0 ? null : this.doneAtMs,
      mismatchedBytes: sectorsToBytes(this.differingSectors),
      voters: this.voters,
      holeSectors: findings.holeSectors,
      outOfSyncSectors: findings.outOfSyncSectors,
      mismatchedSectors: findings.mismatchedSectors,
      repairedSectors: findings.repairedSectors,
      unreadableSectors: findings.unreadableSectors,
      ...(findings.rewrittenSectors > 0 && { rewrittenSectors: findings.rewrittenSectors }),
      mismatchedRanges: findings.ranges,
      mismatches: [...findings.mismatches],
      unreadable: [...findings.unreadable],
    };
  }

  private checkCanStart(repair: RepairSource): ScrubRefusal | null {
    if (this.isRunning && !this.isAutomatic) return 'running';
    const inSyncLegs = this.listInSyncLegs();
    if (inSyncLegs.length < this.minLegs) return 'no-second-leg';
    const canOutvote = inSyncLegs.length > 2 && this.voters.length > 1;
    // Allow a repair by majority without enough voters if the mirror has checksums, because
    // checksums identify the correct copy even while they exist only in memory.
    const canDecide = canOutvote || this.mirror.checksums !== null;
    if (repair === 'majority' && !canDecide) return 'no-majority';
    return typeof repair === 'string' || inSyncLegs.includes(repair) ? null : 'leg-not-in-sync';
  }

  /** The number of legs that a scrub needs. With checksums, a single leg can be checked. */
  get minLegs(): number {
    return this.mirror.checksums === null ? 2 : 1;
  }

  private listInSyncLegs(): readonly Leg[] {
    return this.mirror.legs.filter((leg) => leg.state === 'in-sync');
  }

  private startRegions(): void {
    while (this.canStartRegion()) {
      const error = this.checkCanContinue();
      if (error !== null) {
        this.finish('failed', error);
        return;
      }
      if (this.isAutomatic && !this.required.isBeingMet) {
        this.finish('stopped', null);
        return;
      }
      // A leg that is not compared with another one earns no vote.
      if (this.listInSyncLegs().length < 2) this.voteCandidates.clear();
      if (this.cursor >= this.mirror.regions) {
        if (this.inFlight === 0) this.onPassComplete();
        return;
      }
      if (this.skipUnwritten()) return;
      const region = this.cursor;
      // Only ask the throttle whether to wait. Each read counts toward the rate limit when it is
      // submitted, so that holes, which are not read, cost nothing.
      const waitMs = this.throttle.reserve(0, CLIENT_SHARE.SCRUB);
      if (waitMs > 0) {
        this.throttleTimer = this.mirror.clock.after(waitMs, () => {
          this.throttleTimer = null;
          this.startRegions();
        });
        return;
      }
      this.cursor += 1;
      this.inFlight += 1;
      this.getIdleScrubber().start(region);
    }
  }

  /**
   * Starts to skip the never-written regions at the cursor in one step, and returns false if there are
   * none. Data that a sparse leg has there is corruption, and is left to the scrubbers. So is the range of
   * a query that failed, which is at most 1 GiB, after which the legs are asked again. No lock is needed,
   * because a write in the meantime is like one that follows the scrub.
   */
  private skipUnwritten(): boolean {
    const { mirror, cursor, findings } = this;
    const { regionSectors } = mirror;
    const limit = Math.min(MAX_QUERY_SECTORS / regionSectors, mirror.regions - 1 - cursor);
    const count = cursor < this.unskippedEnd ? 0 : countUnwritten(mirror, cursor, limit);
    if (count < 2) return false;
    const legs = this.listInSyncLegs();
    const sector = cursor * regionSectors;
    const sectors = count * regionSectors;
    const countSkippable = (leg: Leg): number => {
      const holeSectors = holes.countZeroes(leg, sector, sectors);
      const dataSectors = holes.extent.flags === EXTENT_FLAG.DATA ? holes.extent.sectors : 0;
      const isHoleless = dataSectors === sectors && !holes.extent.isUnknown;
      if (isHoleless && sectors >= MIN_HOLELESS_SECTORS) return count;
      const end = cursor + Math.floor((holeSectors + dataSectors) / regionSectors) + 1;
      if (holeSectors < regionSectors) this.unskippedEnd = Math.max(this.unskippedEnd, end);
      return Math.floor(holeSectors / regionSectors);
    };
    const complete = (): void => {
      this.isSkipping = false;
      this.inFlight -= 1;
      if (this.isRunning && findings === this.findings) {
        const skipped = Math.min(...legs.map(countSkippable));
        this.cursor += skipped;
        findings.checkedSectors += skipped * regionSectors;
        findings.holeSectors += skipped * regionSectors;
      }
      this.onProgress();
    };
    const holes = new ZeroMap({ onZeroMapReady: complete }, mirror.clock, mirror.blockSectors);
    this.isSkipping = true;
    this.inFlight += 1;
    if (!holes.query(legs, sector, sectors)) mirror.loop.defer({ complete });
    return true;
  }

  private canStartRegion(): boolean {
    if (this.state !== 'running' || this.paused || this.throttleTimer !== null) return false;
    const depth = this.throttle.chooseQueueDepth(this.mirror.resync.planTransfers(true));
    return !this.isSkipping && this.inFlight < depth;
  }

  private checkCanContinue(): ScrubFailure | null {
    const { repair } = this;
    const inSyncLegs = this.listInSyncLegs();
    if (inSyncLegs.length < this.minLegs) return 'too-few-legs';
    const isSourceInSync = typeof repair === 'string' || inSyncLegs.includes(repair);
    return isSourceInSync ? null : 'source-not-in-sync';
  }

  private getIdleScrubber(): RegionScrubber {
    let idle = this.scrubbers.find((scrubber) => !scrubber.isBusy);
    if (idle === undefined) {
      assert(
        this.scrubbers.length < MAX_REGIONS_IN_FLIGHT,
        'too many regions are being scrubbed at once',
      );
      idle = new RegionScrubber(this.mirror, this);
      this.scrubbers.push(idle);
    }
    return idle;
  }

  /**
   * Ends a scrub that has reached the last region, and records the end time unless it skipped data.
   * If everything was checked, discards the mismatch count of earlier scrubs, and gives each of the
   * `voteCandidates` a vote if no difference remains. Otherwise the earlier mismatches may lie in the
   * skipped regions, so their count is only reduced by what was repaired.
   */
  private onPassComplete(): void {
    const { findings } = this;
    findings.hasSkipped = this.isIncomplete;
    if (findings.hasSkipped) this.incompleteAtMs = this.wallClockMs();
    else this.doneAtMs = this.wallClockMs();
    const remainingSectors = Math.max(0, this.priorMismatchSectors - findings.repairedSectors);
    this.priorMismatchSectors = findings.isPartial ? remainingSectors : 0;
    if (!findings.isPartial) this.required.onPassComplete(remainingSectors > 0);
    if (findings.differingSectors === 0 && !findings.isPartial) {
      for (const leg of this.voteCandidates) leg.grantVote();
    }
    this.finish('done', null);
  }

  private finish(state: 'stopped' | 'done' | 'failed', reason: ScrubFailure | null): void {
    this.state = state;
    this.reason = reason;
    if (!this.isShuttingDown) {
      this.continuesAtStart = false;
      this.saveCheckpoint();
    }
    this.throttleTimer?.cancel();
    this.throttleTimer = null;
    const { findings } = this;
    this.mirror.emit({
      kind: 'scrub-finished',
      leg: null,
      outcome: state,
      ...(this.isIncomplete && { incomplete: true }),
      failure: reason,
      repairs: this.repair !== 'none',
      mismatchedRanges: findings.ranges,
      mismatchedSectors: findings.mismatchedSectors,
      repairedSectors: findings.repairedSectors,
      unreadableSectors: findings.unreadableSectors,
      outOfSyncSectors: findings.outOfSyncSectors,
    });
    this.required.onScrubEnded();
    this.freeBuffersIfIdle();
  }

  /**
   * Reports a region that could not be compared as unreadable on all in-sync legs, and marks the
   * findings as partial. If the region needs a resync, the resync keeps retrying by itself.
   */
  private recordSkippedRegion(region: number): void {
    this.findings.isPartial = this.findings.hasSkipped = true;
    const sector = region * this.mirror.regionSectors;
    const sectors = this.mirror.getRegionSectors(region);
    for (const { slot, state } of this.mirror.legs) {
      if (state === 'in-sync') this.findings.addUnreadable({ sector, sectors, leg: slot });
    }
  }

  private freeBuffersIfIdle(): void {
    if (this.inFlight > 0 || this.state === 'running') return;
    for (const scrubber of this.scrubbers) scrubber.freeBuffers();
  }

  private notifyIfDrained(): void {
    if (this.inFlight > 0) return;
    const { onShutdown, onPaused } = this;
    this.onShutdown = null;
    this.onPaused = null;
    onShutdown?.();
    onPaused?.();
  }
}
