// Measures the sections of the published benchmark. Each section starts its own servers, so that it
// can be repeated alone.
import { rmSync } from 'node:fs';

import { pickRandomOffset, writeBlocks } from '../block-writer.ts';
import { runComparison } from '../comparison.ts';
import type { RunContext } from '../run-context.ts';
import { EMPTY_METRICS } from '../trial.ts';
import type { Cell, Metric, Metrics } from '../types.ts';
import {
  DD_LABEL,
  DEFAULT_CHUNKS,
  DIRECT_PEERS,
  DMIOD,
  FOUR_CONNECTIONS,
  LARGE_CHUNKS,
  LARGE_REGIONS,
  NO_CHECKSUMS,
  NODE_ENGINE,
  PEERS,
  VERIFY_READS,
  type CandidateSpec,
} from './candidates.ts';
import type { SectionId, WorkloadResults } from './results.ts';
import { DEVICE, withSubject, withSubjects, type Subject } from './subject.ts';
import * as workloads from './workloads.ts';
import type { Workload } from './workloads.ts';

const MIB = 2 ** 20;
const GIB = 2 ** 30;
const TIB = 2 ** 40;
/** The device for resync and scrub is this much larger than the others, so that a trial takes seconds. */
const RESYNC_SIZE_FACTOR = 4;
/** The number of random writes that a daemon's mirrors get in total before its memory is read. */
const MEMORY_WRITES = 1024;

export interface SectionContext extends RunContext {
  readonly rounds: number;
  /** The measured time of one trial. */
  readonly seconds: number;
  readonly sizeBytes: number;
}

/** The function that runs one trial, by the label of its candidate. */
type Trials = readonly (readonly [label: string, run: () => Promise<Partial<Metrics>>])[];

/**
 * Runs the trials in interleaved rounds, and returns the results of the workload `id`.
 * @throws Error if any trial fails, or if the user interrupts the run.
 */
async function compare(
  context: SectionContext,
  id: string,
  trials: Trials,
): Promise<WorkloadResults> {
  const startMs = performance.now();
  const candidates = trials.map(([label, run]) => ({
    label,
    runTrial: async () => ({ ...EMPTY_METRICS, ...(await run()) }),
  }));
  const { cells } = await runComparison(id, candidates, context.rounds, context.signal);
  context.signal.throwIfAborted();
  for (const { label, failure } of cells)
    if (failure !== null) throw new Error(`${id} failed on ${label}: ${failure}`);
  console.error(`  ${id}: ${((performance.now() - startMs) / 1000).toFixed(1)} s`);
  return { [id]: Object.fromEntries(cells.map((cell) => [cell.label, collectSeries(cell)])) };
}

/** Returns the values of each metric that the cell measured, rounded to four significant digits. */
function collectSeries({ samples }: Cell): Record<string, number[]> {
  const series = (Object.keys(EMPTY_METRICS) as Metric[]).map((metric) => {
    const values = samples.flatMap((sample) => sample[metric] ?? []);
    return [metric, values.map((value) => Number(value.toPrecision(4)))] as const;
  });
  return Object.fromEntries(series.filter(([, values]) => values.length > 0));
}

async function runChecked(workload: Workload, subject: Subject, seconds: number) {
  const metrics = await workload.run(subject, seconds);
  await subject.assertHealthy();
  return metrics;
}

/** Fills the subject's device with data, because a server can answer reads of holes without I/O. */
async function fill(subject: Subject, warmSeconds: number): Promise<void> {
  if (subject.spec.server.isOurs) await subject.createMirror();
  await workloads.overwrite(subject);
  if (warmSeconds > 0) await workloads.warmUp(subject, warmSeconds);
  await subject.flush();
}

/** A workload and the candidates that run it. */
type Step = readonly [Workload, readonly CandidateSpec[]];

/** Starts and fills every candidate that occurs in `steps`, and then runs the steps in order. */
function measureSteps(context: SectionContext, steps: readonly Step[]): Promise<WorkloadResults> {
  const { sizeBytes, seconds } = context;
  const allSpecs = [...new Set(steps.flatMap(([, specs]) => specs))];
  return withSubjects(context, allSpecs, sizeBytes, async (subjects) => {
    for (const subject of subjects) await fill(subject, seconds);
    const results: WorkloadResults = {};
    for (const [workload, specs] of steps) {
      const trials: Trials = subjects
        .filter(({ spec }) => specs.includes(spec))
        .map((subject) => [subject.spec.label, () => runChecked(workload, subject, seconds)]);
      Object.assign(results, await compare(context, workload.id, trials));
    }
    return results;
  });
}

function measureAll(
  context: SectionContext,
  specs: readonly CandidateSpec[],
  list: readonly Workload[],
) {
  return measureSteps(
    context,
    list.map((workload) => [workload, specs]),
  );
}

/** Each option runs only the workloads that it is expected to affect. */
export const OPTION_STEPS: readonly Step[] = [
  [workloads.SEQUENTIAL_READ, [DMIOD, VERIFY_READS]],
  [workloads.SEQUENTIAL_WRITE, [DMIOD, NO_CHECKSUMS]],
  [workloads.RANDOM_READ, [DMIOD, VERIFY_READS, NODE_ENGINE, FOUR_CONNECTIONS]],
  [workloads.RANDOM_WRITE, [DMIOD, NO_CHECKSUMS, NODE_ENGINE, FOUR_CONNECTIONS]],
];

/**
 * Gives every trial a new, empty device of 1 TiB. The other servers are restarted for that. dmiod
 * keeps running after a discarded trial, so that the result shows the cost of the cold device and
 * not that of the JIT compiler.
 */
function measureCold(context: SectionContext): Promise<WorkloadResults> {
  const { COLD_WRITE } = workloads;
  const measure = (subject: Subject) => runChecked(COLD_WRITE, subject, context.seconds);
  const measureNewMirror = async (subject: Subject): Promise<Partial<Metrics>> => {
    await subject.createMirror();
    const metrics = await measure(subject);
    await subject.removeMirror();
    return metrics;
  };
  return withSubjects(context, [DMIOD, LARGE_REGIONS], TIB, async (daemons) => {
    for (const daemon of daemons) await measureNewMirror(daemon);
    const others = PEERS.filter(({ server }) => !server.isOurs);
    return compare(context, COLD_WRITE.id, [
      ...daemons.map((daemon) => [daemon.spec.label, () => measureNewMirror(daemon)] as const),
      ...others.map(
        (spec) => [spec.label, () => withSubject(context, spec, TIB, measure)] as const,
      ),
    ]);
  });
}

function measureSnapshots(context: SectionContext): Promise<WorkloadResults> {
  // The store must hold every chunk of the device, in addition to its own metadata.
  const snapshotSpaceBytes = context.sizeBytes + 16 * MIB;
  const withStore = [DEFAULT_CHUNKS, LARGE_CHUNKS].map((spec) => ({
    ...spec,
    create: { ...spec.create, snapshotSpaceBytes },
  }));
  // RANDOM_WRITE measures the steady state, because FIRST_SEQUENTIAL_WRITE has copied every chunk.
  const { FIRST_RANDOM_WRITE, FIRST_SEQUENTIAL_WRITE, RANDOM_WRITE } = workloads;
  return measureAll(
    context,
    [DMIOD, ...withStore],
    [FIRST_RANDOM_WRITE, FIRST_SEQUENTIAL_WRITE, RANDOM_WRITE],
  );
}

/** Compares a resync with dd copying one leg, and a scrub with one dd reading each leg. */
function measureResync(context: SectionContext): Promise<WorkloadResults> {
  return withSubject(context, DMIOD, RESYNC_SIZE_FACTOR * context.sizeBytes, async (subject) => {
    await fill(subject, 0);
    const [source = ''] = subject.legs;
    const dd = (...args: readonly string[]): Promise<string> =>
      subject.run(['dd', 'bs=1M', `count=${subject.sizeBytes / MIB}`, 'status=none', ...args]);
    const copy = async (): Promise<Partial<Metrics>> => {
      const target = `${source}.copy`;
      const metrics = await workloads.timeUncached(subject, () =>
        dd(`if=${source}`, `of=${target}`, 'conv=fdatasync'),
      );
      rmSync(target);
      return metrics;
    };
    const readLegs = () => Promise.all(subject.legs.map((leg) => dd(`if=${leg}`, 'of=/dev/null')));
    const compareWithDd = (workload: Workload, baseline: () => Promise<Partial<Metrics>>) =>
      compare(context, workload.id, [
        [DMIOD.label, () => runChecked(workload, subject, context.seconds)],
        [DD_LABEL, baseline],
      ]);
    return {
      ...(await compareWithDd(workloads.RESYNC, copy)),
      ...(await compareWithDd(workloads.SCRUB, () => workloads.timeUncached(subject, readLegs))),
    };
  });
}

interface MemoryCase {
  readonly label: string;
  readonly mirrors: number;
  readonly sizeBytes: number;
  readonly spec?: CandidateSpec;
}

export const TWO_MIRRORS: MemoryCase = { label: '2 mirrors of 1 GiB', mirrors: 2, sizeBytes: GIB };
export const TEN_MIRRORS: MemoryCase = {
  label: '10 mirrors of 1 GiB',
  mirrors: 10,
  sizeBytes: GIB,
};
export const MEMORY_CASES: readonly MemoryCase[] = [
  { label: 'No devices', mirrors: 0, sizeBytes: GIB },
  { label: '1 mirror of 1 GiB', mirrors: 1, sizeBytes: GIB },
  TWO_MIRRORS,
  TEN_MIRRORS,
  { label: '1 mirror of 1 TiB', mirrors: 1, sizeBytes: TIB },
  { label: '1 mirror of 1 TiB without checksums', mirrors: 1, sizeBytes: TIB, spec: NO_CHECKSUMS },
  // The store is small, because dmiod allocates all of its space on both legs.
  {
    label: '1 mirror of 1 TiB with a snapshot in a store of 1 GiB',
    mirrors: 1,
    sizeBytes: TIB,
    spec: { ...DMIOD, create: { snapshotSpaceBytes: GIB } },
  },
];

/** Starts a daemon, creates the case's mirrors, writes to each, and returns the peak memory. */
function measureMemoryCase(
  context: SectionContext,
  memoryCase: MemoryCase,
): Promise<Partial<Metrics>> {
  const { mirrors, sizeBytes, spec = DMIOD } = memoryCase;
  return withSubject(context, spec, sizeBytes, async (subject) => {
    for (let i = 0; i < mirrors; i += 1) {
      const name = `${DEVICE}${i}`;
      await subject.createMirror(name);
      if (spec.create?.snapshotSpaceBytes !== undefined)
        await subject.call('snapshot-create', { name });
      const offsets = Array.from({ length: MEMORY_WRITES / mirrors }, () =>
        pickRandomOffset(sizeBytes),
      );
      await writeBlocks(subject.socket, name, offsets.values());
    }
    return runChecked(workloads.PEAK_MEMORY, subject, 0);
  });
}

/** The function that measures each section. It rejects if a server or a trial fails. */
export const SECTIONS: Readonly<
  Record<SectionId, (context: SectionContext) => Promise<WorkloadResults>>
> = {
  peers: (context) =>
    measureAll(context, PEERS, [
      workloads.SEQUENTIAL_READ,
      workloads.SEQUENTIAL_WRITE,
      workloads.RANDOM_READ,
      workloads.RANDOM_WRITE,
      workloads.FLUSHED_WRITE,
      workloads.READ_LATENCY,
      workloads.WRITE_LATENCY,
      workloads.COMMIT,
      workloads.PEAK_MEMORY,
    ]),
  cold: measureCold,
  direct: (context) =>
    measureAll(context, DIRECT_PEERS, [
      workloads.SEQUENTIAL_WRITE,
      workloads.RANDOM_READ,
      workloads.RANDOM_WRITE,
      workloads.COMMIT,
    ]),
  options: (context) => measureSteps(context, OPTION_STEPS),
  snapshots: measureSnapshots,
  resync: measureResync,
  memory: (context) =>
    compare(
      context,
      workloads.PEAK_MEMORY.id,
      MEMORY_CASES.map((memoryCase) => [
        memoryCase.label,
        () => measureMemoryCase(context, memoryCase),
      ]),
    ),
};
