// A simulator scenario for a crash of a degraded mirror with checksums. A block that no client has
// written recently is corrupt on the only in-sync leg, while scattered writes go elsewhere. The block
// must keep its checksum through the crash, and the returning leg must keep its good copy (S3).
import { Prng } from '../../support/util/prng.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { ejectLegManually } from '../../../core/mirror/legs/membership.ts';
import { fail, readVisible } from '../checkers/checker.ts';
import { checksumCoverageChecker, readStoredChecksums } from '../checkers/s3-checksum-coverage.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Simulation, Trace } from '../harness/simulation.ts';
import { at } from '../util/at.ts';

/** A region is one checksum block. */
const REGIONS = 256;
const TICK_MS = 10;
const WRITES_PER_TICK = 8;
/** No client write uses this tag. */
const CORRUPT_TAG = 900_000_000;

/** Runs the scenario. The seed decides whether the load has enlarged the areas before the leg fails. */
export function runDegradedCrash(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 49);
  const options = {
    ...smallMirrorOptions({ seed, legs: 2 }),
    sectors: REGIONS * CHECKSUM_BLOCK_SECTORS,
    regionSectors: CHECKSUM_BLOCK_SECTORS,
    zeroed: true,
    keepsChecksums: true,
    cleanAfterMs: 3 * TICK_MS,
    frequentMisses: 2,
  };
  return runScenario(options, trace, (sim) => {
    const victim = prng.below(REGIONS);
    const sector = victim * CHECKSUM_BLOCK_SECTORS;
    sim.start();
    const { deviceSectors } = at(sim.daemon.mirror.legs, 0);
    const readChecksum = (): number => at(readStoredChecksums(sim, 0, deviceSectors), victim);
    sim.writeRegion(victim);
    sim.advanceTime(2000);
    const checksum = readChecksum();
    if (prng.ratio(1, 2)) writeElsewhere(sim, prng, victim);
    ejectLegManually(sim.daemon.mirror, at(sim.daemon.mirror.legs, 1));
    writeElsewhere(sim, prng, victim);
    sim.areCheckersPaused = true;
    at(sim.disks, 0).medium.corruptSector(sector, CORRUPT_TAG);
    sim.crash(prng.ratio(1, 2));
    sim.fence();
    sim.native.reAddRequests.add(1);
    sim.restart(sim.present);
    sim.advanceTime(5000);
    if (readChecksum() !== checksum)
      fail(checksumCoverageChecker, `the crash has certified sector ${sector}`);
    if (
      at(sim.daemon.mirror.legs, 1).state !== 'in-sync' ||
      readVisible(sim, 1, sector) === CORRUPT_TAG
    )
      fail(checksumCoverageChecker, `the returning leg has no good copy of sector ${sector}`);
  });
}

/** Writes random regions other than `victim` for eight ticks of the cleaner. */
function writeElsewhere(sim: Simulation, prng: Prng, victim: number): void {
  for (let i = 0; i < 8 * WRITES_PER_TICK; i += 1) {
    sim.writeRegion((victim + prng.between(1, REGIONS - 1)) % REGIONS);
    while (sim.inFlightOps.size > 0) sim.advance();
    sim.advanceTime(TICK_MS / WRITES_PER_TICK);
  }
}
