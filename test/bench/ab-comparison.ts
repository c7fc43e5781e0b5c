// A/B mode of the benchmark: compares two dmiod builds or configurations to about one percent on a
// machine whose speed drifts.
//
// Both servers run at once, each with its own client process that generates load. The clients
// alternate in short time slices by means of SIGSTOP and SIGCONT, so that the drift affects both
// servers equally.
//
// A row is the workload and setup to measure. A trial is one measurement of one server on a row,
// and a round is one trial of both servers. Rounds are numbered from 1.
import { setTimeout as sleep } from 'node:timers/promises';

import type { BenchProcess } from './child-processes.ts';
import { readCpuSeconds } from './proc.ts';
import type { BenchServer } from './servers.ts';
import { EMPTY_METRICS, Trial } from './trial.ts';
import type { BenchContext } from './trial.ts';
import type { Candidate, LoadResult, Metrics, Row } from './types.ts';

/**
 * The length of a time slice. The machine's speed varies by about 25% from slice to slice, however
 * long the slices are, so many short slices give the most accurate average.
 */
const SLICE_MS = 20;
/**
 * Loads with FLUSH or FUA use longer slices, because a disk sync that one client started keeps
 * running during the other client's slice and slows that client down.
 */
const SYNC_SLICE_MS = 100;

type Pair<T> = readonly [T, T];

/**
 * Returns one candidate (a label and a function that runs one trial) per server, for
 * `runComparison`. Whichever candidate runs first in a round measures both servers, and the other
 * reuses that result or error.
 */
export function makeAbCandidates(
  bench: BenchContext,
  servers: Pair<BenchServer>,
  row: Row,
): Candidate[] {
  const rounds = new Map<number, Promise<Pair<Metrics>>>();
  return servers.map(({ id: label }, i) => ({
    label,
    runTrial: async (round) => {
      const measured = rounds.get(round) ?? runAbRound(bench, servers, row, round);
      rounds.set(round, measured);
      return (await measured)[i === 0 ? 0 : 1];
    },
  }));
}

/**
 * Starts, measures and stops both servers. To cancel out bias, the start order alternates every
 * round, and every two rounds the servers swap the files that they export.
 */
async function runAbRound(
  bench: BenchContext,
  servers: Pair<BenchServer>,
  row: Row,
  round: number,
): Promise<Pair<Metrics>> {
  const trials: [Trial?, Trial?] = [];
  const fileSet = (round >> 1) % 2;
  try {
    for (const i of round % 2 === 0 ? ([0, 1] as const) : ([1, 0] as const)) {
      trials[i] = await Trial.begin(bench, servers[i], row, i === 0 ? fileSet : 1 - fileSet);
    }
    const [a, b] = trials;
    if (a === undefined || b === undefined)
      throw new Error('an A/B comparison needs two running servers');
    // Warm both up together, so that neither server's page cache or JIT compiler has been idle for
    // longer.
    await Promise.all([a.warmUp(), b.warmUp()]);
    return await measurePair(
      a,
      b,
      bench.seconds,
      row.load.sync === 'none' ? SLICE_MS : SYNC_SLICE_MS,
    );
  } finally {
    await Promise.all(trials.map(async (trial) => trial?.end()));
  }
}

/**
 * Runs both clients alternately, until each has had about `seconds` of running time. Returns the
 * throughput and the server's CPU time per request, for `a` and for `b`.
 */
async function measurePair(
  a: Trial,
  b: Trial,
  seconds: number,
  sliceMs: number,
): Promise<Pair<Metrics>> {
  const cpuBefore = [readCpuSeconds(a.pid), readCpuSeconds(b.pid)] as const;
  // Each client runs for twice the duration, because it is stopped for half of the time.
  const clients = [a.startClient(2 * seconds), b.startClient(2 * seconds)] as const;
  const [resultA, resultB] = await Promise.all([
    clients[0].result,
    clients[1].result,
    alternateClients([clients[0].child, clients[1].child], sliceMs),
  ]);
  return [
    toMetrics(resultA, seconds, readCpuSeconds(a.pid) - cpuBefore[0]),
    toMetrics(resultB, seconds, readCpuSeconds(b.pid) - cpuBefore[1]),
  ];
}

/**
 * Lets the two clients run alternately until both exit. Slices end at fixed times, so that a late
 * slice does not delay the following ones.
 */
async function alternateClients([a, b]: Pair<BenchProcess>, sliceMs: number): Promise<void> {
  const startMs = performance.now();
  for (let i = 0; a.exitStatus === null || b.exitStatus === null; i += 1) {
    const [active, paused] = i % 2 === 0 ? [a, b] : [b, a];
    paused.kill('SIGSTOP');
    active.kill('SIGCONT');
    await sleep(Math.max(1, startMs + (i + 1) * sliceMs - performance.now()));
  }
}

/**
 * Computes throughput and CPU time per request over `seconds` of running time. All other metrics
 * are null. The latencies and duration that the client reports are ignored, because they include
 * the time for which the client was stopped.
 */
function toMetrics({ requests, bytes }: LoadResult, seconds: number, cpuSeconds: number): Metrics {
  return {
    ...EMPTY_METRICS,
    requestsPerSecond: requests / seconds,
    mibPerSecond: bytes / 2 ** 20 / seconds,
    cpuUsPerRequest: (cpuSeconds * 1e6) / requests,
  };
}
