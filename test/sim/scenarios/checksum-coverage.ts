/*
 * A simulator scenario for invariant S3: a block that no client has written recently
 * has a valid checksum on every in-sync leg, whatever has happened to its neighbors or the mirror.
 *
 * The mirror has the default timing and no I/O errors. Each step writes random data, including
 * partial blocks and discards, waits until the checksums are stored but the regions are still
 * dirty, and then causes one of the situations that could lose a checksum or certify corruption.
 * The simulation's other checkers are paused while a leg is corrupt.
 */

import { Prng } from '../../support/util/prng.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { CHECKSUM, CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { locateChecksums } from '../../../core/mirror/format/layout.ts';
import { addLeg, validateLegDevice } from '../../../core/mirror/legs/membership.ts';
import { fail, getInSyncLegs, readVisible } from '../checkers/checker.ts';
import {
  checkChecksumCoverage,
  checksumCoverageChecker,
  getChecksumDeadlineMs,
  readStoredChecksums,
} from '../checkers/s3-checksum-coverage.ts';
import { SimFailure } from '../harness/failure.ts';
import { genLegChangeOptions, withChecksums, type SimOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Simulation, Trace } from '../harness/simulation.ts';
import { Workload } from '../harness/workload.ts';
import type { SectorValue } from '../model/content.ts';
import { at } from '../util/at.ts';
import { getDiskIndex } from '../util/disk-index.ts';

/** No client write uses this tag. */
const CORRUPT_TAG = 900_000_000;
const WRITES_PER_STEP = 8;
/** Longer than the delay of the checksum writeback, and shorter than that of the bitmap cleaner. */
const WRITEBACK_MS = 2000;
const STALL_MS = 10_000;
/** The interval of a client that keeps writing. */
const BUSY_INTERVAL_MS = 400;

/** Runs the scenario for one seed. */
export function runChecksumCoverage(seed: number, trace: Trace = null): SimResult {
  return runScenario(genScenarioOptions(seed), trace, (sim) => new CoverageScenario(sim).run());
}

function genScenarioOptions(seed: number): SimOptions {
  const base = withChecksums(genLegChangeOptions(seed), new Prng(seed + 2 ** 46));
  return {
    ...base,
    sectors: Math.max(32, base.sectors),
    atlas: 'calm',
    initialInSyncLegs: Array.from({ length: base.legs }, (_, i) => i),
    weights: { read: 0, write: 6, zeroes: 1, discard: 1, flush: 0 },
    legTimeoutMs: 0,
    cleanAfterMs: 5000,
  };
}

class CoverageScenario {
  private readonly sim: Simulation;
  private readonly prng: Prng;
  private readonly workload: Workload;
  /** The size of the smallest possible write. */
  private readonly minSectors: number;

  constructor(sim: Simulation) {
    this.sim = sim;
    this.prng = new Prng(sim.options.seed + 2 ** 47);
    this.workload = new Workload(sim.options, new Prng(sim.options.seed + 2 ** 48));
    this.minSectors = Math.max(...sim.options.blockSizes) / 512;
  }

  run(): void {
    const { sim } = this;
    sim.start();
    const lastSteps = [() => this.replaceLegs(), () => this.crashDegraded()];
    const steps = [
      () => this.turnChecksumsOffAndOn(),
      () => this.keepNeighborBusy(),
      () => this.stopWritingAfterSlowWriteback(),
      () => this.crashWithCorruption(),
      () => this.writeIntoCorruptBlock(),
      () => this.restartWithCorruption(),
      () => this.suspendWithoutFlush(),
      this.prng.pick(lastSteps),
    ];
    for (const step of steps) {
      this.writeRandomly();
      this.waitAndCheck();
      step();
      this.waitAndCheck();
    }
    // The mirror may be degraded now.
    this.keepNeighborBusy();
  }

  private writeRandomly(): void {
    for (let i = 0; i < WRITES_PER_STEP; i += 1) {
      this.sim.submit(this.workload.next());
      this.sim.advanceBy(this.prng.below(8));
    }
    this.sim.runUntilIdle();
  }

  private write(sector: number, sectors: number): void {
    this.sim.submit({ op: REQ_OP.WRITE, flags: 0, sector, sectors });
    this.sim.runUntilIdle();
  }

  /** Waits for the writeback, and then checks the checksums and the data of all in-sync legs. */
  private waitAndCheck(): void {
    const { sim } = this;
    sim.advanceTime(WRITEBACK_MS);
    sim.runUntilIdle();
    for (const leg of getInSyncLegs(sim)) {
      for (let sector = 0; sector < sim.options.sectors; sector += 1) {
        if (readVisible(sim, leg, sector) === CORRUPT_TAG)
          fail(checksumCoverageChecker, `leg ${leg} holds corrupt data in sector ${sector}`);
      }
    }
    sim.areCheckersPaused = false;
    checkChecksumCoverage(sim);
  }

  /** Writes without checksums, so that all data needs new ones afterward. */
  private turnChecksumsOffAndOn(): void {
    const { sim } = this;
    for (const keepsChecksums of [false, true]) {
      if (keepsChecksums) this.writeRandomly();
      sim.stopCleanly();
      sim.options.keepsChecksums = keepsChecksums;
      sim.restart(sim.present);
      sim.runUntilIdle();
    }
    sim.advanceTime(WRITEBACK_MS);
  }

  /** Makes one pass of the writeback as slow as after scattered writes, so that the next one may be postponed. */
  private slowDownWriteback(): void {
    const { sim } = this;
    const { sectors: dataSectors, regionSectors } = sim.options;
    const leg = at(
      sim.daemon.mirror.legs.filter(({ hasChecksums }) => hasChecksums),
      0,
    );
    const first =
      locateChecksums(leg.deviceSectors, { dataSectors, regionSectors })?.firstSector ?? 0;
    const delayUs = 1000 * this.prng.pick([200, 900, 1800]);
    this.write(0, CHECKSUM_BLOCK_SECTORS);
    at(sim.disks, getDiskIndex(leg.name)).faults.addDelay({
      first,
      last: first,
      delayUs,
      remaining: 1,
    });
    sim.advanceTime(WRITEBACK_MS);
    sim.runUntilIdle();
  }

  /** Writes all over the mirror, and then only to the first block, for `durationMs`. */
  private keepWriting(durationMs: number): void {
    const { clock } = this.sim;
    this.slowDownWriteback();
    this.writeRandomly();
    const endMs = clock.nowMs() + durationMs;
    while (clock.nowMs() < endMs) {
      this.write(0, CHECKSUM_BLOCK_SECTORS);
      this.sim.advanceTime(Math.min(BUSY_INTERVAL_MS, Math.max(1, endMs - clock.nowMs())));
    }
    this.sim.runUntilIdle();
  }

  /** Keeps the first region dirty, and checks the other blocks while the writes continue. */
  private keepNeighborBusy(): void {
    this.keepWriting(getChecksumDeadlineMs(this.sim, true));
    checkChecksumCoverage(this.sim, 0);
  }

  private stopWritingAfterSlowWriteback(): void {
    this.keepWriting(WRITEBACK_MS);
    this.sim.advanceTime(getChecksumDeadlineMs(this.sim, false));
    checkChecksumCoverage(this.sim);
  }

  /**
   * Writes a random block, makes the block and its checksum durable, and corrupts it on one leg or
   * on all legs. Returns the first sector of the block, whose region is still dirty.
   */
  private corruptWrittenBlock(scope: 'one-leg' | 'all-legs' = 'one-leg'): number {
    const { sim, prng } = this;
    const blocks = Math.floor(sim.options.sectors / CHECKSUM_BLOCK_SECTORS);
    const sector = prng.between(1, blocks - 1) * CHECKSUM_BLOCK_SECTORS;
    this.write(sector, CHECKSUM_BLOCK_SECTORS);
    sim.advanceTime(WRITEBACK_MS);
    sim.submit({ op: REQ_OP.FLUSH, flags: 0, sector: 0, sectors: 0 });
    sim.runUntilIdle();
    sim.areCheckersPaused = true;
    const inSyncLegs = getInSyncLegs(sim);
    for (const leg of scope === 'all-legs' ? inSyncLegs : [prng.pick(inSyncLegs)]) {
      const { medium } = at(sim.disks, leg);
      const values = new Array<SectorValue>(medium.blockSectors).fill(CORRUPT_TAG);
      medium.corruptBlock((sector + CHECKSUM_BLOCK_SECTORS) / medium.blockSectors - 1, values);
    }
    return sector;
  }

  /**
   * Crashes during a write while a block in a dirty region is corrupt on one leg, and crashes again
   * during the resync.
   */
  private crashWithCorruption(): void {
    const { sim, prng } = this;
    let isReported = false;
    sim.onEvent = ({ kind }): void => {
      isReported ||= kind === 'leg-corruption';
    };
    this.corruptWrittenBlock();
    sim.submit({ op: REQ_OP.WRITE, flags: 0, sector: 0, sectors: CHECKSUM_BLOCK_SECTORS });
    for (let i = 0; i < 2; i += 1) {
      sim.advanceBy(prng.below(20));
      this.crashAndRestart(sim.present);
      // A power cut during the first superblock update can leave a leg out of sync, and the data
      // of such a leg is no evidence against an in-sync leg.
      while (sim.daemon.mirror.updateQueue.blocksWrites && sim.advance());
    }
    this.finishResync();
    if (!isReported) fail(checksumCoverageChecker, 'the resync did not report the corrupt block');
  }

  private crashAndRestart(present: readonly boolean[]): void {
    this.sim.crash(this.prng.ratio(1, 2));
    this.sim.fence();
    this.sim.restart(present);
  }

  private finishResync(): void {
    const { sim } = this;
    sim.runUntilIdle();
    while (sim.daemon.mirror.resync.isRunning && sim.advance());
    sim.advanceTime(WRITEBACK_MS);
  }

  /** Writes the start of a block whose end is corrupt on one leg. */
  private writeIntoCorruptBlock(): void {
    this.write(this.corruptWrittenBlock(), this.minSectors);
    this.finishResync();
  }

  /**
   * Suspends the mirror and then kills the daemon, while a block in a dirty region is corrupt
   * on all legs. Only the stored checksum reveals such corruption, so the checksum must not change.
   */
  private restartWithCorruption(): void {
    const { sim } = this;
    const sector = this.corruptWrittenBlock('all-legs');
    const readChecksums = (): string =>
      sim.daemon.mirror.legs
        .map(({ name, deviceSectors }) =>
          readStoredChecksums(sim, getDiskIndex(name), deviceSectors),
        )
        .map((checksums) => at(checksums, sector / CHECKSUM_BLOCK_SECTORS))
        .join();
    const before = readChecksums();
    // The checksum of this write is still in memory when the suspend begins.
    this.write(0, CHECKSUM_BLOCK_SECTORS);
    this.expectSuccess('suspend', (done) => sim.daemon.suspend(true, done));
    sim.crash(false);
    sim.restart(sim.present);
    this.finishResync();
    if (readChecksums() !== before)
      fail(checksumCoverageChecker, `a restart has certified the corrupt sector ${sector}`);
    sim.submit({ op: REQ_OP.WRITE, flags: REQ_FLAG.FUA, sector, sectors: CHECKSUM_BLOCK_SECTORS });
    sim.runUntilIdle();
  }

  /**
   * Suspends with `--noflush` while all legs hang, either before or after the checksum writeback has
   * got stuck on them. The suspend must not wait for the legs, and no checksum may be lost.
   */
  private suspendWithoutFlush(): void {
    const { sim } = this;
    this.writeRandomly();
    for (const { faults } of sim.disks) faults.stallUs = 1000 * STALL_MS;
    if (this.prng.ratio(1, 2)) sim.advanceTime(WRITEBACK_MS);
    const results: number[] = [];
    sim.daemon.suspend(false, (errno) => results.push(errno));
    sim.advanceTime(1);
    if (results[0] !== 0)
      throw new SimFailure('liveness', 'a suspend with --noflush waits for a leg');
    for (const { faults } of sim.disks) faults.stallUs = 0;
    sim.daemon.resume();
    sim.waitForStalledIo();
  }

  private expectSuccess(name: string, start: (done: (errno: number) => void) => void): void {
    let result = -1;
    start((errno) => {
      result = errno;
    });
    this.sim.runUntilIdle();
    if (result !== 0) throw new SimFailure('liveness', `the ${name} has the result ${result}`);
  }

  /** Crashes directly after some writes, and restarts with a single leg. */
  private crashDegraded(): void {
    const survivor = this.prng.pick(getInSyncLegs(this.sim));
    this.writeRandomly();
    this.crashAndRestart(this.sim.present.map((_, i) => i === survivor));
    this.finishResync();
  }

  /** Replaces legs by all spares at once, and checks each new leg when it becomes in-sync. */
  private replaceLegs(): void {
    const { sim } = this;
    const { mirror, loop } = sim.daemon;
    const oldLegs = [...mirror.legs];
    const first = at(oldLegs, 0);
    const expected = readStoredChecksums(sim, getDiskIndex(first.name), first.deviceSectors);
    sim.onEvent = ({ kind, leg: name }): void => {
      const leg = mirror.legs.find((candidate) => candidate.name === name);
      if (kind !== 'leg-in-sync' || leg === undefined) return;
      const stored = readStoredChecksums(sim, getDiskIndex(leg.name), leg.deviceSectors);
      const isMissing = expected.some((sum, i) => sum !== CHECKSUM.UNKNOWN && sum !== stored[i]);
      if (isMissing || !leg.hasChecksums)
        fail(checksumCoverageChecker, `${leg.name} is in sync before it has the checksums`);
    };
    for (const [i, device] of sim.disks.slice(sim.options.legs).entries()) {
      if (validateLegDevice(mirror, device) !== null) continue;
      device.open(loop, false);
      sim.attached.add(device.name);
      const identity = { name: device.name, uuid: sim.native.genUuid() };
      const role = { writeMostly: false, replaces: oldLegs[i] ?? null };
      addLeg(mirror, { ...identity, ...role, device }, () => undefined);
    }
    this.finishResync();
  }
}
