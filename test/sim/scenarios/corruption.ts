/*
 * A simulator scenario for silent corruption on a mirror with checksums.
 *
 * Each round writes random data, corrupts one leg, and checks that verified reads return correct
 * data, that a scrub blames the corrupt leg, and that a repair restores all legs. Simulated sectors
 * hold a numeric tag, and the reference model (`sim.model`) knows which tags each sector may hold.
 *
 * The simulation's checkers, which verify the mirror's invariants, are paused while a leg is
 * corrupt. A scrub in mode `none` only reports mismatches, and one in mode `majority` also repairs
 * them.
 */

import type { MirrorScrubStatus } from '../../../core/base/status.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../support/util/prng.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { locateChecksums } from '../../../core/mirror/format/layout.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { at } from '../util/at.ts';
import { readVisible } from '../checkers/checker.ts';
import type { SectorValue } from '../model/content.ts';
import { SimFailure } from '../harness/failure.ts';
import type { ClientOp } from '../model/client-op.ts';
import { genOptions, withChecksums, type SimOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import { Workload } from '../harness/workload.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

/** Tags from this value on mark corrupt data. No client write uses them. */
const FIRST_CORRUPT_TAG = 900_000_000;
const WRITES = 30;
const ROUNDS = 3;
/** A scrub that takes more simulated I/O completions and timers than this is reported as hung. */
const MAX_EVENTS = 200_000;
/** Enough time for all dirty bits to be cleared and all repairs to finish. */
const BITMAP_CLEAN_MS = 60_000;

/** Runs the scenario for one seed. The corruption can affect a leg's data, checksums and bitmap. */
export function runCorruption(seed: number, trace: Trace = null): SimResult {
  return runScenario(genScenarioOptions(seed), trace, (sim) => {
    new CorruptionScenario(sim).run();
  });
}

/**
 * Returns options for a mirror with on-leg metadata, checksums and verified reads, in which all
 * legs start in sync and no I/O errors are injected.
 */
function genScenarioOptions(seed: number): SimOptions {
  const base = withChecksums(genOptions(seed), new Prng(seed + 2 ** 46));
  return {
    ...base,
    sectors: Math.max(32, base.sectors),
    atlas: 'calm',
    initialInSyncLegs: base.latencyUs.map((_, i) => i),
    legTimeoutMs: 0,
    cleanAfterMs: 10,
    verifiesReads: true,
  };
}

class CorruptionScenario {
  private readonly sim: Simulation;
  private readonly options: SimOptions;
  private readonly prng: Prng;
  private readonly workload: Workload;
  /** The number of complete 4 KiB checksum blocks in the mirror. */
  private readonly blocks: number;
  private corruptionCount = 0;

  constructor(sim: Simulation) {
    this.sim = sim;
    this.options = sim.options;
    this.prng = new Prng(sim.options.seed + 2 ** 47);
    this.workload = new Workload(sim.options, new Prng(sim.options.seed + 2 ** 48));
    this.blocks = Math.floor(sim.options.sectors / CHECKSUM_BLOCK_SECTORS);
  }

  run(): void {
    const { sim, prng } = this;
    sim.start();
    for (let round = 0; round < ROUNDS; round += 1) {
      this.writeRandomly();
      // Scrub before injecting corruption, so that partially written blocks get a checksum too. The
      // scrub creates the missing checksums because all legs agree on the content.
      if (this.scrub('none').mismatches.length > 0)
        fail('the scrub found a mismatch before any corruption');
      sim.advanceTime(BITMAP_CLEAN_MS);
      sim.runUntilIdle();
      sim.areCheckersPaused = true;
      const leg = prng.below(this.options.legs);
      const corruptBlocks = this.corruptLeg(leg);
      if (prng.ratio(1, 3)) this.restart(leg);
      if (prng.ratio(1, 2)) this.readAndVerify();
      else this.checkReport(this.scrub('none'), corruptBlocks, leg);
      this.scrub('checksums');
      this.checkLegs();
      if (prng.ratio(1, 3)) this.corruptAllLegs();
      // Scrub again to check that no mismatch remains. This scrub also repairs corrupt checksums
      // where the legs have equal data.
      if (this.scrub('none').mismatches.length > 0) fail('a mismatch remains after the repair');
      sim.advanceTime(BITMAP_CLEAN_MS);
      sim.runUntilIdle();
      sim.areCheckersPaused = false;
      sim.runUntilIdle();
    }
  }

  /**
   * Draws `WRITES` random requests, submits only the writes and flushes among them, and waits for
   * their completion.
   */
  private writeRandomly(): void {
    const { sim } = this;
    for (let remaining = WRITES; remaining > 0;) {
      if (sim.inFlightOps.size >= this.options.queueDepth || this.prng.ratio(1, 3)) {
        sim.advance();
        continue;
      }
      remaining -= 1;
      const spec = this.workload.next();
      if (spec.op === REQ_OP.WRITE || spec.op === REQ_OP.FLUSH) sim.submit(spec);
    }
    sim.runUntilIdle();
  }

  /**
   * Corrupts one to four data blocks of the leg, and sometimes its checksums. Returns the indexes
   * of the 4 KiB blocks whose data was corrupted.
   */
  private corruptLeg(leg: number): ReadonlySet<number> {
    const { prng } = this;
    const corruptBlocks = new Set<number>();
    for (let i = prng.between(1, 4); i > 0; i -= 1) {
      const block = prng.below(this.blocks);
      corruptBlocks.add(block);
      this.corruptSector(leg, block * CHECKSUM_BLOCK_SECTORS + prng.below(CHECKSUM_BLOCK_SECTORS));
    }
    if (prng.ratio(1, 2)) this.corruptChecksums(leg);
    return corruptBlocks;
  }

  /** Fills the leg's whole logical block that contains `sector` with a new corrupt tag. */
  private corruptSector(leg: number, sector: number): void {
    this.corruptionCount += 1;
    this.fillWithCorruptTag(leg, sector);
  }

  private fillWithCorruptTag(leg: number, sector: number): void {
    const { medium } = at(this.sim.disks, leg);
    const block = Math.floor(sector / medium.blockSectors);
    medium.corruptBlock(
      block,
      new Array<SectorValue>(medium.blockSectors).fill(FIRST_CORRUPT_TAG + this.corruptionCount),
    );
  }

  /** Flips one random bit in each sector of the first block of the leg's checksum area. */
  private corruptChecksums(leg: number): void {
    const { disks } = this.sim;
    const { medium, raw } = at(disks, leg);
    const { sectors: dataSectors, regionSectors } = this.options;
    const area = locateChecksums(medium.visible.length, { dataSectors, regionSectors });
    if (area === null) fail('the leg has no checksum area');
    const first = Math.floor(area.firstSector / medium.blockSectors);
    const values = Array.from({ length: medium.blockSectors }, (_, i) =>
      raw.flipRandomBit(at(medium.visible, first * medium.blockSectors + i), this.prng),
    );
    medium.corruptBlock(first, values);
  }

  /**
   * Crashes and restarts the daemon to check that checksums persist. Sometimes also corrupts the
   * leg's bitmap.
   */
  private restart(leg: number): void {
    const { sim, prng } = this;
    sim.crash(prng.ratio(1, 2));
    sim.fence();
    if (prng.ratio(1, 2)) sim.native.corruptBitmap(leg, prng);
    sim.restart(this.options.latencyUs.map(() => true));
    sim.runUntilIdle();
  }

  /**
   * Reads the whole mirror in requests of random size, and checks that each returns correct data.
   * Then allows time for the mirror to repair the corruption that the reads have found.
   */
  private readAndVerify(): void {
    const { sim, options, prng } = this;
    const blockSectors = Math.max(...options.blockSizes) / 512;
    sim.onOpDone = (op): void => checkRead(op);
    for (let sector = 0; sector < options.sectors;) {
      const maxBlocks = Math.floor(
        Math.min(options.sectors - sector, options.maxOpSectors) / blockSectors,
      );
      const sectors = blockSectors * prng.between(1, Math.max(1, maxBlocks));
      sim.submit({ op: REQ_OP.READ, flags: 0, sector, sectors });
      if (prng.ratio(1, 4)) sim.runUntilIdle();
      sector += sectors;
    }
    sim.runUntilIdle();
    sim.onOpDone = null;
    // Allow time for the resync that repairs the corruption that the reads found.
    sim.advanceTime(BITMAP_CLEAN_MS);
    sim.runUntilIdle();
  }

  /**
   * Corrupts one block on all legs, sometimes identically. Checks that a repairing scrub reports the
   * block, and that reading it fails until a client rewrites it.
   */
  private corruptAllLegs(): void {
    const { sim, options } = this;
    const sector = this.prng.below(this.blocks) * CHECKSUM_BLOCK_SECTORS;
    const isIdentical = this.prng.ratio(1, 2);
    const range = { sector, sectors: CHECKSUM_BLOCK_SECTORS };
    for (const [leg] of sim.disks.entries()) {
      if (!isIdentical) this.corruptionCount += 1;
      for (let i = 0; i < range.sectors; i += 1) this.fillWithCorruptTag(leg, sector + i);
    }
    const found = this.scrub('majority').mismatches.map((mismatch) =>
      mismatch.noCorrectCopy === true && !mismatch.repaired ? mismatch.sector : -1,
    );
    if (found.length !== 1 || found[0] !== sector)
      fail(`block at ${sector} is corrupt on all legs, but the scrub reported [${found.join()}]`);
    let errno: number = ERRNO.OK;
    sim.onOpDone = (op): void => {
      errno = op.error;
    };
    sim.submit({ op: REQ_OP.READ, flags: 0, ...range });
    sim.runUntilIdle();
    if (errno === ERRNO.OK)
      fail(`block at ${sector} is corrupt on all legs, but the read succeeded`);
    sim.submit({ op: REQ_OP.WRITE, flags: 0, ...range });
    sim.runUntilIdle();
    sim.onOpDone = (op): void => checkRead(op);
    sim.submit({ op: REQ_OP.READ, flags: 0, ...range });
    sim.runUntilIdle();
    sim.onOpDone = null;
    this.checkLegs(options.sectors);
  }

  /** Runs a complete scrub and returns its status. */
  private scrub(repair: ScrubRepair): MirrorScrubStatus {
    const { sim } = this;
    const { scrub } = sim.daemon.mirror;
    const refusal = scrub.start(repair, true);
    if (refusal !== null) fail(`refused: ${refusal}`);
    for (let events = 0; sim.clock.pendingEvents > 0 || scrub.isRunning; events += 1) {
      if (events > MAX_EVENTS) fail('the scrub does not end');
      sim.advance();
    }
    const status = scrub.status();
    if (status?.state !== 'done') fail(`the scrub ends as ${status?.state ?? 'nothing'}`);
    return status;
  }

  /**
   * Checks that the scrub reported exactly the corrupt blocks, and that each mismatch splits the
   * legs into two groups by content and names a leg other than the corrupt `leg` as correct.
   */
  private checkReport(
    { mismatches }: MirrorScrubStatus,
    corruptBlocks: ReadonlySet<number>,
    leg: number,
  ): void {
    const reported = new Set<number>();
    for (const { sector, sectors, right, groups } of mismatches) {
      const blamesCorruptLeg = right !== undefined && right !== leg;
      if (!blamesCorruptLeg)
        fail(
          `sector ${sector}: the scrub trusts leg ${right ?? 'none'}, but leg ${leg} is corrupt`,
        );
      if (groups.length !== 2) fail(`sector ${sector}: ${JSON.stringify(groups)}`);
      for (let s = sector; s < sector + sectors; s += 1)
        reported.add(Math.floor(s / CHECKSUM_BLOCK_SECTORS));
    }
    for (const block of corruptBlocks)
      if (!reported.has(block)) fail(`the corruption in block ${block} was not reported`);
    for (const block of reported)
      if (!corruptBlocks.has(block)) fail(`intact block ${block} was reported`);
  }

  /** Checks that every leg holds uncorrupted data that the model allows. */
  private checkLegs(sectors = this.options.sectors): void {
    const { sim } = this;
    for (let sector = 0; sector < sectors; sector += 1) {
      for (const [leg] of sim.disks.entries()) {
        const value = readVisible(sim, leg, sector);
        if (value < FIRST_CORRUPT_TAG && sim.model.allows(sector, value)) continue;
        fail(
          `leg ${leg} holds ${value} in sector ${sector}, expected ${sim.model.describe(sector)}`,
        );
      }
    }
  }
}

/**
 * Fails the run if the request is a read that failed or returned data that the model does not
 * allow.
 */
function checkRead(op: ClientOp): void {
  if (op.op !== REQ_OP.READ) return;
  if (op.error !== ERRNO.OK) fail(`${String(op)} failed with errno ${op.error}`);
  const badIndex = op.verdicts.findIndex((verdict) => verdict !== 'allowed');
  if (badIndex >= 0) fail(`${String(op)} returned wrong data for sector ${op.sector + badIndex}`);
}

function fail(message: string): never {
  throw new SimFailure('S2', message);
}
