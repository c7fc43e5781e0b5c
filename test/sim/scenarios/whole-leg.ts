// Simulator scenarios for invariant I19: a leg that has gone back in time is not a source after a power cut.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { Prng } from '../../support/util/prng.ts';
import { fail, readVisible } from '../checkers/checker.ts';
import { wholeLegChecker } from '../checkers/i19-whole-leg.ts';
import { smallMirrorOptions, type SimOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Simulation, Trace } from '../harness/simulation.ts';
import { at } from '../util/at.ts';

const REGIONS = 4;
const REGION_SECTORS = 2 * CHECKSUM_BLOCK_SECTORS;

function run(
  seed: number,
  trace: Trace,
  body: (sim: Simulation, prng: Prng) => void,
  overrides: Partial<SimOptions> = {},
): SimResult {
  const prng = new Prng(seed + 2 ** 45);
  const options = {
    ...smallMirrorOptions({ seed, legs: overrides.legs ?? prng.between(2, 3) }),
    sectors: REGIONS * REGION_SECTORS,
    regionSectors: REGION_SECTORS,
    zeroed: true,
    keepsChecksums: true,
    cleanAfterMs: 5000,
    hasPlainLegs: seed % 2 === 0,
    ...overrides,
  };
  return runScenario(options, trace, (sim) => {
    sim.start();
    body(sim, prng);
  });
}

/** Writes a region, and makes it durable with either FUA or a FLUSH. */
function writeDurably(sim: Simulation, region: number, usesFua: boolean): void {
  sim.writeRegion(region, usesFua ? REQ_FLAG.FUA : 0);
  while (sim.inFlightOps.size > 0) sim.advance();
  if (!usesFua) sim.submit({ op: REQ_OP.FLUSH, flags: 0, sector: 0, sectors: 0 });
  while (sim.inFlightOps.size > 0) sim.advance();
}

/** Restarts the mirror, and checks that every leg ends with the content that each sector's source has now. */
function expectSource(sim: Simulation, getSource: (sector: number) => number): void {
  const sectors = Array.from({ length: sim.options.sectors }, (_, sector) => sector);
  const expected = sectors.map((sector) => readVisible(sim, getSource(sector), sector));
  sim.areCheckersPaused = true;
  sim.restart(sim.present);
  sim.advanceTime(10_000);
  for (const leg of sim.disks.keys()) {
    const wrong = sectors.find((sector) => readVisible(sim, leg, sector) !== expected[sector]);
    if (wrong !== undefined)
      fail(
        wholeLegChecker,
        `sector ${wrong} of leg ${leg} does not come from leg ${getSource(wrong)}`,
      );
  }
}

/** One disk loses everything from the last seconds, while the same region stays dirty. */
export function runLostTail(seed: number, trace: Trace = null): SimResult {
  return run(seed, trace, (sim, prng) => {
    const usesFua = prng.ratio(1, 2);
    const liar = prng.below(sim.disks.length);
    const writeFor = (ms: number): void => {
      const endMs = sim.clock.nowMs() + ms;
      while (sim.clock.nowMs() < endMs) {
        writeDurably(sim, 0, usesFua);
        sim.advanceTime(prng.pick([20, 300, 1100]));
      }
    };
    writeFor(prng.between(1, 2000));
    const { medium } = at(sim.disks, liar);
    const older = medium.captureImage();
    writeFor(prng.pick([1, 1100, 2000]));
    // Wait for the marker. The checksum of the last write need not be stored yet.
    sim.advanceTime(250);
    sim.crash(true);
    medium.restoreImage(older);
    expectSource(sim, () => (liar + 1) % sim.disks.length);
  });
}

/**
 * One disk loses a write together with its dirty bit. A crash explains that too, so the disk stays in sync, but
 * supplies only what the other disk cannot read. With checksums, each version of the data matches its own.
 */
export function runLostDirtyBit(seed: number, trace: Trace = null): SimResult {
  const body = (sim: Simulation, prng: Prng): void => {
    const liar = prng.below(2);
    const [older, newer] = [at(sim.disks, liar), at(sim.disks, 1 - liar)];
    writeDurably(sim, 0, true);
    sim.advanceTime(20_000);
    const image = older.medium.captureImage();
    sim.writeRegion(0);
    sim.advanceTime(1500);
    sim.crash(false);
    older.medium.restoreImage(image);
    const hasBadSector = prng.ratio(1, 2);
    if (hasBadSector) newer.faults.addBadBlocks(0, CHECKSUM_BLOCK_SECTORS - 1);
    expectSource(sim, (sector) =>
      hasBadSector && sector < CHECKSUM_BLOCK_SECTORS ? liar : 1 - liar,
    );
  };
  return run(seed, trace, body, { legs: 2, keepsChecksums: seed % 3 !== 0 });
}

/** The power fails at random points, also during a start and after a leg has rejected a bitmap write. */
export function runHonestCrashes(seed: number, trace: Trace = null): SimResult {
  return run(seed, trace, (sim, prng) => {
    const { faults, sectors } = at(sim.disks, 1);
    for (let crashes = 0; crashes < 6; crashes += 1) {
      if (prng.ratio(2, 3)) {
        sim.advanceTime(prng.pick([100, 10_000]));
        writeDurably(sim, prng.below(REGIONS), prng.ratio(1, 2));
        const metadata = { first: sim.metadataStart, last: sectors - 1 };
        if (crashes === 5)
          faults.add({ kind: 'write', ...metadata, errno: ERRNO.EIO, remaining: 1 });
        for (let region = 0; region < REGIONS; region += 1) sim.writeRegion(region, REQ_FLAG.FUA);
      }
      sim.advanceBy(prng.below(40));
      sim.crash(true);
      faults.clear();
      sim.restart(sim.present);
    }
    sim.readAll();
  });
}
