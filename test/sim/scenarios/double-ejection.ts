// Two members leave one right after the other, with writes in between, and a kill after every event: what
// is marked then must be marked on each leg that a restart would believe (D3).
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import { superblockSectors } from '../../../core/mirror/format/layout.ts';
import { at } from '../util/at.ts';
import { smallSet } from '../harness/options.ts';
import { playStory, type SimResult } from '../harness/scenario.ts';
import type { Trace, World } from '../harness/simulation.ts';

/** Events between the departures, and from the second one to the kill. */
const GAPS = 24;
const KILLS = 30;
/** How many stories there are. */
export const DEPARTURES = GAPS * KILLS;

/** Any seed: story number `seed % DEPARTURES`. */
export function runDepartures(seed: number, trace: Trace = null): SimResult {
  return playStory(smallSet({ seed, legs: 3 }), trace, (world) => {
    world.start();
    for (const region of [0, 1, 2]) world.writeRegion(region);
    world.rest();
    while (world.daemon.set.dirtyLog.dirty > 0) world.advance();
    slowRecords(world);
    leave(world, 2, 0);
    world.advanceBy(seed % GAPS);
    leave(world, 1, 1);
    world.advanceBy(Math.floor(seed / GAPS) % KILLS);
    world.crash(false);
    world.restart(world.present);
    world.rest();
    world.stopCleanly();
  });
}

/** A superblock takes as long as many marks. */
function slowRecords({ disks }: World): void {
  for (const { faults, laidSectors } of disks) {
    const { a, b } = superblockSectors(laidSectors);
    faults.addStuck({ first: Math.min(a, b), last: laidSectors, delayUs: 1000, left: Infinity });
  }
}

function leave(world: World, leg: number, region: number): void {
  failLeg(world.daemon.set, at(world.daemon.set.legs, leg), () => undefined);
  world.writeRegion(region);
}
