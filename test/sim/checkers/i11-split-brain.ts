import { listInSyncDisks } from '../devices/native-legs.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const splitBrainChecker: Checker = {
  name: 'I11',
  description: 'two parts of a set that were started apart and written apart are never merged',
};

/** A part of the set that lived alone, and the writes its client was told of; -1: it was refused. */
export interface Partition {
  readonly legs: readonly number[];
  readonly ackedWrites: number;
}

/** All legs are together again: what would a start decide? */
export function checkSplitBrain(sim: Simulation, first: Partition, second: Partition): void {
  const { native } = sim;
  if (native === null) return;
  const all = sim.disks.map((_, i) => i);
  const assembly = native.planAssembly(all);
  const hasDiverged = first.ackedWrites > 0 && second.ackedWrites > 0;
  if (hasDiverged) {
    const sides = `sides ${first.legs.join()} and ${second.legs.join()}`;
    if (assembly.kind === 'assembled')
      fail(splitBrainChecker, `${sides} merged: leg ${assembly.authoritativeInput} rules`);
    if (!assembly.reason.startsWith('split brain'))
      fail(splitBrainChecker, `refused: ${assembly.reason}`);
    // The way out: either side alone.
    for (const { legs } of [first, second]) {
      if (native.planAssembly(legs).kind === 'refused')
        fail(splitBrainChecker, `side ${legs.join()} alone is refused`);
    }
    return;
  }
  // Nobody was told anything on one side: then the other must be there to be had.
  const writtenSide = first.ackedWrites > 0 ? first : second;
  if (writtenSide.ackedWrites <= 0 || assembly.kind === 'refused') return;
  if (!listInSyncDisks(assembly, all).some((leg) => writtenSide.legs.includes(leg)))
    fail(
      splitBrainChecker,
      `the side that acknowledged, ${writtenSide.legs.join()}, is not believed`,
    );
}
