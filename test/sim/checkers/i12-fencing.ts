/*
 * Simulator checker for invariant I12: a write of a dead daemon never reaches a disk after the next
 * daemon has acknowledged a write. Such an orphaned write could overwrite newer data.
 */

import { fail, type Checker } from './checker.ts';

/**
 * Names the invariant. The mechanism under test is `Simulation.fence`, which models a new daemon
 * waiting for the locks on its legs.
 */
export const fencingChecker: Checker = {
  name: 'I12',
  description: 'no write of an earlier daemon lands after the first acknowledgment of a later one',
};

/**
 * Checks a write of a dead daemon at the moment at which the write reaches the disk. Fails if
 * `successorHasAcked`, which says that the next daemon has already acknowledged a write. `disk` and
 * `block` are used only in the message.
 */
export function checkOrphanedWrite(disk: string, block: number, successorHasAcked: boolean): void {
  if (successorHasAcked)
    fail(
      fencingChecker,
      `${disk}: a dead daemon wrote block ${block} after its successor acknowledged a write`,
    );
}
