/*
 * Simulator scenarios for invariants I20 and I21, with disks that behave like real hard disks. They
 * retry a bad block for up to two minutes or pause for one, and answer nothing else meanwhile. The
 * seed selects the case, the duration, and what the clients do.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { getChecksumArea } from '../../../core/mirror/checksums/io.ts';
import { DEFAULT_LEG_TIMEOUT_MS, type Leg } from '../../../core/mirror/legs/leg.ts';
import { ejectLegManually, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import { countOutOfSyncBytes } from '../../../core/mirror/status.ts';
import { MAX_RE_ADD_ATTEMPTS, ReAddBackoff } from '../../../daemon/devices/membership/backoff.ts';
import { Prng } from '../../support/util/prng.ts';
import { fail } from '../checkers/checker.ts';
import { boundedWaitChecker } from '../checkers/i14-bounded-wait.ts';
import { checkRepaired, checkScrubResult } from '../checkers/i20-read-repair.ts';
import { rebuildProgressChecker } from '../checkers/i21-rebuild-progress.ts';
import type { DiskFaults } from '../faults/disk-faults.ts';
import { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions, type SimOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Simulation, Trace } from '../harness/simulation.ts';
import { at } from '../util/at.ts';

const BLOCK_SECTORS = 8;
const REGION_SECTORS = 32;
const REGIONS = 32;
/** The leg that has the faults, and that the read policy prefers. */
const SICK = 1;
/** Clients use region 0, so that their writes cannot repair this region. */
const BAD_REGION = 20;
const BAD_SECTOR = BAD_REGION * REGION_SECTORS + BLOCK_SECTORS;
const TICK_MS = 2000;
const MAX_RUN_MS = 4 * 3_600_000;
/** One timeout, one check period to notice it, and one to probe the other leg. */
const MAX_LATENCY_MS = 1.3 * DEFAULT_LEG_TIMEOUT_MS;
const PAUSE_MS = 60_000;

type Workload = 'none' | 'reads' | 'writes';

/** A mirror of two legs, with a client and the daemon's automatic re-add. */
class Host {
  readonly sim: Simulation;
  readonly prng: Prng;
  readonly faults: DiskFaults;
  readonly eventKinds = new Set<string>();
  workload: Workload;
  private readonly backoff = new ReAddBackoff(10_000);

  constructor(sim: Simulation) {
    this.sim = sim;
    this.prng = new Prng(sim.options.seed + 2 ** 45);
    this.faults = at(sim.disks, SICK).faults;
    this.faults.retryMs = this.prng.pick([7000, 45_000, 120_000]);
    this.workload = this.prng.pick<Workload>(['none', 'reads', 'writes']);
    sim.start();
    for (let region = 0; region < REGIONS; region += 1) sim.writeRegion(region);
    sim.advanceTime(10_000);
    // A restart empties the checksum cache.
    sim.stopCleanly();
    sim.restart(sim.present);
    sim.advanceTime(10_000);
    sim.onEvent = ({ kind }) => this.eventKinds.add(kind);
    sim.onOpDone = (op): void => {
      if (op.error !== ERRNO.OK) throw new SimFailure('I10', `${String(op)} failed`);
      if (sim.getLatencyMs(op) > MAX_LATENCY_MS)
        fail(boundedWaitChecker, `${String(op)} took ${sim.getLatencyMs(op)} ms`);
    };
  }

  get sickLeg(): Leg {
    return at(this.sim.daemon.mirror.legs, SICK);
  }

  get isGivenUp(): boolean {
    const { name, isActive } = this.sickLeg;
    return !isActive && this.backoff.get(name)?.attempts === MAX_RE_ADD_ATTEMPTS;
  }

  /** Makes one block or two adjacent blocks unreadable. */
  damageData(): void {
    this.faults.addBadBlocks(BAD_SECTOR, BAD_SECTOR + this.prng.pick([0, 2 * BLOCK_SECTORS - 1]));
  }

  damageChecksums(): void {
    const area = getChecksumArea(this.sim.daemon.mirror, this.sickLeg);
    if (area === null) throw new Error('simulator: the leg has no checksum area');
    this.faults.addBadBlocks(area.firstSector, area.firstSector);
  }

  read(sector: number): void {
    this.sim.submit({ op: REQ_OP.READ, flags: 0, sector, sectors: BLOCK_SECTORS });
  }

  /** Starts a full resync of a leg, and waits for that command to return. */
  rebuild(index: number): void {
    const { sim } = this;
    const leg = at(sim.daemon.mirror.legs, index);
    ejectLegManually(sim.daemon.mirror, leg);
    sim.runUntilIdle();
    let isAdded = false;
    reAddLeg(sim.daemon.mirror, leg, at(sim.disks, index), false, () => (isAdded = true));
    sim.runUntil(() => isAdded, 'the re-add never completes');
  }

  runUntil(isDone: () => boolean): void {
    const { sim } = this;
    do {
      if (sim.clock.nowMs() > MAX_RUN_MS)
        throw new SimFailure('liveness', 'the mirror never recovers');
      sim.advanceTime(TICK_MS);
      this.reAddIfDue();
      if (sim.inFlightOps.size > 0) continue;
      // A read of a region that is being copied would wait for its lock.
      const isCopying = this.sickLeg.isActive && this.sickLeg.outOfSync.test(0);
      if (this.workload === 'reads' && !isCopying) this.read(0);
      if (this.workload === 'writes') sim.writeRegion(0);
    } while (!isDone());
  }

  /** Runs until the mirror is healthy and the disk responds, or until the leg has been given up. */
  recover(): void {
    this.runUntil(() => {
      const { daemon, clock } = this.sim;
      const isHealthy = daemon.mirror.legs.every(
        (leg) => leg.reportedState === 'in-sync' && !leg.needsScrub,
      );
      return this.isGivenUp || (isHealthy && clock.nowMs() > this.faults.pausedUntilMs + TICK_MS);
    });
  }

  scrub(): void {
    const { scrub } = this.sim.daemon.mirror;
    scrub.start('checksums', false);
    this.runUntil(() => !scrub.isRunning);
    checkScrubResult(this.sim, !this.eventKinds.has('leg-failed'));
  }

  /** Fails the run if the disk has had to retry more often than this. */
  limitRetries(maxReads: number): void {
    if (this.faults.retriedReads > maxReads)
      fail(boundedWaitChecker, `${this.faults.retriedReads} reads have blocked the disk`);
  }

  private reAddIfDue(): void {
    const { backoff, sickLeg: leg, sim } = this;
    const { mirror } = sim.daemon;
    const nowMs = sim.clock.nowMs();
    const outOfSyncBytes = countOutOfSyncBytes(mirror, leg);
    const status = { leg: leg.name, state: leg.reportedState, outOfSyncBytes };
    backoff.observe(status, nowMs);
    if (!backoff.isDue(status, nowMs)) return;
    backoff.recordAttempt(leg.name, nowMs, null);
    if (leg.inFlight > 0) return;
    backoff.recordResyncStart(leg.name, outOfSyncBytes);
    reAddLeg(mirror, leg, at(sim.disks, SICK), true, () => undefined);
  }
}

type Case = (host: Host) => void;

const LATE_ERROR_CASES: readonly Case[] = [
  function readData(host) {
    host.damageData();
    host.read(BAD_SECTOR);
    host.recover();
    host.limitRetries(1);
  },
  function writePartOfABlock(host) {
    host.damageData();
    host.sim.submit({ op: REQ_OP.WRITE, flags: 0, sector: BAD_SECTOR + 1, sectors: 1 });
  },
  function scrubData(host) {
    host.damageData();
    host.scrub();
    host.limitRetries(1);
  },
  function readChecksums(host) {
    host.damageChecksums();
    host.scrub();
  },
  function writeChecksumsBack(host) {
    host.damageChecksums();
    host.sim.writeRegion(1);
  },
  function failTheLegBeforeTheError(host) {
    host.damageData();
    host.read(BAD_SECTOR);
    host.sim.advanceTime(host.prng.pick([1, 1000]));
    ejectLegManually(host.sim.daemon.mirror, host.sickLeg);
  },
  function crashAfterTheTimeout(host) {
    host.faults.retryMs = 120_000;
    host.workload = 'writes';
    host.damageData();
    host.read(BAD_SECTOR);
    host.runUntil(() => !host.sickLeg.isActive);
    host.sim.advanceTime(10_000);
    host.sim.crash(host.sim.flipCoin());
    host.faults.pausedUntilMs = 0;
    host.sim.restart(host.sim.present);
  },
  function stopBeforeTheError(host) {
    const { sim } = host;
    host.damageData();
    host.read(BAD_SECTOR);
    sim.advanceTime(3000);
    let isStopped = false;
    sim.daemon.mirror.lifecycle.stop(() => (isStopped = true));
    sim.runUntil(() => isStopped, 'the stop never completes');
    sim.restart(sim.present);
  },
  function scrubWhileALegIsAway(host) {
    host.damageData();
    ejectLegManually(host.sim.daemon.mirror, host.sickLeg);
    host.scrub();
    host.recover();
    host.eventKinds.clear();
    host.scrub();
  },
];

const REBUILD_CASES: readonly Case[] = [
  function pauseRepeatedly(host) {
    const { sim, faults, prng } = host;
    let pauses = 0;
    host.rebuild(SICK);
    // The next request after some progress starts a pause, so flushes and metadata writes are hit too.
    let pauseAtRegions = REGIONS - 1;
    sim.onBio = (): void => {
      const { state, outOfSync } = host.sickLeg;
      if (state !== 'resyncing' || outOfSync.count > pauseAtRegions || prng.ratio(2, 3)) return;
      pauseAtRegions = outOfSync.count - 2;
      faults.pausedUntilMs = sim.clock.nowMs() + PAUSE_MS;
      pauses += 1;
    };
    host.recover();
    if (host.isGivenUp) fail(rebuildProgressChecker, `the leg was given up after ${pauses} pauses`);
    if (host.workload !== 'writes' && host.sickLeg.health.errors.timeout > 0)
      fail(rebuildProgressChecker, 'a pause has failed the leg');
  },
  function hangAtTheSameSector(host) {
    const delayUs = 400_000_000;
    host.workload = host.prng.pick<Workload>(['none', 'writes']);
    host.faults.addDelay({ first: BAD_SECTOR, last: BAD_SECTOR, delayUs, remaining: Infinity });
    host.rebuild(SICK);
    host.recover();
    if (!host.isGivenUp) fail(rebuildProgressChecker, 'a leg that hangs was not given up');
  },
  function readBehindThePausedCopy(host) {
    const { sim, faults } = host;
    const delayUs = 200_000_000;
    host.workload = host.prng.pick<Workload>(['none', 'reads']);
    faults.addDelay({ first: BAD_SECTOR, last: BAD_SECTOR, delayUs, remaining: 1 });
    host.rebuild(SICK);
    host.runUntil(() => at(sim.disks, SICK).stalledUntilMs > 0);
    const readAtMs = sim.clock.nowMs() + host.prng.below(100_000);
    host.runUntil(() => sim.clock.nowMs() > readAtMs);
    if (!host.sickLeg.isActive) fail(rebuildProgressChecker, 'a pause has failed the leg');
    host.read(BAD_SECTOR);
    host.recover();
  },
  function damageTheOnlySource(host) {
    host.workload = 'none';
    // The checkers require a readable copy of every block.
    host.sim.areCheckersPaused = true;
    host.rebuild(1 - SICK);
    host.faults.addBadBlocks(BAD_SECTOR, BAD_SECTOR + BLOCK_SECTORS - 1);
    host.runUntil(() => at(host.sim.daemon.mirror.legs, 1 - SICK).state === 'in-sync');
    // Two copies confirm a bad block with two failed reads each, and the promotion starts another.
    host.limitRetries(5);
    host.recover();
  },
];

/** Runs one seed in which a disk reports a bad block late. */
export function runLateErrors(seed: number, trace: Trace = null): SimResult {
  return runScenario(genScenarioOptions(seed), trace, (sim) => {
    const host = new Host(sim);
    at(LATE_ERROR_CASES, seed % LATE_ERROR_CASES.length)(host);
    host.recover();
    checkRepaired(sim, host.eventKinds.has('leg-repaired') || host.eventKinds.has('leg-failed'));
    if (!host.sickLeg.hasChecksums) throw new SimFailure('S3', 'the leg has lost its checksums');
    sim.readAll();
    sim.stopCleanly();
  });
}

/** Runs one seed in which a disk pauses during a rebuild, which copies one region per tick. */
export function runPausedRebuild(seed: number, trace: Trace = null): SimResult {
  const bytesPerSecond = (REGION_SECTORS * 512 * 1000) / TICK_MS;
  const resyncRate = { min: bytesPerSecond, max: bytesPerSecond };
  return runScenario({ ...genScenarioOptions(seed), resyncRate }, trace, (sim) => {
    at(REBUILD_CASES, seed % REBUILD_CASES.length)(new Host(sim));
    sim.stopCleanly();
  });
}

function genScenarioOptions(seed: number): SimOptions {
  return {
    ...smallMirrorOptions({ seed, legs: 2 }),
    sectors: REGIONS * REGION_SECTORS,
    regionSectors: REGION_SECTORS,
    readPolicy: { kind: 'prefer', leg: SICK },
    resyncRate: { min: 2 ** 20, max: Infinity },
    legTimeoutMs: DEFAULT_LEG_TIMEOUT_MS,
    // Declares that disks stall in this run, which can keep a failure notice from them.
    stallEvery: 1,
    cleanAfterMs: 5000,
    keepsChecksums: true,
    verifiesReads: true,
    avoidsSlowLegs: true,
  };
}
