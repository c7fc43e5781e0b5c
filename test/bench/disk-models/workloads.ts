// Defines the clients' I/O in `npm run bench -- disk-models`, as options and replay logs for fio.
import { Prng } from '../../support/util/prng.ts';
import type { DiskKind } from './disk-model.ts';

const KIB = 2 ** 10;
const MIB = 2 ** 20;
const GIB = 2 ** 30;
const PAGE_BYTES = 8 * KIB;
const CLIENTS = 16;
/** A trial follows a warm-up with the same load, and this share of its operations. */
const WARM_UP_SHARE = 1 / 4;
/** The data that the sequential trials transfer. */
const STREAM_BYTES = 512 * MIB;
export const FILLED_BYTES = (1 + WARM_UP_SHARE) * STREAM_BYTES;
const WORKING_SET_BYTES = 8 * GIB;
/** The share of a disk that every stack has left for data. */
const WHOLE_DISK_SHARE = 0.98;

export type Phase = 'warm-up' | 'trial';

/** Returns the requests of one operation as lines of a replay log. `pickPage` returns a random offset. */
type Operation = (pickPage: () => number, prng: Prng, logOffset: number) => readonly string[];

interface Load {
  /** The arguments for fio. */
  readonly options: string;
  /** The replay logs that these name, by file name. */
  readonly logs: Readonly<Record<string, string>>;
}

export interface Workload {
  readonly id: string;
  readonly title: string;
  /** The size of an operation, if the result is a throughput. */
  readonly streamBlockBytes?: number;
  /** True if the workload stays within the working set, for which the mirror is prepared as by hours of use. */
  readonly usesWorkingSet?: true;
  /** True if the workload leaves the mirror no work to do afterward. */
  readonly isReadOnly?: true;
  countOperations(kind: DiskKind): number;
  /** `device` is the name under which fio opens the mirror. */
  buildLoad(kind: DiskKind, phase: Phase, device: string): Load;
}

/** Returns an offset at a share of the disk. The middle favors metadata at neither end. */
function locate({ sizeBytes }: DiskKind, share = 0.5): number {
  return Math.floor((share * sizeBytes) / GIB) * GIB;
}

function scale(operations: number, phase: Phase): number {
  return phase === 'trial' ? operations : operations * WARM_UP_SHARE;
}

/** Defines a pass over the filled range, in which each request is `strideBytes` after the previous one. */
function defineSequential(
  id: string,
  title: string,
  { options, blockBytes = MIB, strideBytes = blockBytes }: SequentialLoad,
): Workload {
  return {
    id,
    title,
    ...(blockBytes === strideBytes && { streamBlockBytes: blockBytes }),
    countOperations: () => STREAM_BYTES / strideBytes,
    buildLoad(kind, phase) {
      const offset = locate(kind) + (phase === 'trial' ? FILLED_BYTES - STREAM_BYTES : 0);
      const size = scale(STREAM_BYTES, phase);
      const amount = `--size=${size} --io_size=${(size / strideBytes) * blockBytes}`;
      return { options: `${options} --bs=${blockBytes} --offset=${offset} ${amount}`, logs: {} };
    },
  };
}

interface SequentialLoad {
  readonly options: string;
  readonly blockBytes?: number;
  readonly strideBytes?: number;
}

/** Defines 4 KiB requests anywhere on the disk. All such workloads use the same offsets, in the same order. */
function defineScattered(
  id: string,
  title: string,
  options: string,
  countOperations: Workload['countOperations'],
): Workload {
  return {
    id,
    title,
    countOperations,
    buildLoad(kind, phase) {
      const offsets = `--size=${locate(kind, WHOLE_DISK_SHARE)} --norandommap --randseed=${phase === 'trial' ? 1 : 2}`;
      const bytes = 4 * KIB * scale(countOperations(kind), phase);
      return { options: `${options} --bs=4k ${offsets} --io_size=${bytes}`, logs: {} };
    },
  };
}

/** Defines clients that each repeat an operation on random pages of the working set. */
function defineReplayed(
  id: string,
  title: string,
  { clients = CLIENTS, operations, operation }: ReplayedLoad,
): Workload {
  return {
    id,
    title,
    usesWorkingSet: true,
    countOperations: () => operations,
    buildLoad(kind, phase, device) {
      const prng = new Prng(phase === 'trial' ? 1 : 2);
      const pickPage = (): number =>
        locate(kind) + prng.below(WORKING_SET_BYTES / PAGE_BYTES) * PAGE_BYTES;
      const lines = Array.from({ length: clients }, () => ['add', 'open']);
      for (let i = 0; i < scale(operations, phase); i += 1)
        lines[i % clients]?.push(...operation(pickPage, prng, locate(kind) - GIB + i * PAGE_BYTES));
      const logs = Object.fromEntries(
        lines.map((own, client) => [
          `${id}.${phase}.${client}.log`,
          `fio version 2 iolog\n${[...own, 'close'].map((line) => `${device} ${line}\n`).join('')}`,
        ]),
      );
      // fio 3.33 crashes if several threads replay logs over NBD.
      const replay = `--thread=0 --read_iolog=${Object.keys(logs).join(':')} --replay_no_stall=1`;
      return { options: `--rw=randrw --bs=8k --size=1G --numjobs=${clients} ${replay}`, logs };
    },
  };
}

interface ReplayedLoad {
  readonly clients?: number;
  readonly operations: number;
  readonly operation: Operation;
}

function asReadOnly(workload: Workload): Workload {
  return { ...workload, isReadOnly: true };
}

const read = (offset: number): string => `read ${offset} ${PAGE_BYTES}`;
const write = (offset: number): string => `write ${offset} ${PAGE_BYTES}`;
const FLUSH = 'sync 0 0';

const STREAM_WRITE = { options: '--rw=write --iodepth=4 --end_fsync=1' };
export const SEQUENTIAL_WRITE = defineSequential(
  'sequential-write',
  'Sequential write',
  STREAM_WRITE,
);
export const SCATTERED_WRITE = defineScattered(
  'write-16',
  'Random write, whole disk',
  '--rw=randwrite --iodepth=16 --end_fsync=1',
  ({ isRotational }) => (isRotational ? 2048 : 4096),
);

export const MIRROR_WORKLOADS: readonly Workload[] = [
  asReadOnly(
    defineSequential('sequential-read', 'Sequential read', { options: '--rw=read --iodepth=4' }),
  ),
  SEQUENTIAL_WRITE,
  asReadOnly(
    defineReplayed('cached-read', 'Random read, 8 GiB', {
      operations: 2048,
      operation: (pickPage) => [read(pickPage())],
    }),
  ),
  defineReplayed('mixed', '70% reads and 30% writes, 8 GiB', {
    operations: 6144,
    operation: (pickPage, prng) => [
      (prng.ratio(7, 10) ? read : write)(pickPage()),
      ...(prng.ratio(1, 200) ? [FLUSH] : []),
    ],
  }),
  defineReplayed('database', 'Database transactions, 8 GiB', {
    operations: 1536,
    operation: (pickPage, _, logOffset) => [
      read(pickPage()),
      write(pickPage()),
      write(logOffset),
      FLUSH,
    ],
  }),
  defineReplayed('commit', 'Overwrite and flush, 8 GiB, depth 1', {
    clients: 1,
    operations: 1024,
    operation: (pickPage) => [write(pickPage()), FLUSH],
  }),
  asReadOnly(
    defineScattered('read', 'Random read, whole disk, depth 1', '--rw=randread', () => 512),
  ),
  asReadOnly(
    defineScattered('read-16', 'Random read, whole disk', '--rw=randread --iodepth=16', () => 2048),
  ),
  SCATTERED_WRITE,
  // This comes last, because it destroys the data that the others need.
  defineSequential('discard', 'Discard', { options: '--rw=trim', blockBytes: 32 * MIB }),
];

export const SNAPSHOT_WORKLOADS: readonly Workload[] = [
  defineSequential('snapshot-write', 'Sequential overwrite', STREAM_WRITE),
  // The writes are 8 MiB apart, so that each is the first in its chunk on both stacks.
  defineSequential('snapshot-commit', 'Overwrite 8 KiB and flush', {
    options: `--rw=write:${8 * MIB - PAGE_BYTES} --fsync=1 --end_fsync=1`,
    blockBytes: PAGE_BYTES,
    strideBytes: 8 * MIB,
  }),
];

/**
 * Returns fio's options for a request in each 4 MiB of the working set. That is the data of one block of
 * checksums, so the writes make dmiod store them all, and the reads load them.
 */
export function touchWorkingSet(kind: DiskKind, op: 'read' | 'write'): string {
  return touch(op, locate(kind), WORKING_SET_BYTES, 4 * MIB);
}

/** Returns fio's options for a write to each 64 MiB chunk of md's bitmap that `SCATTERED_WRITE` can reach. */
export function touchWholeDisk(kind: DiskKind): string {
  return touch('write', 0, locate(kind, WHOLE_DISK_SHARE), 64 * MIB);
}

function touch(op: 'read' | 'write', offset: number, size: number, strideBytes: number): string {
  const range = `--offset=${offset} --size=${size} --io_size=${(size / strideBytes) * 4 * KIB}`;
  return `--rw=${op}:${strideBytes - 4 * KIB} --bs=4k --iodepth=16 ${range}`;
}
