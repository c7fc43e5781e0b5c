// The workloads of `npm run bench -- disk-models`, and the result of running one.
import type { DiskKind } from './disk-model.ts';

const KIB = 2 ** 10;
const MIB = 2 ** 20;
const GIB = 2 ** 30;
const FILLED_BYTES = 128 * MIB;

interface Workload {
  readonly title: string;
  readonly pattern: 'read' | 'write' | 'randread' | 'randwrite' | 'trim';
  readonly blockBytes: number;
  readonly depth: number;
  readonly requests: number;
  /** `filled` is a range in the middle of the disk, which favors metadata at neither end. */
  readonly area: 'filled' | 'whole';
  readonly flushesEachWrite?: true;
}

const SEQUENTIAL = {
  blockBytes: MIB,
  depth: 4,
  requests: FILLED_BYTES / MIB,
  area: 'filled',
} as const;
const SCATTERED = { blockBytes: 4 * KIB, requests: 256, area: 'whole' } as const;

/** Writes everything that the workloads read, because dmiod does not read unwritten regions from a disk. */
export const PREPARATION: readonly Workload[] = [
  { title: 'Fill', pattern: 'write', ...SEQUENTIAL },
  { title: 'Scatter', pattern: 'randwrite', ...SCATTERED, depth: 16 },
];

const WORKLOADS: readonly Workload[] = [
  { title: 'Sequential read', pattern: 'read', ...SEQUENTIAL },
  { title: 'Random read, depth 1', pattern: 'randread', ...SCATTERED, depth: 1 },
  { title: 'Random read, depth 16', pattern: 'randread', ...SCATTERED, depth: 16 },
  {
    title: 'Overwrite 8 KiB and flush',
    pattern: 'randwrite',
    blockBytes: 8 * KIB,
    depth: 1,
    requests: 256,
    area: 'filled',
    flushesEachWrite: true,
  },
  {
    title: 'Discard',
    pattern: 'trim',
    ...SEQUENTIAL,
    blockBytes: FILLED_BYTES / 4,
    requests: 4,
    depth: 1,
  },
  // This comes last, so that it restores the discarded data for the next round.
  { title: 'Sequential write', pattern: 'write', ...SEQUENTIAL },
];

export function listWorkloads({ discardMs }: DiskKind): readonly Workload[] {
  return WORKLOADS.filter(({ pattern }) => pattern !== 'trim' || discardMs !== null);
}

/** Returns fio's options, apart from the target. fio picks the same random offsets in every run. */
export function buildLoadArgs(workload: Workload, { sizeBytes }: DiskKind): readonly string[] {
  const { pattern, blockBytes, depth, requests, area, flushesEachWrite = false } = workload;
  const toWholeGib = (share: number): number => Math.floor((share * sizeBytes) / GIB) * GIB;
  const [offset, size] =
    area === 'filled' ? [toWholeGib(0.5), FILLED_BYTES] : [0, toWholeGib(0.98)];
  return [
    ...[`--rw=${pattern}`, `--bs=${blockBytes}`, `--iodepth=${depth}`, '--norandommap'],
    ...[`--offset=${offset}`, `--size=${size}`, `--io_size=${requests * blockBytes}`],
    ...[`--fsync=${Number(flushesEachWrite)}`, `--end_fsync=${Number(pattern.endsWith('write'))}`],
  ];
}

/** One run of a workload. The counts are the sums over both disks. */
export interface Trial {
  readonly disk: string;
  readonly stack: string;
  readonly workload: string;
  readonly virtualMs: number;
  readonly seeks: number;
  readonly flushes: number;
}
