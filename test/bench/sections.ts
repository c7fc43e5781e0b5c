// Measures the sections of the benchmark. Each section starts its own servers, so that it
// can be repeated alone.
import { rmSync } from 'node:fs';

import { pickRandomOffset, writeBlocks } from './block-writer.ts';
import {
  DD_LABEL,
  DMIOD,
  labelBaseline,
  MIRRORS,
  NO_CHECKSUMS,
  NODE_ENGINE,
  PEERS,
  UNVERIFIED_READS,
  WITH_SNAPSHOT,
  type CandidateSpec,
} from './candidates.ts';
import type { Layout } from './layouts.ts';
import type { Metrics, SectionId, WorkloadResults } from './results.ts';
import { defineTrial, runRounds, type Trial } from './rounds.ts';
import type { RunContext } from './run-context.ts';
import { DEVICE } from './servers.ts';
import { withSubject, withSubjects, type Subject } from './subject.ts';
import { measureInSlices } from './time-slices.ts';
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
  /** If set, the sections of `defineSection` run only the workloads with these IDs. */
  readonly only?: readonly string[] | undefined;
  /** Set in an A/B comparison. `dist` is the directory of the build to compare with. */
  readonly baseline?: { readonly dist: string; readonly startsFirst: boolean };
}

/** Measures a section. Rejects if a server or a trial fails. */
export type Section = (context: SectionContext) => Promise<WorkloadResults>;

/**
 * Returns the candidates to measure. An A/B comparison replaces each configuration of dmiod by a
 * pair, one for each build, and omits the other servers.
 */
function selectCandidates<T extends CandidateSpec>(
  { baseline }: SectionContext,
  specs: readonly T[],
): readonly T[] {
  if (baseline === undefined) return specs;
  return specs.flatMap((spec) => {
    if (!spec.server.isDmiod) return [];
    const before = { ...spec, label: labelBaseline(spec.label), dist: baseline.dist };
    return baseline.startsFirst ? [before, spec] : [spec, before];
  });
}

async function runChecked(workload: Workload, subject: Subject, seconds: number) {
  const metrics = await workload.run(subject, seconds);
  await subject.assertHealthy();
  return metrics;
}

/** Fills the subject's device with data, because a server can answer reads of holes without I/O. */
async function fill(subject: Subject, warmSeconds: number): Promise<void> {
  if (subject.spec.server.isDmiod) await subject.createMirror();
  await workloads.overwrite(subject);
  if (warmSeconds > 0) await workloads.warmUp(subject, warmSeconds);
  await subject.flush();
}

/** A workload and the candidates that run it. */
type Step = readonly [Workload, readonly CandidateSpec[]];

function listSteps(specs: readonly CandidateSpec[], list: readonly Workload[]): Step[] {
  return list.map((workload) => [workload, specs]);
}

/** Returns the trials of one round of a step. `subjects` may include those of other steps. */
function listTrials(
  context: SectionContext,
  [workload, specs]: Step,
  subjects: readonly Subject[],
): Trial[] {
  const { seconds, baseline } = context;
  const { steadyLoad } = workload;
  return specs.flatMap((spec) => {
    const labels = [spec.label, labelBaseline(spec.label)];
    const builds = subjects.filter((subject) => labels.includes(subject.spec.label));
    if (baseline !== undefined && steadyLoad !== undefined && builds.length > 0)
      return [() => measureInSlices(builds, steadyLoad, seconds)];
    return builds.map((subject) =>
      defineTrial(subject.spec.label, () => runChecked(workload, subject, seconds)),
    );
  });
}

/** Starts and fills every candidate that occurs in `steps`, and then runs the steps in order. */
function measureSteps(context: SectionContext, steps: readonly Step[]): Promise<WorkloadResults> {
  const allSpecs = selectCandidates(context, [...new Set(steps.flatMap(([, specs]) => specs))]);
  return withSubjects(context, allSpecs, context.sizeBytes, async (subjects) => {
    for (const subject of subjects) await fill(subject, context.seconds);
    const results: WorkloadResults = {};
    for (const step of steps) {
      const [{ id }] = step;
      console.error(`  ${id}`);
      Object.assign(results, await runRounds(context, id, listTrials(context, step, subjects)));
    }
    return results;
  });
}

/** Defines a section whose steps do not depend on each other, so that the user can select some. */
function defineSection(steps: readonly Step[]): Section {
  const ids = steps.map(([{ id }]) => id);
  return (context) => {
    const { only = ids } = context;
    const unknown = only.find((id) => !ids.includes(id));
    if (unknown !== undefined)
      throw new Error(`the section has no workload "${unknown}". Choose from ${ids.join(',')}`);
    const selected = steps.filter(([{ id }]) => only.includes(id));
    return measureSteps(context, selected);
  };
}

/** Each option runs only the workloads that it is expected to affect. */
export const OPTION_STEPS: readonly Step[] = [
  [workloads.SEQUENTIAL_WRITE, [DMIOD, NO_CHECKSUMS]],
  [workloads.RANDOM_READ, [DMIOD, UNVERIFIED_READS]],
  [workloads.RANDOM_WRITE, [DMIOD, NO_CHECKSUMS, NODE_ENGINE]],
];

/**
 * Gives every trial a new, empty device of 1 TiB. The other servers are restarted for that. dmiod
 * keeps running after a discarded trial, so that the result shows the cost of the cold device and
 * not that of the JIT compiler.
 */
function measureCold(context: SectionContext): Promise<WorkloadResults> {
  const { COLD_WRITE } = workloads;
  const measure = (subject: Subject) => runChecked(COLD_WRITE, subject, context.seconds);
  const measureNewMirror = async (subject: Subject): Promise<Metrics> => {
    await subject.createMirror();
    const metrics = await measure(subject);
    await subject.removeMirror();
    return metrics;
  };
  const specs = selectCandidates(context, MIRRORS);
  const daemonSpecs = specs.filter(({ server }) => server.isDmiod);
  return withSubjects(context, daemonSpecs, TIB, async (daemons) => {
    for (const daemon of daemons) await measureNewMirror(daemon);
    const trials = specs.map((spec) => {
      const daemon = daemons.find((subject) => subject.spec === spec);
      return defineTrial(spec.label, () =>
        daemon === undefined ? withSubject(context, spec, TIB, measure) : measureNewMirror(daemon),
      );
    });
    return runRounds(context, COLD_WRITE.id, trials);
  });
}

function measureSnapshots(context: SectionContext): Promise<WorkloadResults> {
  // The store must hold every chunk of the device, in addition to its own metadata.
  const snapshotSpaceBytes = context.sizeBytes + 16 * MIB;
  const withStore = { ...WITH_SNAPSHOT, create: { snapshotSpaceBytes } };
  // RANDOM_WRITE measures the steady state, because FIRST_SEQUENTIAL_WRITE has copied every chunk.
  const { FIRST_RANDOM_WRITE, FIRST_SEQUENTIAL_WRITE, RANDOM_WRITE } = workloads;
  const list = [FIRST_RANDOM_WRITE, FIRST_SEQUENTIAL_WRITE, RANDOM_WRITE];
  return measureSteps(context, listSteps([DMIOD, withStore], list));
}

function runDd(subject: Subject, ...args: readonly string[]): Promise<string> {
  return subject.run(['dd', 'bs=1M', `count=${subject.sizeBytes / MIB}`, 'status=none', ...args]);
}

/** The baseline of a resync: dd copies one leg to a new file. */
async function copyLeg(subject: Subject): Promise<Metrics> {
  const [source = ''] = subject.legs;
  const target = `${source}.copy`;
  const metrics = await workloads.timeUncached(subject, () =>
    runDd(subject, `if=${source}`, `of=${target}`, 'conv=fdatasync'),
  );
  rmSync(target);
  return metrics;
}

/** The baseline of a scrub: one dd reads each leg. */
function readLegs(subject: Subject): Promise<Metrics> {
  return workloads.timeUncached(subject, () =>
    Promise.all(subject.legs.map((leg) => runDd(subject, `if=${leg}`, 'of=/dev/null'))),
  );
}

function measureResync(context: SectionContext): Promise<WorkloadResults> {
  const specs = selectCandidates(context, [DMIOD]);
  return withSubjects(context, specs, RESYNC_SIZE_FACTOR * context.sizeBytes, async (subjects) => {
    for (const subject of subjects) await fill(subject, 0);
    // An A/B comparison has no use for dd.
    const ddSubjects = context.baseline === undefined ? subjects : [];
    const compareWithDd = (workload: Workload, measureDd: typeof copyLeg) =>
      runRounds(context, workload.id, [
        ...listTrials(context, [workload, [DMIOD]], subjects),
        ...ddSubjects.map((subject) => defineTrial(DD_LABEL, () => measureDd(subject))),
      ]);
    return {
      ...(await compareWithDd(workloads.RESYNC, copyLeg)),
      ...(await compareWithDd(workloads.SCRUB, readLegs)),
    };
  });
}

interface MemoryCase extends CandidateSpec {
  readonly mirrors: number;
  readonly sizeBytes: number;
}

const SMALL_MIRROR = { ...DMIOD, mirrors: 1, sizeBytes: GIB };
const LARGE_MIRROR = { ...DMIOD, mirrors: 1, sizeBytes: TIB };
export const MEMORY_CASES: readonly MemoryCase[] = [
  { ...SMALL_MIRROR, label: 'No devices', mirrors: 0 },
  { ...SMALL_MIRROR, label: '1 mirror of 1 GiB' },
  { ...SMALL_MIRROR, label: '10 mirrors of 1 GiB', mirrors: 10 },
  { ...LARGE_MIRROR, label: '1 mirror of 1 TiB' },
  // The store is small, because dmiod allocates all of its space on both legs.
  {
    ...LARGE_MIRROR,
    label: '1 mirror of 1 TiB with a snapshot in a store of 1 GiB',
    create: { snapshotSpaceBytes: GIB },
  },
];

/** Starts a daemon, creates the case's mirrors, writes to each, and returns the peak memory. */
function measureMemoryCase(context: SectionContext, spec: MemoryCase): Promise<Metrics> {
  const { mirrors, sizeBytes } = spec;
  return withSubject(context, spec, sizeBytes, async (subject) => {
    for (let i = 0; i < mirrors; i += 1) {
      const name = `${DEVICE}${i}`;
      await subject.createMirror(name);
      if (spec.create?.snapshotSpaceBytes !== undefined)
        await subject.call('snapshot-create', { name });
      const offsets = Array.from({ length: MEMORY_WRITES / mirrors }, () =>
        pickRandomOffset(sizeBytes),
      );
      await writeBlocks(subject.socket, name, offsets);
    }
    return runChecked(workloads.PEAK_MEMORY, subject, 0);
  });
}

function measureMemory(context: SectionContext): Promise<WorkloadResults> {
  const trials = selectCandidates(context, MEMORY_CASES).map((spec) =>
    defineTrial(spec.label, () => measureMemoryCase(context, spec)),
  );
  return runRounds(context, workloads.PEAK_MEMORY.id, trials);
}

function defineDeployment(layout: Layout): Section {
  const specs = MIRRORS.map((spec) => ({ ...spec, layout }));
  return defineSection(listSteps(specs, workloads.HEADLINE));
}

export const SECTIONS: Readonly<Record<SectionId, Section>> = {
  disks: defineDeployment('disks'),
  filesystems: defineDeployment('filesystems'),
  pair: defineDeployment('pair'),
  peers: defineSection(listSteps(PEERS, [...workloads.THROUGHPUT, workloads.PEAK_MEMORY])),
  cold: measureCold,
  options: defineSection(OPTION_STEPS),
  snapshots: measureSnapshots,
  resync: measureResync,
  memory: measureMemory,
};
