import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { at } from '../util/at.ts';
import type { FaultKind } from '../faults/disk-faults.ts';
import type { LogType } from '../harness/options.ts';
import {
  collectCheckpoints,
  runSmallCase,
  SECTORS,
  type IoCounts,
  type Checkpoint,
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

/** What clients ask for, and how all ends; the faults are still to be chosen. */
type BaseScenario = Omit<SmallScenario, 'faults'>;

/** All sequences of up to `length` requests under way at once, of two legs and of three. */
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

/** Faults of one kind on one leg. */
function listLegFaults({ ops, legs }: BaseScenario): LegFault[] {
  const kinds = FAULTS.filter(({ kind }) => kind !== 'zeroes' || hasZeroes(ops));
  return Array.from({ length: legs }, (_, leg) => kinds.map((fault) => ({ fault, leg }))).flat();
}

/** Plays every story of up to `length` requests and `most` faults. Returns how many cases failed. */
export function runExhaustive(length: number, maxFaults: number, log: LogType): number {
  const stats: ExhaustiveStats = { scenarios: 0, cases: 0, executed: 0, failed: 0 };
  for (const base of generateBaseScenarios(length)) {
    new ExhaustiveRunner(base, log, stats, (line) => console.log(line)).run(maxFaults);
  }
  const { scenarios, cases, executed, failed } = stats;
  console.log(
    `${scenarios} small stories, ${cases} cases, ${executed} of them played, ${failed} failed`,
  );
  return failed;
}

export interface ExhaustiveStats {
  scenarios: number;
  cases: number;
  executed: number;
  failed: number;
}

/**
 * Every choice of up to `most` faults with a crash after every event. Counted, not played, is a case
 * - whose added fault would have struck nothing: it is the case without it, event by event. The draws
 *   are the base's, and a fault that strikes nothing changes nothing;
 * - whose last event before the crash has changed nothing that a crash leaves: it is the one before.
 * `tell` gets what failed.
 */
export class ExhaustiveRunner {
  private readonly base: BaseScenario;
  private readonly log: LogType;
  private readonly stats: ExhaustiveStats;
  private readonly report: (line: string) => void;
  /** What would be left out is played all the same, and held against what it is said to be. */
  private readonly verifiesPruning: boolean;

  constructor(
    base: BaseScenario,
    log: LogType,
    stats: ExhaustiveStats,
    report: (line: string) => void,
    verifiesPruning = false,
  ) {
    this.base = base;
    this.log = log;
    this.stats = stats;
    this.report = report;
    this.verifiesPruning = verifiesPruning;
  }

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
      // A sticky fault twice is that fault.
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

  /** One choice of faults; `same`: the case that this one is the same as, as far as is known. */
  private runScenario(
    faults: readonly LegFault[],
    findEquivalent: (crashAt: number) => CaseOutcome | undefined,
  ): CaseOutcome[] {
    const { stats } = this;
    const outcomes: CaseOutcome[] = [];
    let checkpoints: readonly Checkpoint[] | null | undefined;
    stats.scenarios += 1;
    for (let crashAt = 0; ; crashAt += 1) {
      stats.cases += 1;
      let predicted = findEquivalent(crashAt);
      if (predicted === undefined && crashAt > 0) {
        checkpoints ??= collectCheckpoints({ ...this.base, faults }, this.log);
        predicted = this.reusePreviousOutcome(checkpoints, at(outcomes, crashAt - 1), crashAt);
      }
      const outcome = predicted ?? this.runCase(faults, crashAt);
      if (outcome === null) return outcomes;
      if (predicted !== undefined && this.verifiesPruning)
        this.verifyPrediction(predicted, faults, crashAt);
      outcomes.push(outcome);
      if (outcome.isFinished) return outcomes;
    }
  }

  /** The event before this crash has changed nothing that a crash leaves: it is the crash `before`. */
  private reusePreviousOutcome(
    checkpoints: readonly Checkpoint[] | null,
    previous: CaseOutcome,
    crashAt: number,
  ): CaseOutcome | undefined {
    // Legs with metadata are read and written by more than the disks' own draws.
    if (checkpoints === null || this.log !== 'core') return undefined;
    const isFinished = crashAt === checkpoints.length;
    const atPrevious = at(checkpoints, crashAt - 1);
    const atCurrent = isFinished ? atPrevious : at(checkpoints, crashAt);
    if (atCurrent.stateVersion !== atPrevious.stateVersion) return undefined;
    return {
      isFinished,
      ioCounts: addIoCounts(previous.ioCounts, atPrevious.ioCounts, atCurrent.ioCounts),
    };
  }

  /** Null: it failed. */
  private runCase(faults: readonly LegFault[], crashAt: number): CaseOutcome | null {
    this.stats.executed += 1;
    const testCase = { ...this.base, faults, crashAt };
    const { failure, isFinished, ioCounts } = runSmallCase(testCase, this.log);
    if (failure === null) return { isFinished, ioCounts };
    this.stats.failed += 1;
    this.report(`${JSON.stringify(testCase)} failed: ${failure.message}`);
    return null;
  }

  private verifyPrediction(
    predicted: CaseOutcome,
    faults: readonly LegFault[],
    crashAt: number,
  ): void {
    const actual = JSON.stringify(this.runCase(faults, crashAt));
    if (actual === JSON.stringify(predicted)) return;
    this.stats.failed += 1;
    this.report(
      `not the same: ${JSON.stringify({ faults, crashAt, known: predicted })} and ${actual}`,
    );
  }
}

/** What was asked after the crash is the same; what was asked before it has become more. */
function addIoCounts(previous: IoCounts, atPrevious: IoCounts, atCurrent: IoCounts): IoCounts {
  return previous.map((all, leg) => {
    const [a, b] = [at(atPrevious, leg), at(atCurrent, leg)];
    const sum = (kind: FaultKind): number => all[kind] + b[kind] - a[kind];
    return {
      read: sum('read'),
      write: sum('write'),
      flush: sum('flush'),
      zeroes: sum('zeroes'),
    };
  });
}

/** Undefined: nobody knows, as the other story was over before. */
function wouldTrigger(
  outcome: CaseOutcome | undefined,
  { fault, leg }: LegFault,
  times: number,
): boolean {
  return outcome === undefined || at(outcome.ioCounts, leg)[fault.kind] >= times;
}

/** Only clients ask for zeroes or a discard here: without such a request this fault is none. */
function hasZeroes(ops: readonly OpSpec[]): boolean {
  return ops.some(isZeroing);
}

function isZeroing({ op }: OpSpec): boolean {
  return op === REQ_OP.WRITE_ZEROES || op === REQ_OP.DISCARD;
}

function* generateOpSequences(length: number): Generator<readonly OpSpec[]> {
  yield [];
  if (length === 0) return;
  for (const op of OPS) for (const rest of generateOpSequences(length - 1)) yield [op, ...rest];
}
