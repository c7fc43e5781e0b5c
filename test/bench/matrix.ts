// Defines the rows of the benchmark's throughput table. A row is a workload (access pattern,
// request size and queue depth) combined with a setup (legs, connections, transport, CPU pinning,
// and FUA or FLUSH). A matrix is a list of rows.
//
// The `standard` matrix varies one or two settings at a time around DEFAULT_SETUP (one leg, one
// connection, Unix socket, no CPU pinning). The `quick` matrix contains only the most informative
// rows.
import type { LegCount, Load, Pattern, CpuPinning, Row, Transport } from './types.ts';

export type MatrixName = 'quick' | 'standard';

type Sync = Load['sync'];
interface Workload {
  readonly pattern: Pattern;
  readonly blockBytes: number;
  readonly depth: number;
}
/**
 * A group of rows: every combination of the listed values. An omitted axis has its default value.
 */
interface Axes {
  readonly workloads: readonly Workload[];
  readonly legs?: readonly LegCount[];
  readonly connections?: readonly number[];
  readonly transports?: readonly Transport[];
  /**
   * `same` pins server and client to one CPU, `apart` to different CPUs, and `free` pins neither.
   */
  readonly pins?: readonly CpuPinning[];
  /** `fua` sets FUA on every write, and `flush` sends a FLUSH after every 32 writes. */
  readonly syncs?: readonly Sync[];
}

const KIB = 1024;
const RANDOM: readonly Pattern[] = ['randread', 'randwrite', 'randrw'];

/**
 * Returns every combination of the request sizes in `blocks` (bytes), the depths and the patterns.
 */
function randomWorkloads(
  blocks: readonly number[],
  depths: readonly number[],
  patterns = RANDOM,
): Workload[] {
  return depths.flatMap((depth) =>
    blocks.flatMap((blockBytes) => patterns.map((pattern) => ({ pattern, blockBytes, depth }))),
  );
}

// These depths keep 2 MiB and 4 MiB in flight, which is just enough to reach full throughput.
const SEQUENTIAL: readonly Workload[] = [
  { pattern: 'read', blockBytes: 128 * KIB, depth: 16 },
  { pattern: 'write', blockBytes: 128 * KIB, depth: 16 },
  { pattern: 'read', blockBytes: 1024 * KIB, depth: 4 },
  { pattern: 'write', blockBytes: 1024 * KIB, depth: 4 },
];
const ALL_WORKLOADS = [...randomWorkloads([4 * KIB, 16 * KIB], [1, 32, 128]), ...SEQUENTIAL];
const SMALL_DEPTH_1 = randomWorkloads([4 * KIB], [1]);
const SMALL_DEPTH_32 = randomWorkloads([4 * KIB], [32]);
const WRITES: readonly Workload[] = [
  ...randomWorkloads([4 * KIB], [1, 32], ['randwrite']),
  ...SEQUENTIAL.filter(({ pattern }) => pattern === 'write'),
];

const STANDARD: readonly Axes[] = [
  { workloads: ALL_WORKLOADS, legs: [1, 2] },
  { workloads: [...SMALL_DEPTH_1, ...SMALL_DEPTH_32, ...SEQUENTIAL], legs: [3] },
  { workloads: randomWorkloads([4 * KIB, 16 * KIB], [1]), legs: [1, 2], pins: ['same', 'apart'] },
  { workloads: [...SMALL_DEPTH_32, ...SEQUENTIAL], pins: ['same', 'apart'] },
  { workloads: [...SMALL_DEPTH_32, ...SEQUENTIAL], connections: [4, 8], legs: [1, 2] },
  { workloads: [...SMALL_DEPTH_1, ...SMALL_DEPTH_32, ...SEQUENTIAL], transports: ['tcp'] },
  { workloads: WRITES, legs: [1, 2, 3], syncs: ['fua', 'flush'] },
];

const READ_WRITE: readonly Pattern[] = ['randread', 'randwrite'];
const QUICK: readonly Axes[] = [
  { workloads: randomWorkloads([4 * KIB], [1], READ_WRITE), pins: ['same', 'apart'] },
  { workloads: randomWorkloads([4 * KIB], [32], READ_WRITE), legs: [1, 2] },
  { workloads: SEQUENTIAL.filter(({ blockBytes }) => blockBytes === 128 * KIB), legs: [1, 2] },
  { workloads: randomWorkloads([4 * KIB], [32], ['randread']), transports: ['tcp'] },
  { workloads: randomWorkloads([4 * KIB], [32], ['randwrite']), syncs: ['fua', 'flush'] },
];

const MATRICES: Readonly<Record<MatrixName, readonly Axes[]>> = {
  quick: QUICK,
  standard: STANDARD,
};

/** Returns the rows of a matrix in table order, without duplicates. */
export function buildRows(matrix: MatrixName): readonly Row[] {
  const rows = MATRICES[matrix].flatMap(expandAxes);
  return [...new Map(rows.map((row) => [row.name, row])).values()];
}

/** Returns the rows whose names match `only`, or all rows if `only` is undefined. */
export function filterByName<T extends { readonly name: string }>(
  rows: readonly T[],
  only: RegExp | undefined,
): readonly T[] {
  return only === undefined ? rows : rows.filter(({ name }) => only.test(name));
}

/** Returns a row for every combination in `axes`, except read-only workloads with FUA or FLUSH. */
function expandAxes(axes: Axes): Row[] {
  const { workloads, legs = [1], connections = [1], transports = ['unix'] } = axes;
  const { pins = ['free'], syncs = ['none'] } = axes;
  const rows: Row[] = [];
  for (const sync of syncs)
    for (const pin of pins)
      for (const transport of transports)
        for (const count of connections)
          for (const legCount of legs)
            for (const workload of workloads) {
              // Skip the FUA and FLUSH variants of a read-only workload, because they would
              // duplicate the plain row.
              if (sync !== 'none' && isReadOnly(workload.pattern)) continue;
              rows.push(
                makeRow(workload, { legs: legCount, connections: count, transport, pin, sync }),
              );
            }
  return rows;
}

/** Returns whether the pattern never writes. That includes `idle`, which sends no requests. */
export function isReadOnly(pattern: Pattern): boolean {
  return pattern === 'read' || pattern === 'randread' || pattern === 'idle';
}

interface RowSetup {
  readonly legs: LegCount;
  readonly connections: number;
  readonly transport: Transport;
  readonly pin: CpuPinning;
  readonly sync: Sync;
}

export const DEFAULT_SETUP: RowSetup = {
  legs: 1,
  connections: 1,
  transport: 'unix',
  pin: 'free',
  sync: 'none',
};

/**
 * Combines a workload and a setup into a named row. The load generator is fio, except that FUA rows
 * use the benchmark's built-in one, because fio cannot send FUA.
 */
export function makeRow(workload: Workload, setup: RowSetup): Row {
  const { legs, connections, transport, pin, sync } = setup;
  const client = sync === 'fua' ? 'own' : 'fio';
  return {
    name: formatRowName(workload, setup),
    load: { ...workload, connections, sync, client },
    legs,
    transport,
    pin,
  };
}

/**
 * Returns the workload's name plus each non-default setting, such as
 * `read-128k-d16-c4-2legs-tcp-apart`.
 */
function formatRowName({ pattern, blockBytes, depth }: Workload, setup: RowSetup): string {
  const block =
    blockBytes % (1024 * KIB) === 0 ? `${blockBytes / 1024 / KIB}m` : `${blockBytes / KIB}k`;
  return [
    `${pattern}-${block}-d${depth}`,
    ...(setup.connections === 1 ? [] : [`c${setup.connections}`]),
    ...(setup.legs === 1 ? [] : [`${setup.legs}legs`]),
    ...(setup.sync === 'none' ? [] : [setup.sync]),
    ...(setup.transport === 'unix' ? [] : [setup.transport]),
    ...(setup.pin === 'free' ? [] : [setup.pin]),
  ].join('-');
}
