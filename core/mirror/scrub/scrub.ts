/*
 * The scrub of a RAID 1 mirror, which compares the in-sync legs while clients continue their I/O.
 * This file starts and ends the passes over the mirror, and schedules their regions. scrub-pass.ts has
 * the state of one pass. scrub-region.ts compares and repairs one region, and adds the result to the findings of
 * the pass (scrub-report.ts). skip-unwritten.ts *skips* a run of never-written regions in one step.
 *
 * A pass is *complete* if it has tried to read every range on every leg. It is *conclusive* if it can say for
 * every range whether the in-sync legs agree.
 *
 * A scrub never guesses which leg is correct. It repairs what the checksums decide, as a read does. On
 * request, it also repairs from a leg that a majority of votes or the administrator has identified. Other
 * mismatches are only reported.
 *
 * In a repair by majority, each leg normally has one vote. However, data that a resync has copied
 * is not independent evidence. If leg A is corrupt and a new leg C is resynced from A, then A and C
 * must not outvote the good leg B. A leg therefore loses its vote when it receives such a copy, and
 * regains the vote when a scrub finds the in-sync legs equal from the first region to the last.
 *
 * Every superblock update includes a checkpoint with the scrub's position and counts. A scrub
 * requests an update at its start, every minute, and at its end. After a restart of the mirror, a
 * scrub that was running continues by itself, unless it is automatic, it repairs from a specified leg, or an in-sync
 * leg is read-only. One that was stopped continues on request. An incomplete pass begins at region 0 again
 * (`ScrubPass.toCheckpoint`).
 */

import { assert } from '../../base/assert.ts';
import type { Timer } from '../../base/ports.ts';
import type { ScrubFailure } from '../../base/reasons.ts';
import type { MirrorScrubStatus, ScrubMismatch } from '../../base/status.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { CLIENT_SHARE, type ResyncThrottle } from '../background/throttle.ts';
import { ThroughputMeter } from '../background/throughput.ts';
import { MAX_REGIONS_IN_FLIGHT } from '../background/transfer-plan.ts';
import type { Leg } from '../legs/leg.ts';
import type { RepairContext } from '../state.ts';
import { RequiredScrub } from './required-scrub.ts';
import { ScrubPass, type EndedState } from './scrub-pass.ts';
import { RegionScrubber, type RepairSource, type ScrubOutcome } from './scrub-region.ts';
import {
  sortBySector,
  type ScrubCheckpoint,
  type ScrubFindings,
  type ScrubRepair,
} from './scrub-report.ts';
import { UnwrittenSkipper } from './skip-unwritten.ts';

/**
 * The number of `scrub-mismatch` events per pass. Further mismatches appear only in the counts of
 * the `scrub-finished` event.
 */
const MAX_MISMATCH_EVENTS = 16;
/** The time between checkpoints, which bounds the work that a crash can lose. */
const CHECKPOINT_INTERVAL_MS = 60_000;

/**
 * Why a scrub cannot start: one is already running, the only in-sync leg has no checksums, neither
 * checksums nor votes could decide a repair by majority, or the specified source leg is not in
 * sync.
 */
export type ScrubRefusal = 'running' | 'no-second-leg' | 'no-majority' | 'leg-not-in-sync';

/** The mirror pauses the scrub while it is suspended. A pause holds back new regions, but the pass stays running. */
type PauseState =
  | { readonly phase: 'unpaused' }
  /** `done` is called when the regions in progress have finished. */
  | { readonly phase: 'pausing'; readonly done: () => void }
  | { readonly phase: 'paused' };

/** Runs the scrub passes of one mirror, one at a time, and keeps the latest. */
export class Scrub {
  /** The latest pass. Some regions of the pass before it may still be in progress. */
  pass: ScrubPass;
  /** Knows which legs have returned so much corrupt data that they need an automatic scrub. */
  readonly required: RequiredScrub;
  private readonly mirror: RepairContext;
  private readonly throttle: ResyncThrottle;
  private readonly wallClockMs: () => number;
  private readonly scrubbers: RegionScrubber[] = [];
  private readonly skipper: UnwrittenSkipper;
  private readonly speed = new ThroughputMeter();
  private throttleTimer: Timer | null = null;
  private pauseState: PauseState = { phase: 'unpaused' };
  private onShutdown: (() => void) | null = null;
  private lastCheckpointMs = 0;
  /** The wall-clock time at which the last pass with `setsDate` ended, or 0 if there was none. */
  private lastScrubAtMs: number;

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
    this.skipper = new UnwrittenSkipper(mirror);
    this.pass =
      checkpoint === null ? new ScrubPass(mirror, 0) : ScrubPass.restore(mirror, checkpoint);
    this.lastScrubAtMs = checkpoint?.doneAtMs ?? 0;
  }

  get isRunning(): boolean {
    return this.pass.isRunning;
  }

  /** Continues a pass that a stop or crash has interrupted, and schedules any required scrub. */
  onMirrorStarted(): void {
    const { repair, continuesAfterRestart } = this.pass;
    const isWritable = this.listInSyncLegs().every((leg) => !leg.attachedDevice.limits.readOnly);
    if (continuesAfterRestart && isWritable && typeof repair === 'string')
      this.start(repair, false);
    this.required.kick();
  }

  /** Starts the scrub that `required` asks for, unless a scrub is running. */
  private startAutomatically(): void {
    if (!this.isRunning) this.start('checksums', true, true);
  }

  /**
   * Starts a scrub, emits `scrub-started` and returns null, or returns the reason why the scrub cannot
   * start. The latest pass continues from its position if `shouldContinuePass` says so, unless `fromStart`
   * is true. Otherwise a new pass begins at region 0. A running automatic pass is stopped, and never continued.
   */
  start(requested: ScrubRepair, fromStart: boolean, isAutomatic = false): ScrubRefusal | null {
    const { mirror } = this;
    const repair =
      typeof requested === 'string' ? requested : this.findLegBySlot(requested.fromLeg);
    if (repair === undefined) return 'leg-not-in-sync';
    const refusal = this.checkCanStart(repair);
    if (refusal !== null) return refusal;

    const acceptsBadBlocks = typeof requested !== 'string' && requested.acceptsBadBlocks === true;
    const replacesAutomatic = this.stop();
    if (fromStart || replacesAutomatic || !this.shouldContinuePass(repair, acceptsBadBlocks)) {
      this.pass = new ScrubPass(mirror, this.pass.differingSectors, repair, acceptsBadBlocks);
      for (const leg of this.listInSyncLegs()) this.pass.voteCandidates.add(leg);
      this.required.onPassStarted();
    }

    const { pass } = this;
    mirror.checksums?.onScrubStarted();
    this.skipper.nextQueryRegion = 0;
    pass.enter({ phase: 'running', isAutomatic });
    this.saveCheckpoint();
    if (!mirror.resync.isRunning) this.throttle.reset();
    this.speed.reset(mirror.clock.nowMs(), sectorsToBytes(pass.findings.checkedSectors));
    const repairs = repair !== 'none';
    mirror.emit({ kind: 'scrub-started', leg: null, repairs, firstRegion: pass.cursor });
    this.advance();
    return null;
  }

  private checkCanStart(repair: RepairSource): ScrubRefusal | null {
    if (this.isRunning && !this.pass.isAutomatic) return 'running';
    const inSyncLegs = this.listInSyncLegs();
    if (inSyncLegs.length < this.minLegs) return 'no-second-leg';
    const canOutvote = inSyncLegs.length > 2 && this.voters.length > 1;
    // Checksums identify the correct copy without any voters.
    const canDecide = canOutvote || this.mirror.checksums !== null;
    if (repair === 'majority' && !canDecide) return 'no-majority';
    return typeof repair === 'string' || inSyncLegs.includes(repair) ? null : 'leg-not-in-sync';
  }

  /**
   * Returns true if the latest pass was stopped or interrupted, and has these repair options. An incomplete
   * pass is not worth continuing once all legs are in sync, because a new pass can then be complete.
   */
  private shouldContinuePass(repair: RepairSource, acceptsBadBlocks: boolean): boolean {
    const { pass, mirror } = this;
    if (pass.state.phase !== 'stopped' && pass.state.phase !== 'interrupted') return false;
    if (repair !== pass.repair || acceptsBadBlocks !== pass.acceptsBadBlocks) return false;
    return !pass.isIncomplete || mirror.legs.some(({ state }) => state !== 'in-sync');
  }

  /**
   * Starts as many regions as the throttle allows, and ends the pass if it has failed, has finished its
   * last region, or is an automatic one that no leg needs any longer.
   */
  private advance(): void {
    while (this.canStartRegion()) {
      const { pass } = this;
      const reason = this.checkCanContinue();
      if (reason !== null) {
        this.endPass({ phase: 'failed', reason });
        return;
      }
      if (pass.isAutomatic && !this.required.isBeingMet) {
        this.endPass({ phase: 'stopped' });
        return;
      }
      // A leg that is not compared with another one earns no vote.
      if (this.listInSyncLegs().length < 2) pass.voteCandidates.clear();
      if (pass.cursor >= this.mirror.regions) {
        if (this.isIdle) this.concludePass();
        return;
      }
      if (this.skipper.tryStart(pass, () => this.onProgress()) || this.waitForThrottle()) return;
      const region = pass.cursor;
      pass.cursor += 1;
      this.getIdleScrubber().start(region);
    }
  }

  private canStartRegion(): boolean {
    if (!this.isRunning || this.pauseState.phase !== 'unpaused') return false;
    if (this.throttleTimer !== null) return false;
    const isComparing = true;
    const depth = this.throttle.chooseQueueDepth(this.mirror.resync.planTransfers(isComparing));
    return !this.skipper.isBusy && this.listBusyRegions().length < depth;
  }

  private checkCanContinue(): ScrubFailure | null {
    const { repair } = this.pass;
    const inSyncLegs = this.listInSyncLegs();
    if (inSyncLegs.length < this.minLegs) return 'too-few-legs';
    const isSourceInSync = typeof repair === 'string' || inSyncLegs.includes(repair);
    return isSourceInSync ? null : 'source-not-in-sync';
  }

  /** Returns true if the throttle demands a wait, and then calls `advance` after that wait. */
  private waitForThrottle(): boolean {
    // Reserve no bytes here. Each read counts toward the rate limit when it is submitted, so that
    // holes, which are not read, cost nothing.
    const waitMs = this.throttle.reserve(0, CLIENT_SHARE.SCRUB);
    if (waitMs <= 0) return false;
    this.throttleTimer = this.mirror.clock.after(waitMs, () => {
      this.throttleTimer = null;
      this.advance();
    });
    return true;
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
   * Adds a mismatch to `findings`. Also emits an event, unless the findings belong to an earlier
   * pass or the limit of events has been reached.
   */
  onMismatch(mismatch: ScrubMismatch, findings: ScrubFindings): void {
    findings.addMismatch(mismatch);
    if (findings !== this.pass.findings || findings.mismatchEvents === MAX_MISMATCH_EVENTS) return;
    findings.mismatchEvents += 1;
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
   * Emits `leg-repaired` once per leg and pass. If an earlier pass has left mismatches, the repair of a mismatch
   * emits nothing, because the operator already knows of it. The repair of an unreadable sector is still reported.
   */
  onRepaired(leg: Leg, wasUnreadable: boolean): void {
    const { findings, priorMismatchSectors } = this.pass;
    const { repairedLegs } = findings;
    if (repairedLegs.has(leg.slot) || (!wasUnreadable && priorMismatchSectors > 0)) return;
    repairedLegs.add(leg.slot);
    this.mirror.emit({ kind: 'leg-repaired', leg: leg.name });
  }

  /** Receives the outcome of a region from its scrubber, which is idle again. */
  onRegionDone({ region }: RegionScrubber, outcome: ScrubOutcome): void {
    if (outcome === 'unreadable') this.recordUnreadableRegion(region);
    // If the shutdown cut this region short, move the cursor back to it, so that the region is
    // scrubbed again when the pass continues. Otherwise an unfinished region had too few current
    // copies, and the scrubber has counted the rest of it as out of sync.
    if (outcome === 'unfinished' && this.isShuttingDown)
      this.pass.cursor = Math.min(this.pass.cursor, region);
    this.onProgress();
  }

  /**
   * Handles a region that could not be compared at all, because its resync has failed or all legs are unreachable.
   * Lists it as unreadable on all in-sync legs, and makes the pass incomplete and inconclusive.
   */
  private recordUnreadableRegion(region: number): void {
    const { findings } = this.pass;
    findings.hasOmittedData = true;
    findings.isInconclusive = true;
    const sector = region * this.mirror.regionSectors;
    const sectors = this.mirror.getRegionSectors(region);
    for (const { slot } of this.listInSyncLegs())
      findings.addUnreadable({ sector, sectors, leg: slot });
  }

  /** Continues after a region or a skip has finished. */
  private onProgress(): void {
    const { clock } = this.mirror;
    this.speed.record(clock.nowMs(), sectorsToBytes(this.pass.findings.checkedSectors));
    const isDue = clock.nowMs() - this.lastCheckpointMs >= CHECKPOINT_INTERVAL_MS;
    if (this.isRunning && isDue) this.saveCheckpoint();
    this.advance();
    this.freeBuffersIfUnused();
    this.notifyIfIdle();
  }

  /**
   * Ends a pass that has finished its last region. The pass may set the date of the last scrub. A
   * conclusive pass discards the mismatch count of earlier passes, and gives its `voteCandidates` a vote if
   * no difference remains. An inconclusive pass may have missed the earlier mismatches, so it only
   * subtracts the repaired sectors from their count.
   */
  private concludePass(): void {
    const { pass } = this;
    const { findings } = pass;
    const atMs = this.wallClockMs();
    // Freeze the result now, so that it no longer depends on what happens to the legs.
    findings.hasOmittedData = pass.isIncomplete;
    if (pass.setsDate) this.lastScrubAtMs = atMs;

    const unrepairedSectors = Math.max(0, pass.priorMismatchSectors - findings.repairedSectors);
    if (findings.isInconclusive) pass.priorMismatchSectors = unrepairedSectors;
    else {
      pass.priorMismatchSectors = 0;
      const hadMismatches = unrepairedSectors > 0;
      this.required.onConclusivePass(hadMismatches);
      if (findings.differingSectors === 0) for (const leg of pass.voteCandidates) leg.grantVote();
    }
    this.endPass({ phase: 'done', atMs });
  }

  /** Moves the running pass to `state`, saves its checkpoint, and emits `scrub-finished`. */
  private endPass(state: EndedState): void {
    const { pass } = this;
    const { findings } = pass;
    pass.enter(state);
    // A stopping mirror writes a last superblock update anyway.
    if (!this.isShuttingDown) this.saveCheckpoint();
    this.cancelThrottleTimer();
    this.mirror.emit({
      kind: 'scrub-finished',
      leg: null,
      outcome: state.phase === 'interrupted' ? 'stopped' : state.phase,
      ...(pass.isIncomplete && { incomplete: true }),
      failure: state.phase === 'failed' ? state.reason : null,
      repairs: pass.repair !== 'none',
      mismatchedRanges: findings.ranges,
      mismatchedSectors: findings.mismatchedSectors,
      repairedSectors: findings.repairedSectors,
      unreadableSectors: findings.unreadableSectors,
      outOfSyncSectors: findings.outOfSyncSectors,
    });
    this.required.onScrubEnded();
    this.freeBuffersIfUnused();
  }

  /**
   * Stops the pass, keeps its position, and emits `scrub-finished`. Regions in progress are still
   * finished. Returns false if no pass is running.
   */
  stop(): boolean {
    if (!this.isRunning) return false;
    this.endPass({ phase: 'stopped' });
    return true;
  }

  /** Ends the pass because the mirror is stopping, and calls `done` once no region is in progress. */
  shutdown(done: () => void): void {
    assert(this.onShutdown === null, 'a scrub was shut down twice');
    this.onShutdown = done;
    this.required.shutdown();
    if (this.isRunning)
      this.endPass({ phase: this.pass.continuesAfterRestart ? 'interrupted' : 'stopped' });
    this.notifyIfIdle();
  }

  /**
   * True while `shutdown` waits for the regions in progress, which should then end as soon as
   * possible.
   */
  get isShuttingDown(): boolean {
    return this.onShutdown !== null;
  }

  /** Starts no more regions until `resume`, and calls `done` once no region is in progress. */
  pause(done: () => void): void {
    assert(this.pauseState.phase === 'unpaused', 'a scrub was paused twice');
    this.pauseState = { phase: 'pausing', done };
    this.cancelThrottleTimer();
    this.notifyIfIdle();
  }

  resume(): void {
    assert(this.pauseState.phase === 'paused', 'a scrub was resumed that was not paused');
    this.pauseState = { phase: 'unpaused' };
    this.advance();
  }

  /** Completes a waiting `shutdown` or `pause` if nothing is in progress. */
  private notifyIfIdle(): void {
    if (!this.isIdle) return;
    const { onShutdown, pauseState } = this;
    this.onShutdown = null;
    if (pauseState.phase === 'pausing') this.pauseState = { phase: 'paused' };
    onShutdown?.();
    if (pauseState.phase === 'pausing') pauseState.done();
  }

  /** Limits the cursor to the mirror's new size, because a restart discards a checkpoint beyond the end. */
  onShrunk(): void {
    this.pass.cursor = Math.min(this.pass.cursor, this.mirror.regions);
  }

  /** Drops the scrubbers of a paused scrub, because they refer to the mirror's former checksum object. */
  resetWorkers(): void {
    assert(this.isIdle, 'the checksums were replaced while a region was being scrubbed');
    for (const scrubber of this.scrubbers.splice(0)) scrubber.freeBuffers();
  }

  /** The slots of the legs that have a vote in a repair by majority. */
  get voters(): readonly number[] {
    return this.mirror.legs.flatMap(({ hasVote, slot }) => (hasVote ? [slot] : []));
  }

  /**
   * Takes away the vote of a leg that receives a copy from another leg or is no longer in sync. The
   * current pass will not restore that vote.
   */
  revokeVote(leg: Leg): void {
    leg.revokeVote();
    this.pass.voteCandidates.delete(leg);
  }

  /** Returns the state to store in the superblock, or null if no scrub has run. */
  getCheckpoint(): ScrubCheckpoint | null {
    const { pass } = this;
    if (pass.state.phase === 'new') return null;
    const lowestUnfinished = Math.min(pass.cursor, ...this.listBusyRegions());
    return pass.toCheckpoint(lowestUnfinished, this.lastScrubAtMs);
  }

  /** Requests a superblock update, which calls `getCheckpoint`, and does not wait for it. */
  private saveCheckpoint(): void {
    this.lastCheckpointMs = this.mirror.clock.nowMs();
    this.mirror.updateQueue.requestBackgroundUpdate({
      requiredVersion: 0,
      onCommitted: () => undefined,
    });
  }

  /** Returns the progress and findings of the latest pass, or null if no scrub has run. */
  status(): MirrorScrubStatus | null {
    const { state, findings, repair, isIncomplete, differingSectors } = this.pass;
    if (state.phase === 'new') return null;
    const doneBytes = sectorsToBytes(findings.checkedSectors);
    const totalBytes = sectorsToBytes(this.mirror.sectors);
    const speed = this.isRunning
      ? this.speed.bytesPerSecond(this.mirror.clock.nowMs(), doneBytes)
      : null;
    const remainingBytes = Math.max(0, totalBytes - doneBytes);
    return {
      state: state.phase === 'interrupted' ? 'stopped' : state.phase,
      ...(isIncomplete && { incomplete: true }),
      ...(isIncomplete && state.phase === 'done' && { incompleteAtMs: state.atMs }),
      reason: state.phase === 'failed' ? state.reason : null,
      repair: typeof repair === 'string' ? repair : 'from-leg',
      fromLeg: typeof repair === 'string' ? null : repair.slot,
      doneBytes: Math.min(doneBytes, totalBytes),
      totalBytes,
      bytesPerSecond: speed,
      etaSeconds: speed === null || speed === 0 ? null : Math.ceil(remainingBytes / speed),
      atMs: this.lastScrubAtMs === 0 ? null : this.lastScrubAtMs,
      mismatchedBytes: sectorsToBytes(differingSectors),
      voters: this.voters,
      holeSectors: findings.holeSectors,
      outOfSyncSectors: findings.outOfSyncSectors,
      mismatchedSectors: findings.mismatchedSectors,
      repairedSectors: findings.repairedSectors,
      unreadableSectors: findings.unreadableSectors,
      ...(findings.rewrittenSectors > 0 && { rewrittenSectors: findings.rewrittenSectors }),
      mismatchedRanges: findings.ranges,
      mismatches: sortBySector(findings.mismatches),
      unreadable: sortBySector(findings.unreadable),
    };
  }

  /** The number of legs that a scrub needs. With checksums, a single leg can be checked. */
  get minLegs(): number {
    return this.mirror.checksums === null ? 2 : 1;
  }

  private listInSyncLegs(): readonly Leg[] {
    return this.mirror.legs.filter((leg) => leg.state === 'in-sync');
  }

  private findLegBySlot(slot: number): Leg | undefined {
    return this.mirror.legs.find((leg) => leg.slot === slot);
  }

  private listBusyRegions(): number[] {
    return this.scrubbers.filter(({ isBusy }) => isBusy).map(({ region }) => region);
  }

  /** True if neither a region nor a skip is in progress. */
  private get isIdle(): boolean {
    return !this.skipper.isBusy && !this.scrubbers.some(({ isBusy }) => isBusy);
  }

  private freeBuffersIfUnused(): void {
    if (this.isRunning || !this.isIdle) return;
    for (const scrubber of this.scrubbers) scrubber.freeBuffers();
  }

  private cancelThrottleTimer(): void {
    this.throttleTimer?.cancel();
    this.throttleTimer = null;
  }
}
