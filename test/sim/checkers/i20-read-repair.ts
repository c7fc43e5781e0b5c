// Simulator checker for invariant I20, which scenarios/hard-disks.ts applies.

import type { Simulation } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const readRepairChecker: Checker = {
  name: 'I20',
  description:
    'a range whose read has failed or timed out is rewritten and reported, and a complete scrub has read every leg',
};

/** Checks a mirror that has met all bad blocks and has had the time to repair them. */
export function checkRepaired({ disks }: Simulation, isReported: boolean): void {
  for (const { name, faults, sectors } of disks)
    if (faults.isUnreadable(0, sectors)) fail(readRepairChecker, `${name} still has a bad block`);
  if (!isReported) fail(readRepairChecker, 'no event has reported the bad block');
}

/** Checks the result of the mirror's first scrub, which has just ended. */
export function checkScrubResult({ daemon }: Simulation, hadEveryLeg: boolean): void {
  const scrub = daemon.mirror.scrub.status();
  const isComplete = scrub?.state === 'done' && scrub.incomplete !== true;
  if (isComplete !== hadEveryLeg)
    fail(readRepairChecker, `the scrub counts as ${isComplete ? 'complete' : 'incomplete'}`);
  if ((scrub?.atMs !== null) !== hadEveryLeg)
    fail(readRepairChecker, `the date of the scrub is ${String(scrub?.atMs)}`);
}
