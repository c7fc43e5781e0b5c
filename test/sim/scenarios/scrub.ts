/*
 * A simulator scenario for scrubbing a mirror without checksums.
 *
 * The scenario silently corrupts some blocks, may fully resync one leg from the others, and makes
 * other blocks unreadable. It then scrubs while clients write. The report must give the exact
 * positions and the exact groups of agreeing legs, and a repair must copy from the leg that the
 * operator named or from the majority of the legs.
 *
 * A leg has a "vote" in majority repairs unless it was resynced from another leg, because a copy is
 * not independent evidence. It regains its vote when a scrub ends with no mismatch left. Simulated
 * sectors hold a numeric tag, and the reference model (`sim.model`) knows which tags each sector
 * may hold.
 */

import type { MirrorScrubStatus } from '../../../core/base/status.ts';
import { Prng } from '../../support/util/prng.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { ejectLegManually, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import { at } from '../util/at.ts';
import { readVisible } from '../checkers/checker.ts';
import type { SectorValue } from '../model/content.ts';
import { SimFailure } from '../harness/failure.ts';
import { genOptions, type SimOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import { Workload } from '../harness/workload.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

/** Tags from this value on mark corrupt data. No client write uses them. */
const FIRST_CORRUPT_TAG = 900_000_000;
const WRITES_BEFORE = 20;
const WRITES_DURING = 30;
/**
 * A scrub or resync that takes more simulated I/O completions and timers than this is reported as
 * hung.
 */
const MAX_EVENTS = 100_000;

/** Runs the scenario for one seed. */
export function runScrub(seed: number, trace: Trace = null): SimResult {
  const options = genScenarioOptions(seed);
  return runScenario(options, trace, (sim) => new ScrubScenario(sim, options).run());
}

/**
 * Returns options in which all legs start in sync and the only faults are those that this scenario
 * injects.
 */
function genScenarioOptions(seed: number): SimOptions {
  const base = genOptions(seed);
  const prng = new Prng(seed + 2 ** 46);
  return {
    ...base,
    atlas: 'calm',
    initialInSyncLegs: base.latencyUs.map((_, i) => i),
    hotPercent: prng.pick([0, 50]),
    queueDepth: prng.pick([1, 4, 8]),
  };
}

class ScrubScenario {
  private readonly sim: Simulation;
  private readonly options: SimOptions;
  private readonly prng: Prng;
  private readonly workload: Workload;
  private readonly blockSectors: number;
  /** For each corrupted sector, the value on every leg before the scrub. */
  private readonly corrupted = new Map<number, readonly SectorValue[]>();
  private readonly unreadable: { readonly leg: number; readonly sector: number }[] = [];
  /** The leg that was fully resynced after the corruption, or -1 if none was. */
  private resyncedLeg = -1;
  /** The sectors that clients have written since the corruption. */
  private readonly rewritten = new Set<number>();
  private corruptionCount = 0;

  constructor(sim: Simulation, options: SimOptions) {
    this.sim = sim;
    this.options = options;
    this.prng = new Prng(options.seed + 2 ** 47);
    this.workload = new Workload(options, new Prng(options.seed + 2 ** 48));
    this.blockSectors = Math.max(...options.blockSizes) / 512;
  }

  /**
   * Runs the scenario with a random repair mode. Ends early, without a failure, if a two-leg mirror
   * refuses a majority repair.
   */
  run(): void {
    const { sim, prng } = this;
    sim.start();
    for (let i = 0; i < WRITES_BEFORE; i += 1) sim.submit(this.workload.next());
    sim.submit({ op: REQ_OP.FLUSH, flags: 0, sector: 0, sectors: 0 });
    sim.runUntilIdle();
    for (let i = prng.between(0, 6); i > 0; i -= 1) this.corruptRandomBlock();
    if (prng.ratio(1, 3)) this.resyncLeg(prng.below(this.options.legs));
    for (let i = prng.below(3); i > 0; i -= 1) this.makeUnreadable();
    const repair = this.pickRepairMode();
    const refusal = sim.daemon.mirror.scrub.start(repair, false);
    if (refusal === 'no-majority' && this.options.legs === 2) return;
    if (refusal !== null) throw new SimFailure('scrub', `refused: ${refusal}`);
    this.writeDuringScrub();
    const status = sim.daemon.mirror.scrub.status();
    if (status?.state !== 'done')
      throw new SimFailure('scrub', `the scrub ended as ${status?.state ?? ''}`);
    this.checkReport(status);
    this.checkLegs(repair);
    this.checkVotes(status);
  }

  private pickRepairMode(): ScrubRepair {
    const fromLeg = this.prng.below(this.options.legs);
    return this.prng.pick<ScrubRepair>(['checksums', 'majority', 'majority', { fromLeg }]);
  }

  /** Corrupts one block on some but not all legs, with either identical or different content. */
  private corruptRandomBlock(): void {
    const { prng, options, sim } = this;
    const block = prng.below(options.sectors / this.blockSectors);
    const sector = block * this.blockSectors;
    const corruptLegCount = prng.between(1, options.legs - 1);
    const legs = prng.ratio(1, 2) ? [0, 1, 2, 3] : [3, 2, 1, 0];
    const isIdentical = prng.ratio(1, 2);
    for (const leg of legs.filter((i) => i < options.legs).slice(0, corruptLegCount)) {
      if (!isIdentical || leg === at(legs, 0)) this.corruptionCount += 1;
      this.corruptBlock(leg, sector);
    }
    for (let s = sector; s < sector + this.blockSectors; s += 1) {
      this.corrupted.set(
        s,
        sim.disks.map((_, leg) => readVisible(sim, leg, s)),
      );
    }
  }

  /**
   * Ejects the leg and resyncs it fully, which copies any corruption from the source legs. The
   * checkers are paused meanwhile, because the legs differ on purpose. Afterward, updates
   * `corrupted` and `resyncedLeg`.
   */
  private resyncLeg(index: number): void {
    const { sim } = this;
    const { mirror } = sim.daemon;
    const leg = at(mirror.legs, index);
    const { device } = leg;
    if (device === null) throw new SimFailure('scrub', 'the leg has no device');
    sim.areCheckersPaused = true;
    ejectLegManually(mirror, leg);
    sim.runUntilIdle();
    reAddLeg(mirror, leg, device, false, () => undefined);
    for (let events = 0; leg.reportedState !== 'in-sync'; events += 1) {
      if (events > MAX_EVENTS) throw new SimFailure('liveness', 'the resync never completes');
      sim.advance();
    }
    sim.runUntilIdle();
    sim.areCheckersPaused = false;
    this.resyncedLeg = index;
    for (const sector of this.corrupted.keys()) {
      this.corrupted.set(
        sector,
        sim.disks.map((_, i) => readVisible(sim, i, sector)),
      );
    }
  }

  private corruptBlock(leg: number, sector: number): void {
    const { medium } = at(this.sim.disks, leg);
    const first = sector / medium.blockSectors;
    const blocks = this.blockSectors / medium.blockSectors;
    for (let block = first; block < first + blocks; block += 1) {
      medium.corruptBlock(
        block,
        new Array<SectorValue>(medium.blockSectors).fill(FIRST_CORRUPT_TAG + this.corruptionCount),
      );
    }
  }

  /**
   * Makes a random block unreadable on one leg, unless that block is already corrupt or unreadable
   * somewhere.
   */
  private makeUnreadable(): void {
    const { prng, options, sim } = this;
    const sector = prng.below(options.sectors / this.blockSectors) * this.blockSectors;
    if (this.corrupted.has(sector) || this.unreadable.some((item) => item.sector === sector))
      return;
    const leg = prng.below(options.legs);
    const first = sector;
    at(sim.disks, leg).faults.addBadBlocks(first, first + this.blockSectors - 1);
    this.unreadable.push({ leg, sector });
  }

  /** Runs the scrub to its end while clients write anywhere and read undamaged sectors. */
  private writeDuringScrub(): void {
    const { sim, options } = this;
    const { mirror } = sim.daemon;
    let remaining = WRITES_DURING;
    for (
      let events = 0;
      sim.clock.pendingEvents > 0 || mirror.scrub.isRunning || remaining > 0;
      events += 1
    ) {
      if (events > MAX_EVENTS) throw new SimFailure('liveness', 'the scrub does not end');
      if (remaining > 0 && sim.inFlightOps.size < options.queueDepth && this.prng.ratio(1, 4)) {
        remaining -= 1;
        this.maybeSubmitRequest();
      }
      sim.advance();
    }
    if (sim.inFlightOps.size > 0) throw new SimFailure('liveness', 'a request never completes');
  }

  /**
   * Draws a request, and submits it only if it is a WRITE, a WRITE_ZEROES that all legs support, or
   * a read of undamaged sectors. Adds written sectors to `rewritten`.
   */
  private maybeSubmitRequest(): void {
    const spec = this.workload.next();
    // Submit WRITE_ZEROES only if every leg supports it. An unsupported WRITE_ZEROES writes
    // nothing, so it would leave the corruption in place.
    const mayZero = !this.options.noZeroes.includes(true);
    const isWrite = spec.op === REQ_OP.WRITE || (mayZero && spec.op === REQ_OP.WRITE_ZEROES);
    const isHarmless = spec.op === REQ_OP.READ && !this.overlapsDamage(spec.sector, spec.sectors);
    if (!isWrite && !isHarmless) return;
    if (isWrite) {
      for (let i = 0; i < spec.sectors; i += 1) this.rewritten.add(spec.sector + i);
    }
    this.sim.submit(spec);
  }

  /** Returns whether any of the sectors was corrupted or made unreadable. */
  private overlapsDamage(sector: number, sectors: number): boolean {
    for (let s = sector; s < sector + sectors; s += 1) {
      // Count unreadable sectors as damage too, so that clients do not read them. Such a read
      // triggers a resync of the whole region, which this scenario does not model.
      if (this.corrupted.has(s) || this.isUnreadable(s)) return true;
    }
    return false;
  }

  private isUnreadable(sector: number): boolean {
    const block = this.blockSectors;
    return this.unreadable.some((item) => item.sector <= sector && sector < item.sector + block);
  }

  /**
   * Checks that the scrub reported only injected damage, and that it missed no mismatch, except in
   * sectors that a client has overwritten.
   */
  private checkReport({ mismatches, unreadable }: MirrorScrubStatus): void {
    for (const range of unreadable) {
      const wasInjected = this.unreadable.some(
        (injected) => injected.leg === range.leg && injected.sector === range.sector,
      );
      if (wasInjected && range.sectors === this.blockSectors) continue;
      throw new SimFailure('scrub', `wrongly reported as unreadable: ${JSON.stringify(range)}`);
    }
    const reported = new Set<number>();
    for (const { sector, sectors, groups } of mismatches) {
      for (let s = sector; s < sector + sectors; s += 1) {
        reported.add(s);
        this.checkGroups(s, groups);
      }
    }
    for (const sector of this.corrupted.keys()) {
      const isEqual = new Set(this.getBlockContents(sector)).size === 1;
      if (isEqual || reported.has(sector) || this.rewritten.has(sector)) continue;
      throw new SimFailure('scrub', `the damage in sector ${sector} is not reported`);
    }
  }

  /** Checks that the reported groups partition the legs exactly by their content. */
  private checkGroups(sector: number, groups: readonly (readonly number[])[]): void {
    const visible = this.corrupted.get(sector);
    if (visible === undefined) throw new SimFailure('scrub', `sector ${sector} was never damaged`);
    const blocks = this.getBlockContents(sector);
    const values = groups.map((legs) => new Set(legs.map((leg) => at(blocks, leg))));
    const isCorrect =
      values.every((item) => item.size === 1) &&
      new Set(values.map((item) => [...item][0])).size === groups.length;
    const legs = groups.flat().length;
    if (isCorrect && legs === this.options.legs) return;
    const sides = JSON.stringify(groups);
    throw new SimFailure('scrub', `sector ${sector} shows ${visible.join(' ')}, reported ${sides}`);
  }

  /**
   * Returns each leg's pre-scrub content of the block that contains `sector`, because a scrub
   * compares whole blocks.
   */
  private getBlockContents(sector: number): readonly string[] {
    const first = sector - (sector % this.blockSectors);
    const rows = Array.from({ length: this.blockSectors }, (_, i) => this.corrupted.get(first + i));
    return this.sim.disks.map((_, leg) => rows.map((visible) => visible?.[leg]).join());
  }

  /**
   * Checks every sector of every leg after the scrub, and that the scrub has made the unreadable
   * blocks readable again.
   */
  private checkLegs(repair: ScrubRepair): void {
    const { sim } = this;
    for (let sector = 0; sector < this.options.sectors; sector += 1) {
      const current = sim.disks.map((_, leg) => readVisible(sim, leg, sector));
      const corruptValues = this.corrupted.get(sector);
      if (corruptValues === undefined || this.rewritten.has(sector))
        this.checkIntactSector(sector, current);
      else this.checkRepairedSector(sector, corruptValues, current, repair);
    }
    this.checkUnreadableRepaired();
  }

  /**
   * Checks that the resynced leg has regained its vote if and only if the scrub reports no
   * mismatched bytes, and that all other legs have a vote. Also checks that the legs are identical
   * if the scrub reports no mismatched bytes.
   */
  private checkVotes({ mismatchedBytes }: MirrorScrubStatus): void {
    const { sim } = this;
    const isEqual = [...this.corrupted.keys()].every(
      (sector) => new Set(sim.disks.map((_, leg) => readVisible(sim, leg, sector))).size === 1,
    );
    if (mismatchedBytes === 0 && !isEqual)
      throw new SimFailure('scrub', 'the legs differ, but no mismatch is reported');
    for (const { slot, hasVote } of sim.daemon.mirror.legs) {
      if (hasVote === (mismatchedBytes === 0 || slot !== this.resyncedLeg)) continue;
      throw new SimFailure('scrub', `leg ${slot} has ${hasVote ? 'a' : 'no'} vote`);
    }
  }

  private checkUnreadableRepaired(): void {
    const { sim } = this;
    for (const { leg, sector } of this.unreadable) {
      const { faults } = at(sim.disks, leg);
      if (!faults.isUnreadable(sector, this.blockSectors)) continue;
      throw new SimFailure('scrub', `sector ${sector} of leg ${leg} is still unreadable`);
    }
  }

  /**
   * Checks that all legs hold client data in a sector that was never corrupted or has been
   * rewritten.
   */
  private checkIntactSector(sector: number, current: readonly SectorValue[]): void {
    for (const [leg, value] of current.entries()) {
      if (value < FIRST_CORRUPT_TAG && this.sim.model.allows(sector, value)) continue;
      const allowed = this.sim.model.describe(sector);
      throw new SimFailure(
        'scrub',
        `leg ${leg} holds ${value} in sector ${sector}, expected ${allowed}`,
      );
    }
  }

  /**
   * Checks that all legs hold the value of the leg that `chooseExpectedSource` selects, or are
   * unchanged if it selects none.
   */
  private checkRepairedSector(
    sector: number,
    before: readonly SectorValue[],
    current: readonly SectorValue[],
    repair: ScrubRepair,
  ): void {
    const sourceLeg = chooseExpectedSource(this.getBlockContents(sector), repair, this.resyncedLeg);
    for (const [leg, value] of current.entries()) {
      if (value === at(before, sourceLeg ?? leg)) continue;
      const description = `shows ${value} in sector ${sector} after ${before.join(' ')}`;
      throw new SimFailure('scrub', `leg ${leg} ${description}, repair ${JSON.stringify(repair)}`);
    }
  }
}

/**
 * Returns the leg whose content a repair must copy, or null if nothing may change. This is the leg
 * that the operator named or, in a majority repair, a leg whose content is shared by more than half
 * of the voting legs, and by at least two of them. `visible` holds each leg's content of the block.
 */
function chooseExpectedSource(
  visible: readonly string[],
  repair: ScrubRepair,
  resyncedLeg: number,
): number | null {
  if (typeof repair !== 'string') return repair.fromLeg;
  if (repair !== 'majority') return null;
  const voters = visible.filter((_, leg) => leg !== resyncedLeg);
  const majority = visible.findIndex((value) => {
    const votes = voters.filter((other) => other === value).length;
    return votes > 1 && votes * 2 > voters.length;
  });
  return majority < 0 ? null : majority;
}
