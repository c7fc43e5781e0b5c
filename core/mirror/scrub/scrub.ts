import { assert } from '../../base/assert.ts';
import type { Timer } from '../../base/ports.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { Leg } from '../legs/leg.ts';
import { IDLE_QUEUE_DEPTH, type ResyncThrottle } from '../resync/throttle.ts';
import { ThroughputMeter } from '../resync/throughput.ts';
import { ScrubFindings } from './scrub-report.ts';
import type {
  Mismatch,
  ScrubCheckpoint,
  ScrubRepair,
  ScrubState,
  ScrubStatus,
} from './scrub-report.ts';
import { RegionScrubber, type ScrubOutcome, type RepairSource } from './scrub-region.ts';
import type { Mirror } from '../state.ts';
import type { ScrubFailure } from '../../base/reasons.ts';

/** Mismatches of one scrub that become events of their own; the rest is in the last one's count. */
const MAX_MISMATCH_EVENTS = 16;
/** A crash costs no more of a scrub than this. */
const CHECKPOINT_INTERVAL_MS = 60_000;

/** Why a scrub cannot begin. */
export type ScrubRefusal = 'running' | 'no-second-leg' | 'no-majority' | 'leg-not-in-sync';

/**
 * Compares what the members hold, region by region, while clients go on. Law: it never guesses. A
 * difference is settled by the majority of the legs that have a vote, or by the leg the operator
 * named; else it is reported and left.
 *
 * A copy is no second witness: a leg has no vote from the moment it is given what another leg held, till a scrub
 * has found all legs equal, from the first region to the last.
 *
 * Every record has the place and the findings, and one is written each minute while a scrub runs: one that was
 * stopped goes on from there, also after a restart.
 */
export class Scrub {
  repair: RepairSource = 'none';
  /** The source leg also replaces copies that match their checksums. This is not saved in the checkpoint. */
  overridesChecksums = false;
  findings = new ScrubFindings();
  private readonly mirror: Mirror;
  private readonly throttle: ResyncThrottle;
  private readonly wallClockMs: () => number;
  private readonly scrubbers: RegionScrubber[] = [];
  private readonly speed = new ThroughputMeter();
  private state: ScrubState | null = null;
  private reason: ScrubFailure | null = null;
  /** The next region; all before it are checked or under way. */
  private cursor = 0;
  private inFlight = 0;
  private throttleTimer: Timer | null = null;
  private eventsLeft = 0;
  private onShutdown: (() => void) | null = null;
  /** The set is suspended. */
  private paused = false;
  private onPaused: (() => void) | null = null;
  private lastCheckpointMs = 0;
  private doneAtMs = 0;
  /** Sectors that differed still when the scrub before was done. */
  private priorMismatchSectors = 0;
  /** Members since this one has begun that were given no copy: if it finds all equal, they have a vote. */
  private readonly voteCandidates = new Set<Leg>();

  /** `before`: where an earlier run of the set has left one. */
  constructor(
    mirror: Mirror,
    throttle: ResyncThrottle,
    wallClockMs: () => number,
    checkpoint: ScrubCheckpoint | null,
  ) {
    this.mirror = mirror;
    this.throttle = throttle;
    this.wallClockMs = wallClockMs;
    if (checkpoint !== null) this.restore(checkpoint);
  }

  private restore(checkpoint: ScrubCheckpoint): void {
    const { repair } = checkpoint;
    this.doneAtMs = checkpoint.doneAtMs;
    this.priorMismatchSectors = checkpoint.differedBefore;
    if (checkpoint.region > this.mirror.regions) return;
    // The leg that was to repair has left: another must be named.
    this.repair =
      typeof repair === 'string' ? repair : (this.findLegBySlot(repair.fromSlot) ?? 'none');
    this.cursor = checkpoint.region;
    this.findings.restore(
      checkpoint,
      Math.min(this.mirror.sectors, checkpoint.region * this.mirror.regionSectors),
    );
    this.eventsLeft = MAX_MISMATCH_EVENTS;
    this.state = checkpoint.isDone ? 'done' : 'stopped';
  }

  /** What is to be remembered; null: there was none. */
  getCheckpoint(): ScrubCheckpoint | null {
    if (this.state === null) return null;
    const { repair, findings } = this;
    let region = this.cursor;
    for (const scrubber of this.scrubbers)
      if (scrubber.isBusy && scrubber.region < region) region = scrubber.region;
    const { mismatchedSectors, repairedSectors, unreadableSectors, holeSectors, ranges } = findings;
    return {
      isDone: this.state === 'done',
      repair: typeof repair === 'string' ? repair : { fromSlot: repair.slot },
      region,
      mismatchedSectors,
      repairedSectors,
      unreadableSectors,
      holeSectors,
      ranges,
      doneAtMs: this.doneAtMs,
      differedBefore: this.priorMismatchSectors,
    };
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

  /** Sectors in which legs differ, for all anybody knows: what was found before counts till all is compared again. */
  private get differingSectors(): number {
    return Math.max(this.priorMismatchSectors, this.findings.differingSectors);
  }

  /** The legs that have a vote, by their numbers. */
  get voters(): readonly number[] {
    return this.mirror.legs.flatMap(({ hasVote, slot }) => (hasVote ? [slot] : []));
  }

  /** The leg is given a copy of what another one holds, or has left. */
  revokeVote(leg: Leg): void {
    leg.hasVote = false;
    this.voteCandidates.delete(leg);
  }

  get isRunning(): boolean {
    return this.state === 'running';
  }

  /** The set ends: regions under way end as soon as they can. */
  get isShuttingDown(): boolean {
    return this.onShutdown !== null;
  }

  /** null: it has begun. Goes on from where the same kind of scrub was stopped, unless `anew`. */
  start(requested: ScrubRepair, fromStart: boolean): ScrubRefusal | null {
    const repair =
      typeof requested === 'string' ? requested : this.findLegBySlot(requested.fromLeg);
    if (repair === undefined) return 'leg-not-in-sync';
    const refusal = this.checkCanStart(repair);
    if (refusal !== null) return refusal;
    const overridesChecksums =
      typeof requested !== 'string' && requested.overridesChecksums === true;
    const isSameKind = repair === this.repair && overridesChecksums === this.overridesChecksums;
    if (fromStart || this.state !== 'stopped' || !isSameKind) {
      this.priorMismatchSectors = this.differingSectors;
      this.findings = new ScrubFindings();
      this.cursor = 0;
      this.eventsLeft = MAX_MISMATCH_EVENTS;
      this.voteCandidates.clear();
      for (const leg of this.listInSyncLegs()) this.voteCandidates.add(leg);
    }
    this.repair = repair;
    this.overridesChecksums = overridesChecksums;
    this.reason = null;
    this.state = 'running';
    this.lastCheckpointMs = this.mirror.clock.nowMs();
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

  /** Keeps the place; regions under way are checked to their end. False: none runs. */
  stop(): boolean {
    if (this.state !== 'running') return false;
    this.finish('stopped', null);
    return true;
  }

  /** Nothing new is begun until `resume`; `done` when the regions under way have ended. */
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

  /** The set ends: no more regions; `done` when those under way have ended. For good. */
  shutdown(done: () => void): void {
    assert(this.onShutdown === null, 'a scrub was stopped twice');
    this.onShutdown = done;
    if (this.state === 'running') this.finish('stopped', null);
    this.notifyIfDrained();
  }

  onMismatch(mismatch: Mismatch, findings: ScrubFindings): void {
    findings.addMismatch(mismatch);
    if (findings !== this.findings || this.eventsLeft === 0) return;
    this.eventsLeft -= 1;
    const nameAt = (slot: number): string => this.findLegBySlot(slot)?.name ?? `leg ${slot}`;
    const { sector, sectors, groups, right, overridden, repaired } = mismatch;
    this.mirror.emit({
      kind: 'scrub-mismatch',
      leg: null,
      sector,
      sectors,
      groups: groups.map((slots) => slots.map(nameAt)),
      correctLeg: right === undefined ? null : nameAt(right),
      ...(overridden === true && { overridden }),
      repaired,
    });
  }

  onRegionDone(scrubber: RegionScrubber, outcome: ScrubOutcome): void {
    this.inFlight -= 1;
    if (outcome === 'unsettled') this.recordSkippedRegion(scrubber.region);
    // What the end of the set cut short is checked again when the scrub goes on.
    if (outcome === 'left' && this.isShuttingDown && scrubber.region < this.cursor)
      this.cursor = scrubber.region;
    this.speed.record(this.mirror.clock.nowMs(), sectorsToBytes(this.findings.checkedSectors));
    const isDue = this.mirror.clock.nowMs() - this.lastCheckpointMs >= CHECKPOINT_INTERVAL_MS;
    if (this.state === 'running' && isDue) this.saveCheckpoint();
    if (this.state === 'running') this.startRegions();
    this.freeBuffersIfIdle();
    this.notifyIfDrained();
  }

  /** null: none has run in the life of this set. */
  status(): ScrubStatus | null {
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
      mismatchedRanges: findings.ranges,
      mismatches: [...findings.mismatches],
      unreadable: [...findings.unreadable],
    };
  }

  private checkCanStart(repair: RepairSource): ScrubRefusal | null {
    if (this.state === 'running') return 'running';
    const inSyncLegs = this.listInSyncLegs();
    if (inSyncLegs.length < 2) return 'no-second-leg';
    const canOutvote = inSyncLegs.length > 2 && this.voters.length > 1;
    // Checksums identify the correct copy even while they exist only in memory.
    const canDecide = canOutvote || this.mirror.checksums !== null;
    if (repair === 'majority' && !canDecide) return 'no-majority';
    return typeof repair === 'string' || inSyncLegs.includes(repair) ? null : 'leg-not-in-sync';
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
      if (this.cursor >= this.mirror.regions) {
        if (this.inFlight === 0) this.onPassComplete();
        return;
      }
      const region = this.cursor;
      // What is read is booked when it is: holes cost nothing.
      const waitMs = this.throttle.reserve(0);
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

  private canStartRegion(): boolean {
    if (this.state !== 'running' || this.paused || this.throttleTimer !== null) return false;
    return this.inFlight < this.throttle.queueDepth;
  }

  /** What has changed such that going on makes no sense; null: nothing. */
  private checkCanContinue(): ScrubFailure | null {
    const { repair } = this;
    const inSyncLegs = this.listInSyncLegs();
    if (inSyncLegs.length < 2) return 'too-few-legs';
    const isSourceInSync = typeof repair === 'string' || inSyncLegs.includes(repair);
    return isSourceInSync ? null : 'source-not-in-sync';
  }

  private getIdleScrubber(): RegionScrubber {
    let idle = this.scrubbers.find((scrubber) => !scrubber.isBusy);
    if (idle === undefined) {
      assert(
        this.scrubbers.length < IDLE_QUEUE_DEPTH,
        'too many regions are being scrubbed at once',
      );
      idle = new RegionScrubber(this.mirror, this);
      this.scrubbers.push(idle);
    }
    return idle;
  }

  private onPassComplete(): void {
    const { findings, differingSectors } = this;
    this.doneAtMs = this.wallClockMs();
    this.priorMismatchSectors = 0;
    if (findings.differingSectors === 0 && !findings.isPartial) {
      for (const leg of this.voteCandidates) leg.hasVote = true;
    }
    this.finish('done', null);
    // A restart must not forget that legs differ, nor go on to say so when they do no more.
    if (differingSectors > 0) this.saveCheckpoint();
  }

  private finish(state: 'stopped' | 'done' | 'failed', reason: ScrubFailure | null): void {
    this.state = state;
    this.reason = reason;
    this.throttleTimer?.cancel();
    this.throttleTimer = null;
    const { findings } = this;
    this.mirror.emit({
      kind: 'scrub-finished',
      leg: null,
      outcome: state,
      failure: reason,
      repairs: this.repair !== 'none',
      mismatchedRanges: findings.ranges,
      mismatchedSectors: findings.mismatchedSectors,
      repairedSectors: findings.repairedSectors,
      unreadableSectors: findings.unreadableSectors,
      outOfSyncSectors: findings.outOfSyncSectors,
    });
    this.freeBuffersIfIdle();
  }

  /** Nobody could settle it: recovery goes on trying, there is nothing to compare. */
  private recordSkippedRegion(region: number): void {
    this.findings.isPartial = true;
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
