// A simulator scenario that grows a mirror while one leg has failed or is resyncing. A kill or a power cut may
// interrupt the growth. The leg then returns, and must receive the writes that it has missed and the added space.
import { ejectLegManually, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import { Prng } from '../../support/util/prng.ts';
import { SimFailure } from '../harness/failure.ts';
import { enlargeLegs, growMirror } from '../harness/grow.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Simulation, Trace } from '../harness/simulation.ts';
import { at } from '../util/at.ts';
import { getDiskIndex } from '../util/disk-index.ts';

const REGION_SECTORS = 8;
/** The states of 496 regions fill a sector, so the growth shifts the out-of-sync bitmaps within their area. */
const REGIONS = 480;
const GROWN_REGIONS = 520;
const MISSED_REGIONS = [1, 5, 100, REGIONS - 1];
const MAX_EVENTS = 500;

export function runDegradedGrow(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 48);
  const legs = prng.between(2, 3);
  const startsLarge = Array.from({ length: legs }, () => prng.ratio(1, 4));
  const options = {
    ...smallMirrorOptions({ seed, legs }),
    sectors: REGIONS * REGION_SECTORS,
    regionSectors: REGION_SECTORS,
    zeroed: prng.ratio(1, 2),
    legTimeoutMs: 0,
    stallEvery: 0,
    cleanAfterMs: 30,
    keepsChecksums: prng.ratio(3, 4),
    grow: { sectors: GROWN_REGIONS * REGION_SECTORS, startsLarge, hasDirtyTail: true },
  };
  const absent = prng.below(legs);
  return runScenario(options, trace, (sim) => {
    sim.start();
    sim.runUntilIdle();
    ejectLegManually(sim.daemon.mirror, at(sim.daemon.mirror.legs, absent));
    for (const region of MISSED_REGIONS) sim.writeRegion(region);
    sim.advanceTime(2000);
    const isResyncing = prng.ratio(1, 3);
    if (isResyncing) {
      sim.daemon.mirror.resync.pauseManually();
      reAddUnchanged(sim, absent);
      sim.advanceTime(100);
    }
    enlargeLegs(sim, prng, true);
    growMirror(sim, options.grow.sectors);
    const crashes = prng.ratio(2, 3);
    if (crashes && prng.ratio(3, 4)) sim.advanceBy(prng.below(MAX_EVENTS));
    else finishGrowth(sim, options.grow.sectors);
    if (!crashes) {
      if (isResyncing) sim.daemon.mirror.resync.resumeManually();
      else reAddUnchanged(sim, absent);
      sim.advanceBy(prng.ratio(1, 2) ? prng.below(MAX_EVENTS) : 0);
    }
    if (crashes || prng.ratio(1, 2)) {
      sim.crash(prng.ratio(1, 2));
      sim.fence();
      sim.native.reAddRequests.add(absent);
      sim.restart(sim.present);
    }
    sim.advanceTime(20_000);
    sim.readAll();
    if (sim.daemon.mirror.legs.some(({ state }) => state !== 'in-sync'))
      throw new SimFailure('I9', 'a leg is not in sync after the growth');
    sim.stopCleanly();
  });
}

function finishGrowth(sim: Simulation, sectors: number): void {
  sim.advanceTime(2000);
  if (sim.daemon.mirror.sectors !== sectors)
    throw new SimFailure('endings', 'the degraded mirror has not grown');
  sim.writeRegion(REGIONS + 1);
  sim.advanceTime(2000);
}

/** Re-adds a failed leg, and checks that it needs only a bitmap resync. */
function reAddUnchanged(sim: Simulation, slot: number): void {
  const { mirror, superblockStore } = sim.daemon;
  const leg = at(mirror.legs, slot);
  const index = getDiskIndex(leg.name);
  const metadata = sim.native.readMetadata(index);
  const reason = superblockStore.findFullResyncReason(leg, metadata);
  if (reason !== null) throw new SimFailure('bitmap resync', reason);
  if (leg.outOfSync.count > MISSED_REGIONS.length + GROWN_REGIONS - REGIONS)
    throw new SimFailure('bitmap resync', `${leg.outOfSync.count} regions are out of sync`);
  superblockStore.adoptSuperblock(leg, metadata);
  leg.detachDevice();
  reAddLeg(mirror, leg, at(sim.disks, index), true, () => undefined);
}
