// A simulator scenario in which a leg is added to a mirror that is mostly unwritten. The resync
// zeroes never-written regions instead of copying them, so it loses any write that the bitmap has
// overlooked. Random workloads rarely show that, because they soon write to every region.
import { Prng } from '../../support/util/prng.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { addLeg } from '../../../core/mirror/legs/membership.ts';
import { getInSyncLegs } from '../checkers/checker.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace } from '../harness/simulation.ts';
import { at } from '../util/at.ts';

const REGION_SECTORS = 4;
/** Each write gets its own stretch of this many regions, so that no other write can hide it. */
const STRETCH_REGIONS = 5;
/** The writes touch these numbers of regions. */
const SPANS = [1, 2, 3, 4];

/** Runs the scenario. The seed selects the ends of the writes, and whether the mirror restarts. */
export function runLateLeg(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 53 - 2 ** 34);
  const options = {
    ...smallMirrorOptions({ seed, legs: 3 }),
    // The third disk is a spare.
    legs: 2,
    initialInSyncLegs: [0, 1],
    regionSectors: REGION_SECTORS,
    sectors: SPANS.length * STRETCH_REGIONS * REGION_SECTORS,
    zeroed: true,
  };
  return runScenario(options, trace, (sim) => {
    sim.start();
    for (const [i, span] of SPANS.entries()) {
      const start = i * STRETCH_REGIONS * REGION_SECTORS;
      const sector = start + prng.below(REGION_SECTORS);
      const last = prng.between(
        Math.max(sector, start + (span - 1) * REGION_SECTORS),
        start + span * REGION_SECTORS - 1,
      );
      sim.submit({ op: REQ_OP.WRITE, flags: 0, sector, sectors: last - sector + 1 });
    }
    sim.runUntilIdle();
    if (prng.ratio(1, 2)) {
      sim.stopCleanly();
      sim.restart(sim.present);
      sim.runUntilIdle();
    }
    const device = at(sim.disks, 2);
    device.open(sim.daemon.loop, false);
    const uuid = sim.native.genUuid();
    const leg = {
      name: device.name,
      device,
      writeMostly: false,
      replaces: null,
      uuid,
    };
    addLeg(sim.daemon.mirror, leg, () => undefined);
    // The checkers verify the data of the new leg when the mirror has become idle.
    sim.runUntil(() => getInSyncLegs(sim).includes(2), 'the new leg never becomes in-sync');
    sim.stopCleanly();
  });
}
