// Runs one case of the exhaustive crash test (runner/exhaustive.ts) on simulated disks.
//
// A scenario is a few concurrent requests and disk faults on a tiny mirror. An event is one
// callback of the simulated clock, such as the completion of a disk request. A case is a scenario
// plus the number of events after which the daemon crashes. The simulation's checkers verify each
// reply and the disks' content throughout.
//
// The I/O counts let the exhaustive test skip equivalent cases.
import { at } from '../util/at.ts';
import type { Fault, FaultKind } from '../faults/disk-faults.ts';
import type { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions, type SimOptions } from '../harness/options.ts';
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
  /** The number of legs. */
  readonly legs: number;
  readonly ops: readonly OpSpec[];
  readonly faults: readonly LegFault[];
  /**
   * True if the crash also drops the disks' volatile caches. Otherwise only the daemon is killed.
   */
  readonly isPowerCut: boolean;
  /** The number of events before the crash. */
  readonly crashAt: number;
  readonly seed: number;
}
export type SmallScenario = Omit<SmallCase, 'crashAt'>;

/** For each leg and kind of fault, the number of bios that such a fault could have affected. */
type IoCounts = readonly Readonly<Record<FaultKind, number>>[];

/**
 * The outcome of a case. `isFinished` means that the mirror was idle before the crash point, so
 * later crash points add nothing. `ioCounts` covers the whole case, including the restart. A count
 * of 0 shows that adding such a fault would have had no effect.
 */
export interface CaseOutcome {
  readonly isFinished: boolean;
  readonly ioCounts: IoCounts;
}

/**
 * Runs a case: submits the requests, crashes the daemon after `crashAt` events, restarts it with
 * all legs, reads the whole mirror twice, and stops cleanly. A failed check is returned as
 * `failure` instead of being thrown.
 *
 * An interrupted write may leave the old or the new data, so the first read may return either. The
 * second read, which another leg may serve, checks that the data then stays the same (invariant
 * I6).
 */
export function runSmallCase(testCase: SmallCase): { failure: SimFailure | null } & CaseOutcome {
  let isFinished = false;
  const sim = new Simulation(buildOptions(testCase), null);
  const ioCounts = sim.disks.map(({ faults }) => faults.ioCounts);
  try {
    startScenario(sim, testCase);
    for (let i = 0; i < testCase.crashAt && !isFinished; i += 1) isFinished = !stepUnlessIdle(sim);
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

/** Injects the faults, starts the mirror, and submits all requests at once. */
function startScenario(sim: Simulation, { faults, ops }: SmallScenario): void {
  for (const { fault, leg } of faults) at(sim.disks, leg).faults.add({ ...fault });
  sim.start();
  // The scenarios without requests cover the crashes during the start.
  if (ops.length > 0) sim.runUntilIdle();
  for (const op of ops) sim.submit(op);
}

/** Runs the next event or timer and returns true. Returns false if only timers remain. */
function stepUnlessIdle(sim: Simulation): boolean {
  if (sim.clock.pendingEvents === 0) return false;
  sim.advance();
  return true;
}

/**
 * Returns the simulator options for a scenario.
 *
 * `atlas` is the fault mode, from which the checkers decide whether a client may see an error. If
 * some leg has no fault, the mode is `anchor` and that leg is called the anchor: the mirror must
 * use it to hide the faults from clients. If every leg has a fault, the mode is `broken`, which
 * allows errors but never wrong data.
 *
 * Leg 0 accepts at most two sectors per request, and the other legs have no practical limit. A
 * longer request is therefore split on leg 0 only, and a crash or a fault can hit between its
 * parts.
 */
function buildOptions({ seed, legs, faults }: SmallScenario): SimOptions {
  const all = Array.from({ length: legs }, (_, leg) => leg);
  const faultFreeLeg = all.find((leg) => faults.every((legFault) => legFault.leg !== leg));
  return {
    ...smallMirrorOptions({ seed, legs }),
    atlas: faultFreeLeg === undefined ? 'broken' : 'anchor',
    anchor: faultFreeLeg ?? 0,
    maxSectors: all.map((leg) => (leg === 0 ? 2 : 65536)),
    noDiscard: false,
    // Passes of the bitmap cleaner would multiply the crash points.
    cleanAfterMs: 5000,
  };
}
