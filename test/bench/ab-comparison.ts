// Two builds, told apart by a per cent on a machine whose speed wanders: both serve at once, each with a client of its
// own, and the clients take short turns: the other one is stopped meanwhile.
import { setTimeout as sleep } from 'node:timers/promises';

import type { BenchProcess } from './child-processes.ts';
import { readCpuSeconds } from './proc.ts';
import type { BenchServer } from './servers.ts';
import { EMPTY_METRICS, Trial } from './trial.ts';
import type { BenchContext } from './trial.ts';
import type { Candidate, LoadResult, Metrics, Row } from './types.ts';

/** The machine's speed changes by a quarter from turn to turn, however long they are: many turns make up for that. */
const SLICE_MS = 20;
/** A sync that is under way goes on in the other one's turn. */
const SYNC_SLICE_MS = 100;

type Pair<T> = readonly [T, T];

/** For `runComparison`: whoever comes first has both measured. */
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

/** Each round they begin anew, in the other order; every two rounds on each other's files. */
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
    if (a === undefined || b === undefined) throw new Error('a duel needs two');
    // Together: the page cache and the compiler of neither have had longer to rest.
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

async function measurePair(
  a: Trial,
  b: Trial,
  seconds: number,
  sliceMs: number,
): Promise<Pair<Metrics>> {
  const cpuBefore = [readCpuSeconds(a.pid), readCpuSeconds(b.pid)] as const;
  // Each works half of the time, whenever it has connected.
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

/** Until both have ended. By the clock, so that a turn that began late does not make the next one late. */
async function alternateClients([a, b]: Pair<BenchProcess>, sliceMs: number): Promise<void> {
  const startMs = performance.now();
  for (let i = 0; a.exitStatus === null || b.exitStatus === null; i += 1) {
    const [active, paused] = i % 2 === 0 ? [a, b] : [b, a];
    paused.kill('SIGSTOP');
    active.kill('SIGCONT');
    await sleep(Math.max(1, startMs + (i + 1) * sliceMs - performance.now()));
  }
}

/** No latencies, and not the client's own seconds: they have the pauses in them. */
function toMetrics({ requests, bytes }: LoadResult, seconds: number, cpuSeconds: number): Metrics {
  return {
    ...EMPTY_METRICS,
    requestsPerSecond: requests / seconds,
    mibPerSecond: bytes / 2 ** 20 / seconds,
    cpuUsPerRequest: (cpuSeconds * 1e6) / requests,
  };
}
