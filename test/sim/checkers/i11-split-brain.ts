/*
 * Simulator checker for invariant I11: assembly never merges two groups of legs that ran separately
 * and both acknowledged writes. scenarios/split-brain.ts creates the groups and calls
 * `checkSplitBrain`. Assembly is the decision at startup, based on the superblocks, which legs are
 * in sync.
 */

import { listInSyncDisks } from '../devices/formatted-legs.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const splitBrainChecker: Checker = {
  name: 'I11',
  description: 'groups of legs that acknowledged writes separately are never merged',
};

/**
 * A group of legs that ran without the others. `ackedWrites` is the number of writes that the group
 * acknowledged, or -1 if assembly refused to start the group.
 */
export interface Partition {
  readonly legs: readonly number[];
  readonly ackedWrites: number;
}

/**
 * Checks what assembly would decide if all legs were present again. If both groups acknowledged
 * writes, assembly must refuse to start and report a split brain, and each group must still be able
 * to start alone. If only one group acknowledged writes, assembly must either refuse or treat a leg
 * of that group as in-sync. Does nothing if the legs store no superblocks.
 */
export function checkSplitBrain(sim: Simulation, first: Partition, second: Partition): void {
  const { native } = sim;
  const all = sim.disks.map((_, i) => i);
  const assembly = native.planAssembly(all);
  const hasDiverged = first.ackedWrites > 0 && second.ackedWrites > 0;
  if (hasDiverged) {
    const sides = `sides ${first.legs.join()} and ${second.legs.join()}`;
    if (assembly.kind === 'assembled')
      fail(
        splitBrainChecker,
        `${sides} were merged with leg ${assembly.authoritativeInput} as authoritative`,
      );
    if (!assembly.reason.startsWith('split brain'))
      fail(splitBrainChecker, `assembly was refused for another reason: ${assembly.reason}`);
    // The operator must be able to recover by assembling either group alone.
    for (const { legs } of [first, second]) {
      if (native.planAssembly(legs).kind === 'refused')
        fail(splitBrainChecker, `side ${legs.join()} cannot be assembled alone`);
    }
    return;
  }
  // At most one group acknowledged writes. Unless assembly refuses, it must trust a leg of that
  // group.
  const writtenSide = first.ackedWrites > 0 ? first : second;
  if (writtenSide.ackedWrites <= 0 || assembly.kind === 'refused') return;
  if (!listInSyncDisks(assembly, all).some((leg) => writtenSide.legs.includes(leg)))
    fail(
      splitBrainChecker,
      `side ${writtenSide.legs.join()} acknowledged writes, but none of its legs is in sync`,
    );
}
