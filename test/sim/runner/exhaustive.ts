/*
 * Tests the mirror in all small scenarios, as a complement to the simulator's random ones.
 *
 * A base scenario consists of a number of legs, a short sequence of concurrent requests, and a type
 * of crash (a kill or a power cut). A scenario adds up to two disk faults to a base scenario. A
 * case adds the crash point `crashAt`, which is the number of events before the crash.
 * scenarios/small-case.ts runs a single case and applies the checkers.
 *
 * I/O counts say how many requests of each type each leg has executed.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { at } from '../util/at.ts';
import {
  runSmallCase,
  SECTORS,
  type LegFault,
  type SmallScenario,
  type CaseOutcome,
} from '../scenarios/small-case.ts';
import type { OpSpec } from '../harness/workload.ts';

const LEG_COUNTS = [2, 3];

const OPS: readonly OpSpec[] = [
  { op: REQ_OP.WRITE, flags: REQ_FLAG.NONE, sector: 0, sectors: 2 },
  { op: REQ_OP.WRITE, flags: REQ_FLAG.NONE, sector: 1, sectors: 4 },
  { op: REQ_OP.WRITE, flags: REQ_FLAG.FUA, sector: 0, sectors: 3 },
  { op: REQ_OP.WRITE_ZEROES, flags: REQ_FLAG.NONE, sector: 0, sectors: 2 },
  { op: REQ_OP.DISCARD, flags: REQ_FLAG.NONE, sector: 1, sectors: 2 },
  { op: REQ_OP.READ, flags: REQ_FLAG.NONE, sector: 0, sectors: 4 },
  { op: REQ_OP.FLUSH, flags: REQ_FLAG.NONE, sector: 0, sectors: 0 },
];

const WHOLE_DEVICE = { first: 0, last: SECTORS - 1 };
const FAULTS: readonly LegFault['fault'][] = [
  { kind: 'write', errno: ERRNO.EIO, remaining: 1, ...WHOLE_DEVICE },
  { kind: 'read', errno: ERRNO.EIO, remaining: Infinity, ...WHOLE_DEVICE },
  { kind: 'flush', errno: ERRNO.EIO, remaining: 1, ...WHOLE_DEVICE },
  { kind: 'zeroes', errno: ERRNO.EOPNOTSUPP, remaining: Infinity, ...WHOLE_DEVICE },
];

/** A scenario whose faults have not been chosen yet. */
type BaseScenario = Omit<SmallScenario, 'faults'>;

/**
 * Generates every sequence of up to `length` requests, for two and three legs and for both types of
 * crash.
 */
export function* generateBaseScenarios(length: number): Generator<BaseScenario> {
  let seed = 0;
  for (const legs of LEG_COUNTS) {
    for (const ops of generateOpSequences(length)) {
      for (const isPowerCut of [false, true]) {
        seed += 1;
        yield { legs, ops, isPowerCut, seed };
      }
    }
  }
}

/**
 * Returns every combination of one fault and one leg. Omits the fault that rejects WRITE_ZEROES and
 * DISCARD if the scenario has no such request.
 */
function listLegFaults({ ops, legs }: BaseScenario): LegFault[] {
  const kinds = FAULTS.filter(({ kind }) => kind !== 'zeroes' || hasZeroes(ops));
  return Array.from({ length: legs }, (_, leg) => kinds.map((fault) => ({ fault, leg }))).flat();
}

/**
 * Runs every scenario with up to `length` requests and `maxFaults` faults, and prints the failures
 * and a summary. Returns the number of failed cases.
 */
export function runExhaustive(length: number, maxFaults: number): number {
  const stats: ExhaustiveStats = { scenarios: 0, cases: 0, executed: 0, failed: 0 };
  for (const base of generateBaseScenarios(length)) {
    new ExhaustiveRunner(base, stats, (line) => console.log(line)).run(maxFaults);
  }
  const { scenarios, cases, executed, failed } = stats;
  console.log(
    `${scenarios} small scenarios, ${cases} cases, ${executed} executed, ${failed} failed`,
  );
  return failed;
}

/**
 * Counters of an exhaustive run. `cases` includes the pruned cases, and `executed` does not, unless
 * pruning is being verified.
 */
export interface ExhaustiveStats {
  scenarios: number;
  cases: number;
  executed: number;
  failed: number;
}

/**
 * Runs one base scenario with every choice of faults and a crash after every event, and passes a
 * line for each failure to `report`.
 *
 * A case is pruned (counted but not executed) if one of its faults would never trigger. Adding a
 * fault does not change the simulator's random choices, such as latencies, so the case is identical
 * to the one without that fault.
 */
export class ExhaustiveRunner {
  private readonly base: BaseScenario;
  private readonly stats: ExhaustiveStats;
  private readonly report: (line: string) => void;
  /** If true, pruned cases are executed anyway and compared with their predicted outcomes. */
  private readonly verifiesPruning: boolean;

  constructor(
    base: BaseScenario,
    stats: ExhaustiveStats,
    report: (line: string) => void,
    verifiesPruning = false,
  ) {
    this.base = base;
    this.stats = stats;
    this.report = report;
    this.verifiesPruning = verifiesPruning;
  }

  /** Runs all scenarios with up to `maxFaults` faults, which must be 0, 1 or 2. */
  run(maxFaults: number): void {
    const faultFree = this.runScenario([], () => undefined);
    if (maxFaults < 1) return;
    const legFaults = listLegFaults(this.base);
    const singles = legFaults.map((fault) =>
      this.runScenario([fault], (crashAt) =>
        wouldTrigger(faultFree[crashAt], fault, 1) ? undefined : faultFree[crashAt],
      ),
    );
    if (maxFaults < 2) return;
    for (const [i, fault] of legFaults.entries()) {
      const single = at(singles, i);
      // Only a one-time fault is worth injecting twice. Repeating a permanent fault changes
      // nothing.
      if (fault.fault.remaining === 1) {
        this.runScenario([fault, fault], (crashAt) =>
          wouldTrigger(single[crashAt], fault, 2) ? undefined : single[crashAt],
        );
      }
      for (let j = i + 1; j < legFaults.length; j += 1) {
        const other = at(legFaults, j);
        const second = at(singles, j);
        this.runScenario([fault, other], (crashAt) => {
          if (!wouldTrigger(single[crashAt], other, 1)) return single[crashAt];
          return wouldTrigger(second[crashAt], fault, 1) ? undefined : second[crashAt];
        });
      }
    }
  }

  /**
   * Runs one choice of faults with every crash point, and returns the outcomes indexed by crash
   * point. Stops at the first failure. `findEquivalent` returns the outcome of an equivalent case
   * with fewer faults, or undefined if none is known.
   */
  private runScenario(
    faults: readonly LegFault[],
    findEquivalent: (crashAt: number) => CaseOutcome | undefined,
  ): CaseOutcome[] {
    const { stats } = this;
    const outcomes: CaseOutcome[] = [];
    stats.scenarios += 1;
    for (let crashAt = 0; ; crashAt += 1) {
      stats.cases += 1;
      const predicted = findEquivalent(crashAt);
      const outcome = predicted ?? this.runCase(faults, crashAt);
      if (outcome === null) return outcomes;
      if (predicted !== undefined && this.verifiesPruning)
        this.verifyPrediction(predicted, faults, crashAt);
      outcomes.push(outcome);
      if (outcome.isFinished) return outcomes;
    }
  }

  /** Executes one case. Returns its outcome, or reports the failure and returns null. */
  private runCase(faults: readonly LegFault[], crashAt: number): CaseOutcome | null {
    this.stats.executed += 1;
    const testCase = { ...this.base, faults, crashAt };
    const { failure, isFinished, ioCounts } = runSmallCase(testCase);
    if (failure === null) return { isFinished, ioCounts };
    this.stats.failed += 1;
    this.report(`${JSON.stringify(testCase)} failed: ${failure.message}`);
    return null;
  }

  /** Executes a pruned case, and reports a failure if the outcome differs from `predicted`. */
  private verifyPrediction(
    predicted: CaseOutcome,
    faults: readonly LegFault[],
    crashAt: number,
  ): void {
    const actual = JSON.stringify(this.runCase(faults, crashAt));
    if (actual === JSON.stringify(predicted)) return;
    this.stats.failed += 1;
    this.report(
      `wrong prediction: ${JSON.stringify({ faults, crashAt, predicted })}, actual: ${actual}`,
    );
  }
}

/**
 * Returns true if the fault would trigger at least `times` times, judging by the I/O counts of a
 * case without that fault. Also returns true if `outcome` is undefined, which means that the
 * scenario without the fault ended before this crash point. Nothing can be predicted then, so the
 * case must be executed.
 */
function wouldTrigger(
  outcome: CaseOutcome | undefined,
  { fault, leg }: LegFault,
  times: number,
): boolean {
  return outcome === undefined || at(outcome.ioCounts, leg)[fault.kind] >= times;
}

/**
 * Returns true if a request can trigger the `zeroes` fault. In these scenarios, only clients issue
 * WRITE_ZEROES and DISCARD.
 */
function hasZeroes(ops: readonly OpSpec[]): boolean {
  return ops.some(isZeroing);
}

function isZeroing({ op }: OpSpec): boolean {
  return op === REQ_OP.WRITE_ZEROES || op === REQ_OP.DISCARD;
}

/** Generates every sequence of zero to `length` requests from `OPS`, with repetitions. */
function* generateOpSequences(length: number): Generator<readonly OpSpec[]> {
  yield [];
  if (length === 0) return;
  for (const op of OPS) for (const rest of generateOpSequences(length - 1)) yield [op, ...rest];
}
