/*
 * A simulator scenario for invariant I14: a read does not wait for the checksums on a stalled leg if
 * another leg has a checksum that confirms the data.
 *
 * A restart empties the checksum cache, one leg stalls, and clients read. The seed selects the reason
 * why the prefetch does not supply a matching checksum. Two further cases
 * check that the early answer does not weaken the verification.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { locateChecksums } from '../../../core/mirror/format/layout.ts';
import { Prng } from '../../support/util/prng.ts';
import { SimFailure } from '../harness/failure.ts';
import { genOptions, withChecksums, type SimOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Simulation, Trace } from '../harness/simulation.ts';
import { ZEROS, type SectorValue } from '../model/content.ts';
import { at } from '../util/at.ts';

const BLOCKS = 8;
const LEGS = [0, 1, 2];
/** The leg that the read policy prefers. */
const READ_LEG = 0;
/** The leg from which the checksums for its data are prefetched. */
const WITNESS = 1;
const STALL_US = 60_000_000;
/** A leg counts as stalled after one second. */
const MAX_READ_MS = 1100;
/** Enough time for the checksums to reach the legs, and much less than a stall. */
const SETTLE_MS = 10_000;

const CASES: readonly ((sim: Simulation) => void)[] = [
  function stallTheWitness(sim) {
    stallChecksums(sim, WITNESS);
    readBlocks(sim, MAX_READ_MS);
  },
  function failThePrefetch(sim) {
    failChecksumRead(sim, WITNESS);
    at(sim.disks, 2).faults.stallUs = STALL_US;
    readBlocks(sim, MAX_READ_MS);
  },
  function loseTheChecksums(sim) {
    zeroBlock(sim, WITNESS, getChecksumSector(sim, WITNESS));
    at(sim.disks, 2).faults.stallUs = STALL_US;
    readBlocks(sim, MAX_READ_MS);
  },
  function writeDuringTheLoad(sim) {
    // The prefetch and the load stall, but the writeback of the new checksums does not.
    stallChecksums(sim, WITNESS, 2);
    readBlocks(sim, MAX_READ_MS);
    writeBlocks(sim);
    stallChecksums(sim, WITNESS, 2);
    // Leg 2 is the witness now, and without its prefetch the reads need a load.
    failChecksumRead(sim, 2);
    readBlocks(sim, MAX_READ_MS);
  },
  function leaveTheOnlyChecksumsOnTheStalledLeg(sim) {
    for (const leg of [READ_LEG, WITNESS]) zeroBlock(sim, leg, getChecksumSector(sim, leg));
    zeroBlock(sim, READ_LEG, 0);
    stallChecksums(sim, 2, 1);
    readBlocks(sim, Infinity);
  },
];

/** Runs the scenario for one seed. */
export function runStalledChecksums(seed: number, trace: Trace = null): SimResult {
  return runScenario(genScenarioOptions(seed), trace, (sim) => {
    sim.start();
    writeBlocks(sim);
    sim.stopCleanly();
    sim.restart(LEGS.map(() => true));
    sim.advanceTime(SETTLE_MS);
    // The checkers require intact legs.
    sim.areCheckersPaused = true;
    at(CASES, seed % CASES.length)(sim);
    for (const { faults } of sim.disks) faults.clear();
    sim.runUntilIdle();
    readBlocks(sim, MAX_READ_MS);
    sim.stopCleanly();
  });
}

function genScenarioOptions(seed: number): SimOptions {
  const base = withChecksums(genOptions(seed), new Prng(seed + 2 ** 46));
  return {
    ...base,
    sectors: BLOCKS * CHECKSUM_BLOCK_SECTORS,
    regionSectors: CHECKSUM_BLOCK_SECTORS,
    atlas: 'calm',
    legs: LEGS.length,
    anchor: 2,
    initialInSyncLegs: LEGS,
    latencyUs: LEGS.map(() => 100),
    blockSizes: LEGS.map((leg) => at(base.blockSizes, leg % base.legs)),
    maxSectors: LEGS.map((leg) => at(base.maxSectors, leg % base.legs)),
    noZeroes: LEGS.map((leg) => at(base.noZeroes, leg % base.legs)),
    readPolicy: { kind: 'prefer', leg: READ_LEG },
    legTimeoutMs: 0,
    cleanAfterMs: 1000,
    verifiesReads: true,
    avoidsSlowLegs: true,
  };
}

function getChecksumSector({ disks, options }: Simulation, leg: number): number {
  const { sectors: dataSectors, regionSectors } = options;
  const area = locateChecksums(at(disks, leg).sectors, { dataSectors, regionSectors });
  if (area === null) throw new Error('simulator: the leg has no checksum area');
  return area.firstSector;
}

/** Stalls the next `remaining` requests for the leg's checksums. */
function stallChecksums(sim: Simulation, leg: number, remaining = Infinity): void {
  const first = getChecksumSector(sim, leg);
  at(sim.disks, leg).faults.addDelay({ first, last: first, delayUs: STALL_US, remaining });
}

function failChecksumRead(sim: Simulation, leg: number): void {
  const first = getChecksumSector(sim, leg);
  at(sim.disks, leg).faults.add({
    kind: 'read',
    first,
    last: first,
    errno: ERRNO.EIO,
    remaining: 1,
  });
}

function zeroBlock({ disks }: Simulation, leg: number, sector: number): void {
  const { medium } = at(disks, leg);
  const values = new Array<SectorValue>(medium.blockSectors).fill(ZEROS);
  medium.corruptBlock(sector / medium.blockSectors, values);
}

function writeBlocks(sim: Simulation): void {
  for (let block = 0; block < BLOCKS; block += 1) sim.writeRegion(block);
  sim.advanceTime(SETTLE_MS);
}

/** Reads all blocks concurrently, and checks the data and the latency. */
function readBlocks(sim: Simulation, limitMs: number): void {
  sim.onOpDone = (op): void => {
    if (op.error !== ERRNO.OK || op.verdicts.some((verdict) => verdict !== 'allowed'))
      throw new SimFailure('I1', `${String(op)} failed or returned wrong data`);
    const latencyMs = sim.getLatencyMs(op);
    if (latencyMs > limitMs)
      throw new SimFailure('I14', `${String(op)} took ${latencyMs} ms (limit: ${limitMs} ms)`);
  };
  const sectors = CHECKSUM_BLOCK_SECTORS;
  for (let block = 0; block < BLOCKS; block += 1)
    sim.submit({ op: REQ_OP.READ, flags: 0, sector: block * sectors, sectors });
  while (sim.inFlightOps.size > 0 && sim.advance());
  sim.onOpDone = null;
}
