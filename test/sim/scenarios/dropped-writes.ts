/*
 * Simulator scenarios for invariants S5 to S7, in which a disk acknowledges writes without storing them.
 *
 * In `runDroppedWrites`, one leg drops the data of a client write, its checksum, or both. The seed
 * selects the block's history, the state of the checksum cache, and what touches the block first.
 * In `runFaultyCrossCheck`, the leg drops both, and a second fault strikes when a read finds the dispute.
 * In `runUnlistedConflict`, the superblocks cannot list that dispute, and then the legs with the new data leave.
 * In `runForeignData`, a used disk joins the mirror, and the rebuild leaves one block unwritten.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import {
  locateChecksums,
  locateSuperblocks,
  type SectorRange,
} from '../../../core/mirror/format/layout.ts';
import { addLeg, failLeg } from '../../../core/mirror/legs/membership.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import { Prng } from '../../support/util/prng.ts';
import { readVisible } from '../checkers/checker.ts';
import {
  checkConflictReported,
  checkLatestData,
  checkNoForeignData,
  checkRepaired,
} from '../checkers/s5-s7-dropped-writes.ts';
import { SimFailure } from '../harness/failure.ts';
import { genLegChangeOptions, withChecksums, type SimOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Simulation, Trace } from '../harness/simulation.ts';
import { at } from '../util/at.ts';

/** No client write uses this tag. */
const CORRUPT_TAG = 900_000_000;
const BLOCKS = 8;
/** Enough time for a resync or a scrub, and for all dirty bits to be cleared. */
const SETTLE_MS = 20_000;

export function runDroppedWrites(seed: number, trace: Trace = null): SimResult {
  return runScenario(genScenarioOptions(seed), trace, (sim) => new Scenario(sim).dropClientWrite());
}

export function runFaultyCrossCheck(seed: number, trace: Trace = null): SimResult {
  return runScenario(genScenarioOptions(seed), trace, (sim) => new Scenario(sim).failCrossCheck());
}

export function runUnlistedConflict(seed: number, trace: Trace = null): SimResult {
  return runScenario(genScenarioOptions(seed), trace, (sim) => new Scenario(sim).loseNewData());
}

export function runForeignData(seed: number, trace: Trace = null): SimResult {
  return runScenario(genScenarioOptions(seed), trace, (sim) => new Scenario(sim).addUsedDisk());
}

function genScenarioOptions(seed: number): SimOptions {
  const base = withChecksums(genLegChangeOptions(seed), new Prng(seed + 2 ** 46));
  return {
    ...base,
    sectors: BLOCKS * CHECKSUM_BLOCK_SECTORS,
    regionSectors: 2 * CHECKSUM_BLOCK_SECTORS,
    atlas: 'calm',
    initialInSyncLegs: Array.from({ length: base.legs }, (_, i) => i),
    // All legs are near each other.
    latencyUs: base.latencyUs.map(() => 100),
    blockSizes: base.blockSizes.map(() => 512),
    zeroed: true,
    zeroReporting: seed % 2 === 0 ? 'at once' : 'never',
    legTimeoutMs: 0,
    cleanAfterMs: 1000,
    verifiesReads: true,
  };
}

class Scenario {
  private readonly sim: Simulation;
  private readonly prng: Prng;
  private readonly block: number;
  private readonly range: SectorRange;
  private readonly events = new Set<string>();
  /** The index of the first spare disk, and its slot once it is a leg. */
  private readonly spare: number;
  private mayFail = false;

  constructor(sim: Simulation) {
    this.sim = sim;
    this.prng = new Prng(sim.options.seed + 2 ** 47);
    this.block = this.prng.below(BLOCKS);
    this.range = {
      firstSector: this.block * CHECKSUM_BLOCK_SECTORS,
      sectors: CHECKSUM_BLOCK_SECTORS,
    };
    this.spare = sim.options.legs;
    sim.start();
    sim.areCheckersPaused = true;
    sim.onEvent = ({ kind }): void => void this.events.add(kind);
    sim.onOpDone = (op): void =>
      checkLatestData(
        op,
        this.mayFail && op.op === REQ_OP.READ && op.sector === this.range.firstSector,
      );
  }

  dropClientWrite(): void {
    const { sim, prng, block } = this;
    const liar = prng.below(sim.options.legs);
    const isFirstWrite = prng.ratio(1, 4);
    const dropped = prng.pick(['data', 'checksum', 'both', 'both', 'both']);
    this.fill(!isFirstWrite);
    if (prng.ratio(1, 2)) this.readAll();
    const { faults } = at(sim.disks, liar);
    if (dropped !== 'checksum') faults.dropWrites(this.range);
    if (dropped !== 'data') faults.dropWrites(this.getChecksumArea(liar));
    this.submit(REQ_OP.WRITE, block, prng.pick([1, CHECKSUM_BLOCK_SECTORS]));
    this.settle();
    const keepsDropping = prng.ratio(1, 4);
    if (!keepsDropping) faults.clear();
    // The writeback for a neighbor reads and rewrites the outdated checksum.
    if (!keepsDropping && prng.ratio(1, 2)) this.submit(REQ_OP.WRITE, block ^ 1);
    this.settle();
    const isRestarted = prng.ratio(1, 2);
    if (isRestarted) this.restart();

    this.mayFail = dropped === 'both' && !isFirstWrite && sim.options.legs === 2;
    if (keepsDropping && this.mayFail) this.readAll();
    faults.clear();
    this.touchBlock();
    if (this.mayFail && !isRestarted) {
      // The cache may have kept the new checksum, which shows the correct leg. Unless a scrub still finds
      // a conflict, the block must therefore have been repaired.
      this.scrub('majority');
      this.mayFail = this.events.has('legs-conflict');
    }
    if (this.mayFail) this.resolveConflict(liar);
    this.readAll();
    this.scrub('majority');
    checkRepaired(sim);
    this.restart();
    this.readAll();
  }

  private touchBlock(): void {
    const { sim, prng } = this;
    const action = prng.pick(['read', 'partial write', 'none', 'majority', 'rebuild'] as const);
    if (action === 'read') this.readAll();
    else if (action === 'partial write')
      sim.submit({ op: REQ_OP.WRITE, flags: 0, sector: this.range.firstSector + 3, sectors: 1 });
    else if (action === 'rebuild') this.addSpare();
    else this.scrub(action);
    this.settle();
    if (action !== 'rebuild' || this.mayFail) return;
    if (
      !sim.model.allows(
        this.range.firstSector,
        readVisible(sim, this.spare, this.range.firstSector),
      )
    )
      throw new SimFailure('S5', 'the rebuild has copied outdated data');
  }

  private resolveConflict(liar: number): void {
    const { sim, prng } = this;
    const honest = 1 - liar;
    checkConflictReported(sim, this.events);
    this.readAll();
    if (prng.ratio(1, 2)) this.restart();
    this.scrub('majority');
    checkConflictReported(sim, this.events);
    const remedy = prng.pick(['choose', 'overwrite', 'overwrite while degraded']);
    if (remedy === 'overwrite while degraded') {
      this.restart(honest);
      this.readAll();
    }
    if (remedy === 'choose') this.scrub({ fromLeg: honest });
    else this.submit(REQ_OP.WRITE, this.block);
    this.settle();
    this.mayFail = false;
  }

  /** Makes one leg drop a write together with its checksum, empties the caches, and returns that leg. */
  private createDispute(): number {
    const liar = this.prng.below(this.sim.options.legs);
    const { faults } = at(this.sim.disks, liar);
    this.fill(true);
    faults.dropWrites(this.range);
    faults.dropWrites(this.getChecksumArea(liar));
    this.submit(REQ_OP.WRITE, this.block);
    this.settle();
    faults.clear();
    this.restart();
    return liar;
  }

  private failSuperblockWrites(): void {
    for (const { faults, sectors } of this.sim.disks.slice(0, this.sim.options.legs)) {
      const first = locateSuperblocks(sectors).b;
      faults.add({ kind: 'write', first, last: sectors, errno: ERRNO.EIO, remaining: Infinity });
    }
  }

  /** Once a read has found a conflict, the old data must not be served, even from the only remaining leg. */
  loseNewData(): void {
    const { sim, prng } = this;
    const liar = this.createDispute();
    this.failSuperblockWrites();
    this.mayFail = true;
    this.submit(REQ_OP.READ, this.block);
    this.settle();
    // With a third leg, two copies confirm each other, and there is no conflict.
    if (sim.options.legs > 2) return;
    checkConflictReported(sim, this.events);
    const crashes = prng.ratio(1, 2);
    if (crashes) sim.crash(false);
    for (const { faults } of sim.disks) faults.clear();
    if (crashes) sim.restart(sim.disks.map((_, disk) => disk === liar));
    for (const leg of sim.daemon.mirror.legs)
      if (leg.slot !== liar && leg.isActive) failLeg(sim.daemon.mirror, leg, () => undefined);
    this.readAll();
    this.scrub('majority');
    this.readAll();
  }

  /** Reads may fail here, but must never return the old data, although that matches its own checksum. */
  failCrossCheck(): void {
    const { sim, prng, range } = this;
    const legDisks = sim.disks.slice(0, sim.options.legs);
    const liar = this.createDispute();
    const fault = prng.pick(['new data is unreadable', 'superblocks are unwritable']);
    if (fault === 'superblocks are unwritable') this.failSuperblockWrites();
    else
      for (const { faults } of legDisks.toSpliced(liar, 1))
        faults.addBadBlocks(range.firstSector, range.firstSector);
    this.mayFail = true;
    for (let i = 0; i < legDisks.length; i += 1) this.submit(REQ_OP.READ, this.block);
    this.settle();
    sim.crash(false);
    for (const { faults } of legDisks) {
      faults.clear();
      faults.clearBadBlocks();
    }
    sim.restart(sim.present);
    this.readAll();
  }

  addUsedDisk(): void {
    const { sim, prng, spare, range } = this;
    const oldDisks = sim.options.initialInSyncLegs;
    const foreign = readVisible(sim, spare, 0);
    const state = prng.pick(['unwritten', 'intact', 'bad', 'bad']);
    const isDropped = state !== 'bad' || prng.ratio(1, 2);
    this.fill(state !== 'unwritten');
    this.mayFail = state === 'bad';
    for (const disk of this.mayFail ? oldDisks : [])
      at(sim.disks, disk).faults.addBadBlocks(range.firstSector, range.firstSector);
    if (isDropped) at(sim.disks, spare).faults.dropWrites(range);
    this.addSpare();
    if (prng.ratio(1, 2)) this.restart();
    this.settle();
    at(sim.disks, spare).faults.clear();
    if (!isDropped) checkNoForeignData(sim, [spare], foreign);

    if (prng.ratio(1, 2)) this.readAll();
    for (const disk of this.mayFail ? oldDisks : []) {
      // The sector becomes readable again, but its content is gone.
      const { faults, medium } = at(sim.disks, disk);
      faults.clearBadBlocks();
      medium.corruptBlock(range.firstSector, [CORRUPT_TAG]);
    }
    this.scrub({ fromLeg: spare, acceptsBadBlocks: true });
    checkNoForeignData(sim, oldDisks, foreign);
    this.readAll();
    if (this.mayFail) this.submit(REQ_OP.WRITE, this.block);
    this.settle();
    this.scrub('majority');
    checkRepaired(sim);
  }

  /** Writes random blocks, so that the block's region may or may not have been written. */
  private fill(includesBlock: boolean): void {
    for (let block = 0; block < BLOCKS; block += 1)
      if (block === this.block ? includesBlock : this.prng.ratio(1, 2))
        this.submit(REQ_OP.WRITE, block);
    this.settle();
  }

  /** Reads every block several times at once, so that the read policy spreads the reads over the legs. */
  private readAll(): void {
    for (let block = 0; block < BLOCKS; block += 1) {
      for (let i = this.prng.between(1, 5); i > 0; i -= 1) this.submit(REQ_OP.READ, block);
      this.sim.runUntilIdle();
    }
    this.settle();
  }

  /** Returns once the spare is a leg, usually before its rebuild has finished. */
  private addSpare(): void {
    const { sim } = this;
    const device = at(sim.disks, this.spare);
    device.open(sim.daemon.loop, false);
    sim.attached.add(device.name);
    const leg = {
      name: device.name,
      uuid: sim.native.genUuid(),
      writeMostly: false,
      replaces: null,
      device,
    };
    const results: number[] = [];
    addLeg(sim.daemon.mirror, leg, (errno) => void results.push(errno));
    while (results.length === 0 && sim.advance());
    if (results[0] !== ERRNO.OK) throw new Error('simulator: the spare was not added');
  }

  private scrub(repair: ScrubRepair): void {
    const refusal = this.sim.daemon.mirror.scrub.start(repair, true);
    if (refusal !== null) throw new SimFailure('S6', `the scrub was refused: ${refusal}`);
    this.settle();
  }

  private restart(absentDisk = -1): void {
    const { sim } = this;
    sim.stopCleanly();
    sim.restart(sim.disks.map((_, disk) => disk !== absentDisk));
    this.settle();
  }

  private getChecksumArea(disk: number): SectorRange {
    const { sectors: dataSectors, regionSectors } = this.sim.options;
    const area = locateChecksums(at(this.sim.disks, disk).sectors, { dataSectors, regionSectors });
    if (area === null) throw new Error('simulator: the leg has no checksum area');
    return area;
  }

  private submit(op: ReqOp, block: number, sectors = CHECKSUM_BLOCK_SECTORS): void {
    this.sim.submit({ op, flags: 0, sector: block * CHECKSUM_BLOCK_SECTORS, sectors });
  }

  private settle(): void {
    this.sim.runUntilIdle();
    this.sim.advanceTime(SETTLE_MS);
    this.sim.runUntilIdle();
  }
}
