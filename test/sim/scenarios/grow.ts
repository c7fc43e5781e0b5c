// A set of two legs grows under a client, and ends after any event of that: by a kill, or with the power. Then it
// starts with all legs, or with one alone, which goes on, and the other comes back.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { Prng } from '../../../core/base/prng.ts';
import { at } from '../util/at.ts';
import { lengthenLegs } from '../harness/grow.ts';
import { smallSet } from '../harness/options.ts';
import { reload } from '../harness/reload.ts';
import { playStory, type SimResult } from '../harness/scenario.ts';
import type { Trace, World } from '../harness/simulation.ts';

const SECTORS = 32;
const GROWN = 152;
/** Who is there at the next start. */
const PRESENT = [
  [true, true],
  [true, false],
  [false, true],
];
/** By then the client has written to what is new. */
const EVENTS = 140;
/** How many stories there are: of each end, each start, one leg that was long before or none, and each event. */
export const GROWTHS = 4 * PRESENT.length * EVENTS;

/** Any seed: story number `seed % GROWTHS`. */
export function runGrowth(seed: number, trace: Trace = null): SimResult {
  const present = at(PRESENT, Math.floor(seed / 4) % PRESENT.length);
  const events = Math.floor(seed / 4 / PRESENT.length) % EVENTS;
  const isLong = [false, seed % 4 < 2];
  const options = {
    ...smallSet({ seed, legs: 2 }),
    regionSectors: 8,
    sectors: SECTORS,
    legTimeoutMs: 0,
    stallEvery: 0,
    grow: { sectors: GROWN, isLong, isUsed: events % 2 === 0 },
  };
  return playStory(options, trace, (world) => {
    world.start();
    write(world, 0, 8, REQ_FLAG.FUA);
    write(world, 20, 12, REQ_FLAG.NONE);
    world.rest();
    lengthenLegs(world, new Prng(seed), true);
    grow(world);
    world.advanceBy(events);
    world.crash(seed % 2 === 0);
    world.restart(present);
    live(world);
    if (!present.includes(false)) return;
    world.restart([true, true]);
    live(world);
  });
}

function grow(world: World): void {
  write(world, 4, 8, REQ_FLAG.NONE);
  world.daemon.suspend(true, () => {
    reload(world, () => {
      world.daemon.resume();
      write(world, SECTORS - 4, 40, REQ_FLAG.FUA);
    });
    // Held until it has grown, or as long as it does not.
    write(world, 0, 2, REQ_FLAG.FUA);
  });
}

function live(world: World): void {
  world.readAll();
  write(world, 2, 4, REQ_FLAG.FUA);
  world.readAll();
  world.stopCleanly();
}

function write(world: World, sector: number, sectors: number, flags: number): void {
  world.submit({ op: REQ_OP.WRITE, flags, sector, sectors });
}
