import { membersOf } from '../devices/native-legs.ts';
import type { World } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const splitBrain: Checker = {
  name: 'I11',
  sentence: 'two parts of a set that were started apart and written apart are never merged',
};

/** A part of the set that lived alone, and the writes its client was told of; -1: it was refused. */
export interface Side {
  readonly legs: readonly number[];
  readonly acknowledged: number;
}

/** All legs are together again: what would a start decide? */
export function checkApart(world: World, first: Side, second: Side): void {
  const { native } = world;
  if (native === null) return;
  const all = world.disks.map((_, i) => i);
  const assembly = native.decide(all);
  const isApart = first.acknowledged > 0 && second.acknowledged > 0;
  if (isApart) {
    const sides = `sides ${first.legs.join()} and ${second.legs.join()}`;
    if (assembly.kind === 'assembled')
      fail(splitBrain, `${sides} merged: leg ${assembly.rulerInput} rules`);
    if (!assembly.reason.startsWith('split brain')) fail(splitBrain, `refused: ${assembly.reason}`);
    // The way out: either side alone.
    for (const { legs } of [first, second]) {
      if (native.decide(legs).kind === 'refused')
        fail(splitBrain, `side ${legs.join()} alone is refused`);
    }
    return;
  }
  // Nobody was told anything on one side: then the other must be there to be had.
  const told = first.acknowledged > 0 ? first : second;
  if (told.acknowledged <= 0 || assembly.kind === 'refused') return;
  if (!membersOf(assembly, all).some((leg) => told.legs.includes(leg)))
    fail(splitBrain, `the side that acknowledged, ${told.legs.join()}, is not believed`);
}
