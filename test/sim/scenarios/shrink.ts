// A simulator scenario that shrinks a mirror whose last leg is in sync, has failed, is resyncing or fails
// meanwhile. A kill or a power cut interrupts the change after a random number of events. The last leg then
// returns, and must receive the writes that it has missed.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { ejectLegManually } from '../../../core/mirror/legs/membership.ts';
import { Prng } from '../../support/util/prng.ts';
import { SimFailure } from '../harness/failure.ts';
import { adoptMirrorSize } from '../harness/grow.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Simulation, Trace } from '../harness/simulation.ts';
import { at } from '../util/at.ts';

const REGION_SECTORS = 8;
/** The states of 496 regions fill a sector, so most shrinks shift the out-of-sync bitmaps within their area. */
const REGIONS = 500;
const SHRUNK_SECTORS = [3999, 3984, 800, 803, 64];
const MAX_EVENTS = 150;

export function runShrink(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 49);
  const legs = prng.between(2, 3);
  const sectors = REGIONS * REGION_SECTORS;
  const options = {
    ...smallMirrorOptions({ seed, legs }),
    sectors,
    regionSectors: REGION_SECTORS,
    zeroed: true,
    legTimeoutMs: 0,
    stallEvery: 0,
    cleanAfterMs: 30,
    keepsChecksums: prng.ratio(3, 4),
    // This makes the simulation follow the size of the mirror.
    grow: { sectors, startsLarge: [], hasDirtyTail: false },
  };
  const lastLeg = prng.pick(['in-sync', 'failed', 'failed', 'resyncing', 'failing']);
  return runScenario(options, trace, (sim) => {
    const eject = () => ejectLegManually(sim.daemon.mirror, at(sim.daemon.mirror.legs, legs - 1));
    const restart = (): void => {
      sim.native.reAddRequests.add(legs - 1);
      sim.restart(sim.present);
    };
    sim.start();
    sim.runUntilIdle();
    if (lastLeg === 'failed' || lastLeg === 'resyncing') eject();
    for (const region of [1, 5, 100, REGIONS - 1]) sim.writeRegion(region);
    sim.advanceTime(2000);
    if (lastLeg === 'resyncing') {
      sim.stopCleanly();
      restart();
      sim.daemon.mirror.resync.pauseManually();
      sim.advanceTime(100);
    }
    sim.writeRegion(2);
    shrinkMirror(sim, prng.pick(SHRUNK_SECTORS), lastLeg === 'failing');
    sim.advanceBy(prng.below(MAX_EVENTS));
    if (lastLeg === 'failing') eject();
    if (prng.ratio(1, 4)) sim.advanceTime(2000);
    sim.crash(prng.ratio(1, 2));
    sim.fence();
    restart();
    sim.advanceTime(20_000);
    sim.readAll();
    if (sim.daemon.mirror.legs.some(({ state }) => state !== 'in-sync'))
      throw new SimFailure('I9', 'a leg is not in sync after the shrink');
    sim.stopCleanly();
  });
}

function shrinkMirror(sim: Simulation, sectors: number, mayFail: boolean): void {
  const { mirror, device } = sim.daemon;
  const onShrunk = (): void => {
    sim.log(() => `SHRINKS to ${sectors}`);
    device.resizeTarget(sectors);
    adoptMirrorSize(sim, { sectors, legs: [] });
    sim.submit({ op: REQ_OP.WRITE, flags: REQ_FLAG.FUA, sector: sectors - 4, sectors: 4 });
  };
  mirror.lifecycle.shrink({ sectors, originSectors: 0, onShrunk }, device, (failure) => {
    if (failure !== null && !mayFail)
      throw new SimFailure('endings', `the shrink has failed: ${JSON.stringify(failure)}`);
  });
}
