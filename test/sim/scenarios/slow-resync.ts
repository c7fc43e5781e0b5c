// A leg is filled, and its disk is slower than its cache: then no client waits long for what the copy has written.
// Or the daemon dies again and again before the copy has come to its end: then each life goes on where the last was.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { at } from '../util/at.ts';
import { SimFailure } from '../harness/failure.ts';
import { smallSet } from '../harness/options.ts';
import { playStory, type SimResult } from '../harness/scenario.ts';
import type { Trace, World } from '../harness/simulation.ts';

const REGION_SECTORS = 1024;
const REGIONS = 64;
/** All of the leg takes two seconds. */
const SLOW_BYTES_PER_MS = 16_000;
const LONGEST_MS = 1000;
/** A copy takes 16 seconds at this pace. */
const PACE = 2 ** 21;
const LIFE_MS = 4000;
const MOST_LIVES = 16;

/** An odd seed: a slow disk; an even one: lives that are too short, half of them ended by a power cut. */
export function runSlowCopy(seed: number, trace: Trace = null): SimResult {
  const isSlow = seed % 2 === 1;
  const options = {
    ...smallSet({ seed, legs: 2 }),
    membersAtFirst: [0],
    regionSectors: REGION_SECTORS,
    sectors: REGION_SECTORS * REGIONS,
    blockSizes: [4096, 4096],
    cleanAfterMs: 1000,
    pace: { min: PACE, max: isSlow ? Infinity : PACE },
  };
  return playStory(options, trace, (world) => {
    // What legs hold is judged by all other stories.
    world.isBlind = true;
    world.start();
    if (isSlow) copyToSlowDisk(world);
    else copyInShortLives(world, seed % 4 === 0);
    world.stopCleanly();
  });
}

function isFilled({ daemon }: World): boolean {
  return daemon.set.legs.every(({ shownState: state }) => state === 'in-sync');
}

function copyToSlowDisk(world: World): void {
  at(world.disks, 1).faults.bytesPerMs = SLOW_BYTES_PER_MS;
  for (let write = 0; !isFilled(world); write += 1) {
    const sector = ((write * 7) % REGIONS) * REGION_SECTORS;
    // It is durable on the leg that is being filled, too: that has to write what copies have left in its cache.
    ask(world, REQ_OP.WRITE, sector, 8, REQ_FLAG.FUA);
    ask(world, REQ_OP.FLUSH, 0, 0);
    world.pass(50);
  }
}

function ask(world: World, op: 1 | 2, sector: number, sectors: number, flags = 0): void {
  const calledMs = world.clock.nowMs();
  world.submit({ op, flags, sector, sectors });
  while (world.ops.size > 0) world.advance();
  const tookMs = world.clock.nowMs() - calledMs;
  if (tookMs > LONGEST_MS)
    throw new SimFailure('liveness', `a client has waited ${tookMs.toFixed(0)} ms for a copy`);
}

function copyInShortLives(world: World, power: boolean): void {
  for (let life = 0; life < MOST_LIVES; life += 1) {
    world.pass(LIFE_MS);
    if (isFilled(world)) return;
    world.crash(power);
    world.restart(world.present);
  }
  throw new SimFailure('liveness', `a copy has not come to its end in ${MOST_LIVES} lives`);
}
