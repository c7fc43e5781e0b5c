import { assert } from '../../base/assert.ts';
import type { Timer } from '../../base/ports.ts';
import { bytesOfSectors } from '../../base/units.ts';
import type { Leg } from '../legs/leg.ts';
import { DEPTH_IDLE, type ResyncThrottle } from '../resync/throttle.ts';
import { RecentSpeed } from '../resync/throughput.ts';
import { ScrubFindings } from './scrub-report.ts';
import type { Mismatch, ScrubPlace, ScrubRepair, ScrubState, ScrubStatus } from './scrub-report.ts';
import { ScrubRegion, type CheckOutcome, type RepairBy } from './scrub-region.ts';
import type { Mirror } from '../state.ts';
import type { ScrubFailure } from '../../base/reasons.ts';

/** Mismatches of one scrub that become events of their own; the rest is in the last one's count. */
const EVENTS_EACH = 16;
/** A crash costs no more of a scrub than this. */
const REMEMBER_MS = 60_000;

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
  repair: RepairBy = 'none';
  findings = new ScrubFindings();
  private readonly set: Mirror;
  private readonly pace: ResyncThrottle;
  private readonly wallClockMs: () => number;
  private readonly regions: ScrubRegion[] = [];
  private readonly speed = new RecentSpeed();
  private state: ScrubState | null = null;
  private reason: ScrubFailure | null = null;
  /** The next region; all before it are checked or under way. */
  private cursor = 0;
  private active = 0;
  private later: Timer | null = null;
  private eventsLeft = 0;
  private quitting: (() => void) | null = null;
  /** The set is suspended. */
  private paused = false;
  private whenPaused: (() => void) | null = null;
  private rememberedMs = 0;
  private doneAtMs = 0;
  /** Sectors that differed still when the scrub before was done. */
  private differedBefore = 0;
  /** Members since this one has begun that were given no copy: if it finds all equal, they have a vote. */
  private readonly compared = new Set<Leg>();

  /** `before`: where an earlier run of the set has left one. */
  constructor(
    set: Mirror,
    pace: ResyncThrottle,
    wallClockMs: () => number,
    before: ScrubPlace | null,
  ) {
    this.set = set;
    this.pace = pace;
    this.wallClockMs = wallClockMs;
    if (before !== null) this.restore(before);
  }

  private restore(before: ScrubPlace): void {
    const { repair } = before;
    this.doneAtMs = before.doneAtMs;
    this.differedBefore = before.differedBefore;
    if (before.region > this.set.regions) return;
    // The leg that was to repair has left: another must be named.
    this.repair = typeof repair === 'string' ? repair : (this.legAt(repair.fromSlot) ?? 'none');
    this.cursor = before.region;
    this.findings.restore(
      before,
      Math.min(this.set.sectors, before.region * this.set.regionSectors),
    );
    this.eventsLeft = EVENTS_EACH;
    this.state = before.isDone ? 'done' : 'stopped';
  }

  /** What is to be remembered; null: there was none. */
  place(): ScrubPlace | null {
    if (this.state === null) return null;
    const { repair, findings } = this;
    let region = this.cursor;
    for (const each of this.regions) if (each.isBusy && each.region < region) region = each.region;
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
      differedBefore: this.differedBefore,
    };
  }

  private legAt(slot: number): Leg | undefined {
    return this.set.legs.find((leg) => leg.slot === slot);
  }

  private remember(): void {
    this.rememberedMs = this.set.clock.nowMs();
    this.set.commits.changedQuietly({ needVersion: 0, recorded: () => undefined });
  }

  /** Sectors in which legs differ, for all anybody knows: what was found before counts till all is compared again. */
  private get differingSectors(): number {
    return Math.max(this.differedBefore, this.findings.differingSectors);
  }

  /** The legs that have a vote, by their numbers. */
  get voters(): readonly number[] {
    return this.set.legs.flatMap(({ hasVote, slot }) => (hasVote ? [slot] : []));
  }

  /** The leg is given a copy of what another one holds, or has left. */
  takeVote(leg: Leg): void {
    leg.hasVote = false;
    this.compared.delete(leg);
  }

  get isRunning(): boolean {
    return this.state === 'running';
  }

  /** The set ends: regions under way end as soon as they can. */
  get isQuitting(): boolean {
    return this.quitting !== null;
  }

  /** null: it has begun. Goes on from where the same kind of scrub was stopped, unless `anew`. */
  begin(wanted: ScrubRepair, anew: boolean): ScrubRefusal | null {
    const repair = typeof wanted === 'string' ? wanted : this.legAt(wanted.fromLeg);
    if (repair === undefined) return 'leg-not-in-sync';
    const refusal = this.refusal(repair);
    if (refusal !== null) return refusal;
    if (anew || this.state !== 'stopped' || repair !== this.repair) {
      this.differedBefore = this.differingSectors;
      this.findings = new ScrubFindings();
      this.cursor = 0;
      this.eventsLeft = EVENTS_EACH;
      this.compared.clear();
      for (const leg of this.members()) this.compared.add(leg);
    }
    this.repair = repair;
    this.reason = null;
    this.state = 'running';
    this.rememberedMs = this.set.clock.nowMs();
    if (!this.set.resync.isRunning) this.pace.begin();
    this.speed.begin(this.set.clock.nowMs(), bytesOfSectors(this.findings.checkedSectors));
    this.set.emit({
      kind: 'scrub-started',
      leg: null,
      repairs: repair !== 'none',
      firstRegion: this.cursor,
    });
    this.fill();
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
    this.later?.cancel();
    this.later = null;
    this.whenPaused = done;
    this.endIfHalted();
  }

  resume(): void {
    assert(this.paused && this.whenPaused === null, 'a scrub was resumed that was not paused');
    this.paused = false;
    this.fill();
  }

  /** The set ends: no more regions; `done` when those under way have ended. For good. */
  quit(done: () => void): void {
    assert(this.quitting === null, 'a scrub was stopped twice');
    this.quitting = done;
    if (this.state === 'running') this.finish('stopped', null);
    this.endIfHalted();
  }

  mismatch(found: Mismatch, findings: ScrubFindings): void {
    findings.addMismatch(found);
    if (findings !== this.findings || this.eventsLeft === 0) return;
    this.eventsLeft -= 1;
    const nameAt = (slot: number): string => this.legAt(slot)?.name ?? `leg ${slot}`;
    const { sector, sectors, groups, right, repaired } = found;
    this.set.emit({
      kind: 'scrub-mismatch',
      leg: null,
      sector,
      sectors,
      groups: groups.map((slots) => slots.map(nameAt)),
      correctLeg: right === undefined ? null : nameAt(right),
      repaired,
    });
  }

  regionChecked(region: ScrubRegion, outcome: CheckOutcome): void {
    this.active -= 1;
    if (outcome === 'unsettled') this.skipped(region.region);
    // What the end of the set cut short is checked again when the scrub goes on.
    if (outcome === 'left' && this.isQuitting && region.region < this.cursor)
      this.cursor = region.region;
    this.speed.note(this.set.clock.nowMs(), bytesOfSectors(this.findings.checkedSectors));
    const isDue = this.set.clock.nowMs() - this.rememberedMs >= REMEMBER_MS;
    if (this.state === 'running' && isDue) this.remember();
    if (this.state === 'running') this.fill();
    this.dropIfIdle();
    this.endIfHalted();
  }

  /** null: none has run in the life of this set. */
  status(): ScrubStatus | null {
    if (this.state === null) return null;
    const { findings, repair } = this;
    findings.sort();
    const doneBytes = bytesOfSectors(findings.checkedSectors);
    const totalBytes = bytesOfSectors(this.set.sectors);
    const isRunning = this.state === 'running';
    const speed = isRunning ? this.speed.bytesPerSecond(this.set.clock.nowMs(), doneBytes) : null;
    const left = Math.max(0, totalBytes - doneBytes);
    return {
      state: this.state,
      reason: this.reason,
      repair: typeof repair === 'string' ? repair : 'from-leg',
      fromLeg: typeof repair === 'string' ? null : repair.slot,
      doneBytes: Math.min(doneBytes, totalBytes),
      totalBytes,
      bytesPerSecond: speed,
      etaSeconds: speed === null || speed === 0 ? null : Math.ceil(left / speed),
      atMs: this.doneAtMs === 0 ? null : this.doneAtMs,
      mismatchedBytes: bytesOfSectors(this.differingSectors),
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

  private refusal(repair: RepairBy): ScrubRefusal | null {
    if (this.state === 'running') return 'running';
    const members = this.members();
    if (members.length < 2) return 'no-second-leg';
    const canOutvote = members.length > 2 && this.voters.length > 1;
    const canDecide = canOutvote || this.set.checksums?.isKept === true;
    if (repair === 'majority' && !canDecide) return 'no-majority';
    return typeof repair === 'string' || members.includes(repair) ? null : 'leg-not-in-sync';
  }

  private members(): readonly Leg[] {
    return this.set.legs.filter((leg) => leg.state === 'in-sync');
  }

  private fill(): void {
    while (this.mayBegin()) {
      const problem = this.problem();
      if (problem !== null) {
        this.finish('failed', problem);
        return;
      }
      if (this.cursor >= this.set.regions) {
        if (this.active === 0) this.done();
        return;
      }
      const region = this.cursor;
      // What is read is booked when it is: holes cost nothing.
      const waitMs = this.pace.book(0);
      if (waitMs > 0) {
        this.later = this.set.clock.after(waitMs, () => {
          this.later = null;
          this.fill();
        });
        return;
      }
      this.cursor += 1;
      this.active += 1;
      this.freeRegion().start(region);
    }
  }

  private mayBegin(): boolean {
    if (this.state !== 'running' || this.paused || this.later !== null) return false;
    return this.active < this.pace.depth;
  }

  /** What has changed such that going on makes no sense; null: nothing. */
  private problem(): ScrubFailure | null {
    const { repair } = this;
    const members = this.members();
    if (members.length < 2) return 'too-few-legs';
    const isThere = typeof repair === 'string' || members.includes(repair);
    return isThere ? null : 'source-not-in-sync';
  }

  private freeRegion(): ScrubRegion {
    let free = this.regions.find((region) => !region.isBusy);
    if (free === undefined) {
      assert(this.regions.length < DEPTH_IDLE, 'too many regions are being scrubbed at once');
      free = new ScrubRegion(this.set, this);
      this.regions.push(free);
    }
    return free;
  }

  private done(): void {
    const { findings, differingSectors } = this;
    this.doneAtMs = this.wallClockMs();
    this.differedBefore = 0;
    if (findings.differingSectors === 0 && !findings.isPartial) {
      for (const leg of this.compared) leg.hasVote = true;
    }
    this.finish('done', null);
    // A restart must not forget that legs differ, nor go on to say so when they do no more.
    if (differingSectors > 0) this.remember();
  }

  private finish(state: 'stopped' | 'done' | 'failed', reason: ScrubFailure | null): void {
    this.state = state;
    this.reason = reason;
    this.later?.cancel();
    this.later = null;
    const { findings } = this;
    this.set.emit({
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
    this.dropIfIdle();
  }

  /** Nobody could settle it: recovery goes on trying, there is nothing to compare. */
  private skipped(region: number): void {
    this.findings.isPartial = true;
    const sector = region * this.set.regionSectors;
    const sectors = this.set.sectorsOfRegion(region);
    for (const { slot, state } of this.set.legs) {
      if (state === 'in-sync') this.findings.addUnreadable({ sector, sectors, leg: slot });
    }
  }

  private dropIfIdle(): void {
    if (this.active > 0 || this.state === 'running') return;
    for (const region of this.regions) region.drop();
  }

  private endIfHalted(): void {
    if (this.active > 0) return;
    const { quitting, whenPaused } = this;
    this.quitting = null;
    this.whenPaused = null;
    quitting?.();
    whenPaused?.();
  }
}
