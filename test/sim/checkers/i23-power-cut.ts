/*
 * Simulator checker for invariant I23: a crash alone changes no leg's state, and never makes the daemon
 * distrust a leg.
 */

import type { LegDecision } from '../../../daemon/legs/inspect/decide.ts';
import type { DaemonStart, SimDaemon } from '../harness/daemon.ts';
import type { Simulation } from '../harness/simulation.ts';
import { at } from '../util/at.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import { fail, type Checker } from './checker.ts';

export const powerCutChecker: Checker = {
  name: 'I23',
  description: 'a leg that was in sync before a crash is in sync after it',
};

/** Checks that the daemon suspects only disks that the scenario has changed behind the mirror's back. */
export function checkVerdicts(sim: Simulation, verdicts: ReadonlyMap<string, LegDecision>): void {
  for (const [name, verdict] of verdicts) {
    if (!('reason' in verdict) && verdict.suspicion === undefined) continue;
    if (!at(sim.disks, getDiskIndex(name)).medium.wasTamperedWith)
      fail(powerCutChecker, `the rule ${verdict.rule} applies to ${name}, which is intact`);
  }
}

/**
 * Checks that each present leg starts in sync if `previous` had it in sync, with no change of that state in
 * flight. A disk that `previous` did not know, or whose metadata has been damaged, can change the plan for
 * the other legs too, so the check needs the same disks, with their metadata as the mirror left it.
 */
export function checkLegsStayInSync(sim: Simulation, previous: SimDaemon, next: DaemonStart): void {
  const { legs, updateQueue } = previous.mirror;
  const present = next.legs.filter(({ device }) => device !== null);
  if (sim.hasLostLineage || present.some(({ name }) => !sim.attached.has(name))) return;
  if (sim.disks.some(({ medium }) => medium.wasMetadataTamperedWith)) return;
  for (const { name, state } of present) {
    const before = legs.find((leg) => leg.name === name);
    if (state === 'in-sync' || before?.membership.phase !== 'in-sync') continue;
    const recorded = updateQueue.lastCommitted?.legs.find(({ path }) => path === name);
    if (before.transitionCount === 0 || recorded?.state === 'in-sync')
      fail(powerCutChecker, `${name} was in sync, but starts as ${state}`);
  }
}
