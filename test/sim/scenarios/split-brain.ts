// Two parts of one set, started apart from each other: what law I11 is about. The model knows one
// truth only, so nobody judges reads here; the one question is what the next start of all decides.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { checkApart, type Side } from '../checkers/i11-split-brain.ts';
import { Prng } from '../../../core/base/prng.ts';
import { at } from '../util/at.ts';
import { SimFailure } from '../harness/failure.ts';
import { membersOf } from '../devices/native-legs.ts';
import { smallSet } from '../harness/options.ts';
import { playStory, type SimResult } from '../harness/scenario.ts';
import type { Trace, World } from '../harness/simulation.ts';

/** How a life ends: cleanly, or by a kill after so many events. */
type End = 'clean' | number;

const ENDS: readonly End[] = ['clean', 0, 1, 2, 3, 5, 8, 12, 18, 26, 40, 60];
/** Which legs are started alone, one part after the other. */
const PARTS: readonly (readonly [number[], number[]])[] = [
  [[0], [1]],
  [[0], [1]],
  [[0], [1, 2]],
  [[1, 2], [0]],
];
/** Every way to end three lives, of every split of two legs and of three. */
const APART = PARTS.length * ENDS.length ** 3;

/** Any seed. Neighbours are of different splits and ends: 37 and APART have no divisor in common. */
export function runApart(seed: number, trace: Trace = null): SimResult {
  const story = (37 * seed) % APART;
  const end = (life: number): End =>
    at(ENDS, Math.floor(story / ENDS.length ** life) % ENDS.length);
  const split = Math.floor(story / ENDS.length ** 3);
  const [one, other] = at(PARTS, split);
  return playStory(smallSet({ seed, legs: split === 0 ? 2 : 3 }), trace, (world) => {
    world.isBlind = true;
    world.start();
    writeAndEnd(world, end(2));
    const first = liveAlone(world, one, end(1));
    const second = liveAlone(world, other, end(0));
    checkApart(world, first, second);
    liveTogether(world, first, second);
  });
}

/** Starts with these legs only. How many writes were acknowledged; -1: it was refused. */
function liveAlone(world: World, legs: readonly number[], end: End): Side {
  const isStarted = world.restartStrictly(world.disks.map((_, i) => legs.includes(i)));
  return { legs, acknowledged: isStarted ? writeAndEnd(world, end) : -1 };
}

/**
 * Only one side was told of writes. All are started together, or all but one, and die in the middle of it: then what
 * that side was told of is on every leg that the next start believes.
 */
function liveTogether(world: World, first: Side, second: Side): void {
  const told = [first, second].filter(({ acknowledged }) => acknowledged > 0);
  const [side] = told;
  const { native } = world;
  if (side === undefined || told.length > 1 || native === null) return;
  const shown = (leg: number): number => at(world.disks, leg).medium.visible[0] ?? 0;
  const value = shown(at(side.legs, 0));
  const all = world.disks.map((_, i) => i);
  const prng = new Prng(world.options.seed);
  for (let life = 0; life < 4; life += 1) {
    const away = prng.pick([-1, ...all]);
    if (!world.restartStrictly(all.map((leg) => leg !== away))) continue;
    world.advanceBy(prng.below(60));
    world.crash(false);
    const assembly = native.decide(all);
    // A leg may have the map of the others before it has their superblock: then nobody can tell any more.
    if (assembly.kind === 'refused') return;
    for (const leg of membersOf(assembly, all)) {
      if (shown(leg) !== value) throw new SimFailure('I11', `leg ${leg} has lost what was told`);
    }
  }
}

function writeAndEnd(world: World, end: End): number {
  const before = world.acknowledgedWrites;
  world.submit({ op: REQ_OP.WRITE, flags: REQ_FLAG.FUA, sector: 0, sectors: 2 });
  if (end === 'clean') {
    world.rest();
    world.stopCleanly();
  } else {
    world.advanceBy(end);
    world.crash(false);
  }
  return world.acknowledgedWrites - before;
}
