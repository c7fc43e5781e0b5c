// Defines the rows of the benchmark's cost table: extra legs, dirty logs, startup, memory, idle
// CPU, fairness and control latency. Each cost row (`CostRow`) compares several candidates on one
// metric, and the report shows each candidate's cost as a multiple of the baseline's. A candidate
// is a server in some configuration, and a trial is one measurement of a candidate.
//
// The type `Row` is different: it is the workload and setup (legs, transport, CPU pinning) of a
// trial. The fairness rows measure `unevenness`, the busiest connection's request count divided by
// the least busy one's. An engine is dmiod's I/O backend, io_uring or plain Node.js.
import { buildDefaultConfigRows } from './default-config.ts';
import { DEFAULT_SETUP, makeRow } from './matrix.ts';
import { measureControlLatency, type ControlCalls } from './control-latency.ts';
import { dmiodServer, getEngine, toMultiDeviceServer, dmiodService } from './servers.ts';
import type { BenchServer, ServeTarget } from './servers.ts';
import { runTrial } from './trial.ts';
import type { BenchContext } from './trial.ts';
import type { Candidate, LegCount, Load, Metric, Pattern, Row } from './types.ts';

export interface CostRow {
  readonly name: string;
  readonly metric: Metric;
  /** The label of the candidate that the others are compared with. */
  readonly baseline: string;
  /** Whether `--quick` includes this row. */
  readonly isQuick: boolean;
  /** Returns the candidates to measure. */
  readonly candidates: (bench: BenchContext) => readonly Candidate[];
}

const KIB = 1024;
const makeWorkload = (pattern: Pattern, blockBytes: number, depth: number) => ({
  pattern,
  blockBytes,
  depth,
});
const WRITE_D1 = makeWorkload('randwrite', 4 * KIB, 1);

/** The workloads for which the cost of additional legs is measured. */
const MIRROR_LOADS = [
  WRITE_D1,
  makeWorkload('randread', 4 * KIB, 1),
  makeWorkload('randwrite', 4 * KIB, 32),
  makeWorkload('randread', 4 * KIB, 32),
  makeWorkload('write', 128 * KIB, 16),
  makeWorkload('read', 128 * KIB, 16),
  makeWorkload('write', 1024 * KIB, 4),
];
const LOG_LOADS = [WRITE_D1, makeWorkload('randwrite', 4 * KIB, 32)];
/**
 * The `dmio serve` options for each type of dirty log (write-intent bitmap). `core` is kept only in
 * memory, `native` is stored on the legs in dmiod's own format, and `disk` is stored in a separate
 * file in dm-mirror's format.
 */
const LOGS: Readonly<Record<string, (target: ServeTarget) => readonly string[]>> = {
  core: () => ['--log', 'core'],
  native: () => ['--log', 'native'],
  disk: ({ legs }) => ['--log', `disk=${legs[0] ?? ''}.log`],
};

/** Returns, in table order, the cost rows for the available servers. */
export function buildCostRows(available: readonly BenchServer[]): readonly CostRow[] {
  // Exclude the minimal reference server (limit.c). It is compiled at every start, so its startup
  // time would measure gcc, and its memory use is negligible.
  const servers = available.filter(({ isLimit = false }) => !isLimit);
  const dmiodServers = servers.filter(({ isOurs }) => isOurs);
  return [
    ...dmiodServers.flatMap((server) => MIRROR_LOADS.map((load) => mirrorCost(server, load))),
    ...dmiodServers.flatMap((server) => LOG_LOADS.map((load) => logCost(server, load))),
    ...buildDefaultConfigRows(servers),
    ...([1, 2] as const).map((legs) => startupCost(servers, legs)),
    ...[1, 64, 256].map((connections) => memoryCost(servers, connections, 1)),
    memoryCost(servers, 64, 2),
    ...([1, 2] as const).map((legs) => idleCpuCost(servers, legs)),
    ...servers.map(connectionScaling),
    connectionFairness(servers),
    ...dmiodServers.map(deviceScaling),
    deviceFairness(servers),
    ...dmiodServers.flatMap((server) =>
      CONTROL_CALLS.map((calls) => controlLatencyCost(server, calls)),
    ),
  ];
}

function makeCandidate(
  bench: BenchContext,
  label: string,
  server: BenchServer,
  row: Row,
): Candidate {
  return { label, runTrial: () => runTrial(bench, server, row) };
}

/** Returns a candidate for each server that supports `row`, labeled with the server's ID. */
function makeCandidates(
  bench: BenchContext,
  servers: readonly BenchServer[],
  row: Row,
): readonly Candidate[] {
  return servers
    .filter((server) => server.supports(row))
    .map((server) => makeCandidate(bench, server.id, server, row));
}

/** Compares the throughput of one, two and three legs. */
function mirrorCost(server: BenchServer, load: ReturnType<typeof makeWorkload>): CostRow {
  const counts: readonly LegCount[] = [1, 2, 3];
  return {
    name: `mirror-${server.id}-${makeRow(load, DEFAULT_SETUP).name}`,
    metric: 'requestsPerSecond',
    baseline: '1 leg',
    isQuick: load === WRITE_D1,
    candidates: (bench) =>
      counts.map((legs) =>
        makeCandidate(
          bench,
          legs === 1 ? '1 leg' : `${legs} legs`,
          server,
          makeRow(load, { ...DEFAULT_SETUP, legs }),
        ),
      ),
  };
}

/** Compares the throughput of a two-leg mirror with each type of dirty log. */
function logCost(server: BenchServer, load: ReturnType<typeof makeWorkload>): CostRow {
  const row = makeRow(load, { ...DEFAULT_SETUP, legs: 2 });
  return {
    name: `log-${server.id}-${row.name}`,
    metric: 'requestsPerSecond',
    baseline: 'core',
    isQuick: false,
    candidates: (bench) =>
      Object.entries(LOGS).map(([label, options]) =>
        makeCandidate(bench, label, dmiodServer(getEngine(server), options), row),
      ),
  };
}

const legsSuffix = (legs: LegCount): string => (legs === 1 ? '' : `-${legs}legs`);
/**
 * Returns the ID of the server to compare with: nbdkit for one leg, and otherwise qemu's quorum
 * driver, because nbdkit cannot mirror.
 */
const pickBaseline = (legs: LegCount): string => (legs === 1 ? 'nbdkit' : 'qemu-quorum');

/**
 * Returns a workload that uses the built-in load generator instead of fio, on a Unix socket and
 * without FLUSH, FUA or CPU pinning.
 */
function makeOwnClientRow(name: string, legs: LegCount, load: Omit<Load, 'client' | 'sync'>): Row {
  const own = { ...load, sync: 'none', client: 'own' } as const;
  return { name, load: own, legs, transport: 'unix', pin: 'free' };
}

/**
 * Returns a cost row that compares all servers that support `row`. The baseline defaults to
 * `pickBaseline`. `adjustSeconds` maps the normal trial duration to this row's duration.
 */
function makeComparisonRow(
  row: Row,
  servers: readonly BenchServer[],
  fields: Pick<CostRow, 'metric' | 'isQuick'> & { readonly baseline?: string },
  adjustSeconds = (seconds: number): number => seconds,
): CostRow {
  return {
    name: row.name,
    baseline: pickBaseline(row.legs),
    ...fields,
    candidates: (bench) =>
      makeCandidates({ ...bench, seconds: adjustSeconds(bench.seconds) }, servers, row),
  };
}

/** A load that connects and sends no requests. */
const IDLE = { pattern: 'idle', blockBytes: 4 * KIB, depth: 1, connections: 1 } as const;

/**
 * Compares the time from starting each server to its NBD greeting. The idle load lasts only 0.1 s,
 * because it does not affect that time.
 */
function startupCost(servers: readonly BenchServer[], legs: LegCount): CostRow {
  const row = makeOwnClientRow(`start-up${legsSuffix(legs)}`, legs, IDLE);
  return makeComparisonRow(row, servers, { metric: 'startMs', isQuick: legs === 1 }, () => 0.1);
}

/**
 * Compares the servers' peak resident memory under random 128 KiB reads and writes. With one leg,
 * dmiod runs with raised connection limits.
 */
function memoryCost(servers: readonly BenchServer[], connections: number, legs: LegCount): CostRow {
  const load = { pattern: 'randrw', blockBytes: 128 * KIB, depth: 4, connections } as const;
  const row = makeOwnClientRow(`memory-c${connections}${legsSuffix(legs)}`, legs, load);
  const isQuick = connections === 64 && legs === 1;
  return makeComparisonRow(row, legs === 1 ? servers.map(withHighConnectionLimit) : servers, {
    metric: 'memoryMib',
    isQuick,
  });
}

/**
 * For dmiod, replaces `dmio serve`, which accepts 128 connections per client, with a daemon that is
 * configured for more. Returns other servers unchanged.
 */
function withHighConnectionLimit(server: BenchServer): BenchServer {
  return server.isOurs ? dmiodService(getEngine(server)) : server;
}

/**
 * The minimum duration of an idle trial. Node's JavaScript engine does 50 to 80 ms of one-time
 * cleanup a few seconds after startup, which would dominate the CPU use of a shorter trial.
 */
const IDLE_SECONDS = 30;

/** Compares the servers' CPU use with one idle connection, over at least IDLE_SECONDS. */
function idleCpuCost(servers: readonly BenchServer[], legs: LegCount): CostRow {
  const row = makeOwnClientRow(`idle-cpu${legsSuffix(legs)}`, legs, IDLE);
  return makeComparisonRow(row, servers, { metric: 'cpuPercent', isQuick: false }, (seconds) =>
    Math.max(seconds, IDLE_SECONDS),
  );
}

/**
 * Compares the total throughput of one and eight connections to one device. The device has one leg,
 * except that qemu's quorum driver is measured as a mirror.
 */
function connectionScaling(server: BenchServer): CostRow {
  const load = makeWorkload('randread', 4 * KIB, 32);
  const legs = server.id === 'qemu-quorum' ? 2 : 1;
  const labels = { '1 connection': 1, '8 connections': 8 };
  return {
    name: `connections-${server.id}`,
    metric: 'requestsPerSecond',
    baseline: '1 connection',
    isQuick: false,
    candidates: (bench) =>
      Object.entries(labels).map(([label, connections]) =>
        makeCandidate(bench, label, server, makeRow(load, { ...DEFAULT_SETUP, legs, connections })),
      ),
  };
}

/** Compares how evenly the servers share one device among eight connections. */
function connectionFairness(servers: readonly BenchServer[]): CostRow {
  const load = { pattern: 'randrw', blockBytes: 4 * KIB, depth: 8, connections: 8 } as const;
  return makeComparisonRow(makeOwnClientRow('fair-c8', 1, load), servers, {
    metric: 'unevenness',
    isQuick: true,
  });
}

const MANY_DEVICES = 64;
const MANY_DEVICES_LOAD = {
  pattern: 'randrw',
  blockBytes: 4 * KIB,
  depth: 4,
  connections: MANY_DEVICES,
} as const;

/** Compares the total throughput of 64 connections to one device and to 64 separate devices. */
function deviceScaling(server: BenchServer): CostRow {
  const row = makeOwnClientRow(`devices-${server.id}`, 1, MANY_DEVICES_LOAD);
  const engine = getEngine(server);
  return {
    name: row.name,
    metric: 'requestsPerSecond',
    baseline: '1 device',
    isQuick: false,
    candidates: (bench) => [
      makeCandidate(bench, '1 device', dmiodService(engine), row),
      makeCandidate(bench, '64 devices', dmiodService(engine, 'data#'), {
        ...row,
        devices: MANY_DEVICES,
      }),
    ],
  };
}

/**
 * Compares how evenly the servers serve 64 devices with one connection each. Only dmiod and
 * qemu-storage-daemon take part.
 */
function deviceFairness(servers: readonly BenchServer[]): CostRow {
  const row = {
    ...makeOwnClientRow('fair-devices-64', 1, MANY_DEVICES_LOAD),
    devices: MANY_DEVICES,
  };
  const many = servers.map(toMultiDeviceServer).filter((server) => server !== null);
  const baseline = 'qemu-storage-daemon';
  return makeComparisonRow(row, many, { metric: 'unevenness', baseline, isQuick: true });
}

const CONTROL_CALLS: readonly ControlCalls[] = ['stats', 'suspend'];

/**
 * Compares the p99 latency of `calls` (the stats command, or suspend and resume) on the daemon's
 * control socket, between an idle daemon and one under full client load.
 */
function controlLatencyCost(server: BenchServer, calls: ControlCalls): CostRow {
  return {
    name: `control-${calls}-${server.id}`,
    metric: 'p99Us',
    baseline: 'idle',
    isQuick: calls === 'stats',
    candidates: (bench) =>
      (['idle', 'busy'] as const).map((label) => ({
        label,
        runTrial: () =>
          measureControlLatency(bench, dmiodService(getEngine(server)), calls, label === 'busy'),
      })),
  };
}
