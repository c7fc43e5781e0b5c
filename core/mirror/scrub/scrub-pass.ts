/*
 * The state of one pass of a scrub over the mirror, from region 0 to the last region. A pass can be
 * stopped and continued, and survives a restart as a checkpoint in the superblock. scrub.ts drives it.
 *
 * A pass that reaches the last region can still fall short in two independent ways:
 *
 * - It is *incomplete* if it has not tried to read every range on every leg (invariant I20). Such a pass
 *   reports its findings, but updates the date of the last scrub only if it has compared two legs or more.
 * - It is *inconclusive* (`ScrubFindings.isInconclusive`) if for some range it cannot say whether the legs agree.
 *   Such a pass cannot show that the mismatches of earlier passes are gone, and gives no leg a vote.
 *
 * For example, a pass over legs A and B while C is missing is only incomplete. A pass that meets a
 * block for which every leg returns an error is only inconclusive. A pass that has to omit a region is both.
 */

import { assert } from '../../base/assert.ts';
import type { ScrubFailure } from '../../base/reasons.ts';
import type { Leg } from '../legs/leg.ts';
import type { RepairContext } from '../state.ts';
import type { RepairSource } from './scrub-region.ts';
import { ScrubFindings, type ScrubCheckpoint } from './scrub-report.ts';

/** The states in which a pass has run, but starts no regions. */
export type EndedState =
  /** The pass continues on request. */
  | { readonly phase: 'stopped' }
  /** A stop or crash of the mirror has ended the pass, which continues when the mirror starts. */
  | { readonly phase: 'interrupted' }
  | { readonly phase: 'failed'; readonly reason: ScrubFailure }
  /** The pass has reached the last region, at this wall-clock time. */
  | { readonly phase: 'done'; readonly atMs: number };

type PassState =
  /** The pass has not run. A mirror without a checkpoint begins with such a pass. */
  | { readonly phase: 'new' }
  /** `isAutomatic` means that the mirror started the pass by itself. */
  | { readonly phase: 'running'; readonly isAutomatic: boolean }
  | EndedState;

const NEXT_PHASES: Readonly<Record<PassState['phase'], readonly PassState['phase'][]>> = {
  new: ['running'],
  running: ['stopped', 'interrupted', 'failed', 'done'],
  stopped: ['running'],
  interrupted: ['running'],
  failed: [],
  done: [],
};

type PassContext = Pick<RepairContext, 'legs' | 'regions' | 'regionSectors' | 'sectors'>;

/** The options, position and findings of one pass. */
export class ScrubPass {
  readonly repair: RepairSource;
  /**
   * True if a repair from a leg that the administrator specified also covers the blocks for which
   * no leg matches the checksum. This setting is not saved in the checkpoint.
   */
  readonly acceptsBadBlocks: boolean;
  readonly findings = new ScrubFindings();
  /**
   * The legs that have been in sync, without receiving a copy, since the pass started at region 0.
   * They get a vote if the pass ends with all legs equal. A restored pass has no candidates.
   */
  readonly voteCandidates: Set<Leg> = new Set();
  /** The next region to start. All earlier regions are finished or in progress. */
  cursor = 0;
  /** The number of sectors that earlier passes left mismatched. */
  priorMismatchSectors: number;
  private currentState: PassState = { phase: 'new' };
  private readonly mirror: PassContext;
  /** The legs that were in sync when the pass was created or restored, with their `reAddCount`. */
  private readonly startLegs = new Map<Leg, number>();

  constructor(
    mirror: PassContext,
    priorMismatchSectors: number,
    repair: RepairSource = 'none',
    acceptsBadBlocks = false,
  ) {
    this.mirror = mirror;
    this.priorMismatchSectors = priorMismatchSectors;
    this.repair = repair;
    this.acceptsBadBlocks = acceptsBadBlocks;
    for (const leg of mirror.legs)
      if (leg.state === 'in-sync') this.startLegs.set(leg, leg.reAddCount);
  }

  /** Returns the pass that a checkpoint describes, or a new one if its position is beyond the mirror. */
  static restore(mirror: PassContext, checkpoint: ScrubCheckpoint): ScrubPass {
    const { state, repair, region, differedBefore, doneAtMs } = checkpoint;
    if (region > mirror.regions) return new ScrubPass(mirror, differedBefore);
    // If the leg that was the repair source has been removed, restore the pass without repair. The
    // administrator has to specify another source.
    const source =
      typeof repair === 'string'
        ? repair
        : mirror.legs.find(({ slot }) => slot === repair.fromSlot);
    const pass = new ScrubPass(mirror, differedBefore, source ?? 'none');
    pass.cursor = region;
    pass.findings.restore(checkpoint, Math.min(mirror.sectors, region * mirror.regionSectors));
    if (state === 'done') pass.currentState = { phase: 'done', atMs: doneAtMs };
    else pass.currentState = { phase: state === 'running' ? 'interrupted' : 'stopped' };
    return pass;
  }

  get state(): PassState {
    return this.currentState;
  }

  /** Changes the state, and asserts that `NEXT_PHASES` permits the change. */
  enter(next: PassState): void {
    assert(
      NEXT_PHASES[this.state.phase].includes(next.phase),
      'an invalid change of a scrub state',
    );
    this.currentState = next;
  }

  get isRunning(): boolean {
    return this.state.phase === 'running';
  }

  get isAutomatic(): boolean {
    return this.state.phase === 'running' && this.state.isAutomatic;
  }

  /**
   * True if the next start of the mirror would continue the pass. An automatic scrub starts again from
   * region 0 instead. A repair from one leg is not continued unasked, because the operator chose that leg
   * before the restart.
   */
  get continuesAfterRestart(): boolean {
    if (this.state.phase === 'interrupted') return true;
    return this.isRunning && !this.isAutomatic && typeof this.repair === 'string';
  }

  /** True if the pass has omitted some data of some leg, or will have to because a leg was not always in sync. */
  get isIncomplete(): boolean {
    if (this.findings.hasOmittedData) return true;
    if (this.state.phase === 'done') return false;
    return !this.mirror.legs.every((leg) => this.hasStayedInSync(leg));
  }

  /**
   * True if the pass sets the date of the last scrub when it ends. As in ZFS, a mirror that is still
   * redundant keeps its schedule while another leg is away, such as a third disk that is kept elsewhere.
   */
  get setsDate(): boolean {
    if (!this.isIncomplete) return true;
    const { findings, startLegs } = this;
    if (findings.isInconclusive || findings.hasUncomparedData) return false;
    return startLegs.size >= 2 && [...startLegs.keys()].every((leg) => this.hasStayedInSync(leg));
  }

  private hasStayedInSync(leg: Leg): boolean {
    return leg.state === 'in-sync' && this.startLegs.get(leg) === leg.reAddCount;
  }

  /**
   * The number of sectors that are known to differ. `priorMismatchSectors` is the lower
   * bound, because this pass may not have reached the earlier mismatches yet.
   */
  get differingSectors(): number {
    return Math.max(this.priorMismatchSectors, this.findings.differingSectors);
  }

  /**
   * Returns the checkpoint of the pass. A failed pass is stored as stopped, and so can be continued after a restart.
   *
   * A checkpoint cannot say that a pass is incomplete or inconclusive. Continued after a restart, an incomplete pass
   * would wrongly set the date of the last scrub, and an inconclusive one would discard the earlier mismatches. In
   * those cases, the checkpoint describes an empty pass at region 0, which keeps only the number of differing sectors.
   * @param region the lowest region that is not finished
   * @param doneAtMs the date of the last scrub
   */
  toCheckpoint(region: number, doneAtMs: number): ScrubCheckpoint {
    const { repair, priorMismatchSectors } = this;
    const isDone = this.state.phase === 'done';
    const mayLoseMismatches = !isDone && this.findings.isInconclusive && priorMismatchSectors > 0;
    const mustRestart = this.isIncomplete || mayLoseMismatches;
    const findings = mustRestart ? new ScrubFindings() : this.findings;
    const { mismatchedSectors, repairedSectors, unreadableSectors, holeSectors, ranges } = findings;
    return {
      state: this.continuesAfterRestart ? 'running' : isDone && !mustRestart ? 'done' : 'stopped',
      repair: typeof repair === 'string' ? repair : { fromSlot: repair.slot },
      region: mustRestart ? 0 : region,
      mismatchedSectors,
      repairedSectors,
      unreadableSectors,
      holeSectors,
      ranges,
      doneAtMs,
      differedBefore: mustRestart ? this.differingSectors : priorMismatchSectors,
    };
  }
}
