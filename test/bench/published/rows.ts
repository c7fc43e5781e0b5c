// Computes the figures of the tables and the chart from the results.
import type { DiskKind } from '../disk-models/disk-model.ts';
import { REBUILD_WINDOW, type Experiment } from '../disk-models/experiments.ts';
import { MIRROR_WORKLOADS, SNAPSHOT_WORKLOADS, type Workload } from '../disk-models/workloads.ts';
import { KERNEL_STACKS, KERNEL_WORKLOADS } from '../kernel-path/measure.ts';
import { median } from '../stats.ts';
import type { DiskResults, KernelPathResults } from './results.ts';

export const STACK_LABELS = {
  dmiod: 'dmiod',
  md: 'md',
  lvm: 'LVM integrity',
  thin: 'LVM thin',
} as const;
type StackId = keyof typeof STACK_LABELS;

/** One figure for each of several stacks. */
export interface Row {
  readonly id: string;
  readonly title: string;
  readonly unit: string;
  readonly isHigherBetter: boolean;
  /** The first stack is dmiod. A value is NaN if it was not measured. */
  readonly values: readonly { readonly stack: StackId; readonly value: number }[];
}

const HOUR_MS = 3_600_000;

/** Returns the median cost of a request, as instructions or as bytes written. */
export function listKernelPathRows(
  { rounds }: KernelPathResults,
  metric: 'instructions' | 'writeAmplification',
): readonly Row[] {
  const [unit, divisor] =
    metric === 'instructions' ? ['1,000 instructions', 1000] : ['bytes per client byte', 1];
  return Object.entries(KERNEL_WORKLOADS).map(([id, title]) => ({
    id,
    title,
    unit,
    isHigherBetter: false,
    values: KERNEL_STACKS.map((stack) => {
      const own = rounds.filter((one) => one.stack === stack && one.workload === id);
      return { stack, value: median(own.map((one) => one[metric])) / divisor };
    }),
  }));
}

/** Returns the rows of one kind of disk, for each table. */
export function listDiskRows({ trials }: DiskResults, kind: DiskKind) {
  const convert = (
    workload: string,
    rival: Experiment['stack'],
    toValue: (virtualMs: number, stack: StackId) => number,
  ): Row['values'] =>
    (['dmiod', rival] as const).map((stack) => {
      const trial = trials.find(
        (one) => one.disk === kind.label && one.stack === stack && one.workload === workload,
      );
      return { stack, value: toValue(trial?.virtualMs ?? NaN, stack) };
    });

  const defineRate = (workload: Workload, rival: Experiment['stack']): Row => {
    const { id, title, streamBlockBytes } = workload;
    const count = workload.countOperations(kind);
    const [unit, amount] =
      streamBlockBytes === undefined ? ['op/s', count] : ['MB/s', (count * streamBlockBytes) / 1e6];
    const values = convert(id, rival, (ms) => (1000 * amount) / ms);
    return { id, title, unit, isHigherBetter: true, values };
  };

  const windowBytes = REBUILD_WINDOW.endBytes - REBUILD_WINDOW.startBytes;
  /** Extrapolates a rebuild. md copies the whole disk, and dmiod only the share that has been written. */
  const defineRebuild = (percent: number): Row => ({
    id: `rebuild-${percent}`,
    title: `Rebuild, ${percent}% written`,
    unit: 'hours, extrapolated',
    isHigherBetter: false,
    values: convert('rebuild', 'md', (ms, stack) => {
      const copiedBytes = kind.sizeBytes * (stack === 'dmiod' ? percent / 100 : 1);
      return ((copiedBytes / windowBytes) * ms) / HOUR_MS;
    }),
  });

  const maintenance: readonly Row[] = [
    {
      id: 'create',
      title: 'New mirror is usable',
      unit: 'seconds',
      isHigherBetter: false,
      values: convert('create', 'md', (ms) => ms / 1000),
    },
    {
      id: 'rebuild',
      title: 'Rebuild rate',
      unit: 'MB/s',
      isHigherBetter: true,
      values: convert('rebuild', 'md', (ms) => windowBytes / 1000 / ms),
    },
    defineRebuild(25),
    defineRebuild(100),
  ];
  return {
    mirror: MIRROR_WORKLOADS.map((workload) => defineRate(workload, 'md')),
    maintenance,
    snapshots: SNAPSHOT_WORKLOADS.map((workload) => defineRate(workload, 'thin')),
  };
}
