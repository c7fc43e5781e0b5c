// Runs one case of the exhaustive crash test (runner/exhaustive.ts). A scenario is a few requests
// and faults on a tiny mirror, and a case is a scenario plus the event after which the daemon
// crashes. The checkpoints and I/O counts let the runner skip equivalent cases.
import { at } from '../util/at.ts';
import type { Fault, FaultKind } from '../faults/disk-faults.ts';
import type { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions, type LogType, type SimOptions } from '../harness/options.ts';
import { toSimFailure } from '../harness/scenario.ts';
import type { OpSpec } from '../harness/workload.ts';
import { Simulation } from '../harness/simulation.ts';

/** The size of the mirror that `smallMirrorOptions` describes. */
export const SECTORS = 8;

/** A fault and the leg into which it is injected. */
export interface LegFault {
  readonly fault: Readonly<Fault>;
  readonly leg: number;
}

export interface SmallCase {
  readonly legs: number;
  readonly ops: readonly OpSpec[];
  readonly faults: readonly LegFault[];
  readonly isPowerCut: boolean;
  /** The number of events before the crash. */
  readonly crashAt: number;
  readonly seed: number;
}
export type SmallScenario = Omit<SmallCase, 'crashAt'>;

/** For each leg and kind of fault, the number of bios that such a fault could have affected. */
export type IoCounts = readonly Readonly<Record<FaultKind, number>>[];

/**
 * The outcome of a case. `isFinished` means that the mirror was idle before the crash point, so
 * later crash points add nothing. `ioCounts` shows which further faults would have had no effect.
 */
export interface CaseOutcome {
  readonly isFinished: boolean;
  readonly ioCounts: IoCounts;
}

/** The state of a scenario after some number of events, without a crash. */
export interface Checkpoint {
  /**
   * Crashes at checkpoints with the same version are equivalent (see `Simulation.stateVersion`).
   */
  readonly stateVersion: number;
  readonly ioCounts: IoCounts;
}

/**
 * Runs a case: crashes the daemon, restarts it, and reads everything twice. The random generators
 * are reseeded from the state at the crash, so that equivalent crash points behave identically.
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

/**
 * Returns a checkpoint before each event of the scenario and after the last, or null if the
 * scenario fails without a crash.
 */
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
    // If every leg has a fault, clients may see errors (`broken`). Otherwise the fault-free leg
    // (`anchor`) must hide them.
    atlas: faultFreeLeg === undefined ? 'broken' : 'anchor',
    anchor: faultFreeLeg ?? 0,
    maxSectors: all.map((leg) => (leg === 0 ? 2 : 65536)),
    noDiscard: false,
    dataOffset: 0,
    storeLatencyUs: 50,
    storeFailureEvery: 0,
  };
}
