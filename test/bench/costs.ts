// The rows of the second table, as data: what mirroring, logs, starting, connections and idling
// cost. Each row is a contest with a baseline; the ratio says how many times the baseline's cost.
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
  /** The contestant all are compared with. */
  readonly baseline: string;
  readonly isQuick: boolean;
  /** What takes part; a turn runs on the bench. */
  readonly candidates: (bench: BenchContext) => readonly Candidate[];
}

const KIB = 1024;
const makeWorkload = (pattern: Pattern, blockBytes: number, depth: number) => ({
  pattern,
  blockBytes,
  depth,
});
const WRITE_D1 = makeWorkload('randwrite', 4 * KIB, 1);

/** Loads whose price with more legs matters. */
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
const LOGS: Readonly<Record<string, (target: ServeTarget) => readonly string[]>> = {
  core: () => ['--log', 'core'],
  native: () => ['--log', 'native'],
  disk: ({ legs }) => ['--log', `disk=${legs[0] ?? ''}.log`],
};

/** In the order of the table; only what the given servers can answer. */
export function buildCostRows(available: readonly BenchServer[]): readonly CostRow[] {
  // What the limit costs to start is a compiler's time, and it has no memory to speak of.
  const servers = available.filter(({ isLimit = false }) => !isLimit);
  const dmiodServers = servers.filter(({ isOurs }) => isOurs);
  return [
    ...dmiodServers.flatMap((server) => MIRROR_LOADS.map((load) => mirrorCost(server, load))),
    ...dmiodServers.flatMap((server) => LOG_LOADS.map((load) => logCost(server, load))),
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

function makeCandidates(
  bench: BenchContext,
  servers: readonly BenchServer[],
  row: Row,
): readonly Candidate[] {
  return servers
    .filter((server) => server.supports(row))
    .map((server) => makeCandidate(bench, server.id, server, row));
}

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
const pickBaseline = (legs: LegCount): string => (legs === 1 ? 'nbdkit' : 'qemu-quorum');

/** A load of our own client. */
function makeOwnClientRow(name: string, legs: LegCount, load: Omit<Load, 'client' | 'sync'>): Row {
  const own = { ...load, sync: 'none', client: 'own' } as const;
  return { name, load: own, legs, transport: 'unix', pin: 'free' };
}

/** All servers side by side; `lasts`: other than the other rows. */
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

const IDLE = { pattern: 'idle', blockBytes: 4 * KIB, depth: 1, connections: 1 } as const;

function startupCost(servers: readonly BenchServer[], legs: LegCount): CostRow {
  const row = makeOwnClientRow(`start-up${legsSuffix(legs)}`, legs, IDLE);
  return makeComparisonRow(row, servers, { metric: 'startMs', isQuick: legs === 1 }, () => 0.1);
}

function memoryCost(servers: readonly BenchServer[], connections: number, legs: LegCount): CostRow {
  const load = { pattern: 'randrw', blockBytes: 128 * KIB, depth: 4, connections } as const;
  const row = makeOwnClientRow(`memory-c${connections}${legsSuffix(legs)}`, legs, load);
  const isQuick = connections === 64 && legs === 1;
  return makeComparisonRow(row, legs === 1 ? servers.map(withHighConnectionLimit) : servers, {
    metric: 'memoryMib',
    isQuick,
  });
}

/** `dmio serve` takes 128 connections of one client; the daemon can be told to take more. */
function withHighConnectionLimit(server: BenchServer): BenchServer {
  return server.isOurs ? dmiodService(getEngine(server)) : server;
}

/** V8 tidies up for 50 to 80 ms once, some seconds after the start. Shorter turns would show that alone. */
const IDLE_SECONDS = 30;

function idleCpuCost(servers: readonly BenchServer[], legs: LegCount): CostRow {
  const row = makeOwnClientRow(`idle-cpu${legsSuffix(legs)}`, legs, IDLE);
  return makeComparisonRow(row, servers, { metric: 'cpuPercent', isQuick: false }, (seconds) =>
    Math.max(seconds, IDLE_SECONDS),
  );
}

/** Does the total fall with eight connections of one device? */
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

/** Does the total fall when 64 clients have a device each? */
function deviceScaling(server: BenchServer): CostRow {
  const row = makeOwnClientRow(`devices-${server.id}`, 1, MANY_DEVICES_LOAD);
  const engine = getEngine(server);
  return {
    name: row.name,
    metric: 'requestsPerSecond',
    baseline: '64 of one',
    isQuick: false,
    candidates: (bench) => [
      makeCandidate(bench, '64 of one', dmiodService(engine), row),
      makeCandidate(bench, '64 of 64', dmiodService(engine, 'data#'), {
        ...row,
        devices: MANY_DEVICES,
      }),
    ],
  };
}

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

/** How long a word of the control socket takes, while a client asks for all it can and while none does. */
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
