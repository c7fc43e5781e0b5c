// One small story with a crash at one of its events: how it is played, and what a crash there leaves.
import { at } from '../util/at.ts';
import type { Fault, FaultKind } from '../faults/disk-faults.ts';
import type { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions, type LogType, type SimOptions } from '../harness/options.ts';
import { toSimFailure } from '../harness/scenario.ts';
import type { OpSpec } from '../harness/workload.ts';
import { Simulation } from '../harness/simulation.ts';

/** Of `smallMirrorOptions`. */
export const SECTORS = 8;

/** A fault, and the leg that has it. */
export interface LegFault {
  readonly fault: Readonly<Fault>;
  readonly leg: number;
}

export interface SmallCase {
  readonly legs: number;
  readonly ops: readonly OpSpec[];
  readonly faults: readonly LegFault[];
  readonly isPowerCut: boolean;
  /** Events before the crash. */
  readonly crashAt: number;
  readonly seed: number;
}
export type SmallScenario = Omit<SmallCase, 'crashAt'>;

/** By leg: the bios that a fault of each kind would have struck. */
export type IoCounts = readonly Readonly<Record<FaultKind, number>>[];

/** How a case went: whom its disks were asked for decides which other cases are the same. */
export interface CaseOutcome {
  readonly isFinished: boolean;
  readonly ioCounts: IoCounts;
}

/** A story as it stands after so many events, without a crash. */
export interface Checkpoint {
  /** As long as this number is the same a crash leaves the same (World.touched). */
  readonly stateVersion: number;
  readonly ioCounts: IoCounts;
}

/**
 * Plays one case. `isOver`: all had ended before the crash, so a later crash is no other story. From the
 * crash on all draws depend on what the crash leaves, not on what was drawn before.
 */
export function runSmallCase(
  testCase: SmallCase,
  log: LogType,
): { failure: SimFailure | null } & CaseOutcome {
  let isFinished = false;
  const sim = new Simulation(buildOptions(testCase, log), null);
  const ioCounts = sim.disks.map(({ faults }) => faults.ioCounts);
  try {
    startScenario(sim, testCase);
    for (let i = 0; i < testCase.crashAt && !isFinished; i += 1) isFinished = !stepUnlessIdle(sim);
    sim.reseed(sim.stateVersion);
    sim.crash(testCase.isPowerCut);
    sim.restart(sim.disks.map(() => true));
    sim.readAll();
    sim.readAll();
    sim.stopCleanly();
  } catch (error) {
    return { failure: toSimFailure(error), isFinished, ioCounts };
  }
  return { failure: null, isFinished, ioCounts };
}

/** The marks of a story before each of its events, and when the last is over. Null: it fails before any crash. */
export function collectCheckpoints(
  scenario: SmallScenario,
  log: LogType,
): readonly Checkpoint[] | null {
  const sim = new Simulation(buildOptions(scenario, log), null);
  const checkpoints: Checkpoint[] = [];
  try {
    startScenario(sim, scenario);
    do {
      const ioCounts = sim.disks.map(({ faults }) => ({ ...faults.ioCounts }));
      checkpoints.push({ stateVersion: sim.stateVersion, ioCounts });
    } while (stepUnlessIdle(sim));
  } catch {
    return null;
  }
  return checkpoints;
}

function startScenario(sim: Simulation, { faults, ops }: SmallScenario): void {
  for (const { fault, leg } of faults) at(sim.disks, leg).faults.add({ ...fault });
  sim.start();
  for (const op of ops) sim.submit(op);
}

function stepUnlessIdle(sim: Simulation): boolean {
  if (sim.clock.pendingEvents === 0) return false;
  sim.advance();
  return true;
}

function buildOptions({ seed, legs, faults }: SmallScenario, log: LogType): SimOptions {
  const all = Array.from({ length: legs }, (_, leg) => leg);
  const faultFreeLeg = all.find((leg) => faults.every((legFault) => legFault.leg !== leg));
  return {
    ...smallMirrorOptions({ seed, legs }, log),
    // With a fault on each leg none is left that anybody could rely on.
    atlas: faultFreeLeg === undefined ? 'broken' : 'anchor',
    anchor: faultFreeLeg ?? 0,
    maxSectors: all.map((leg) => (leg === 0 ? 2 : 65536)),
    noDiscard: false,
    dataOffset: 0,
    storeLatencyUs: 50,
    storeFailureEvery: 0,
  };
}
