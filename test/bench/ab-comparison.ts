// Two builds, told apart by a per cent on a machine whose speed wanders: both serve at once, each with a client of its
// own, and the clients take short turns: the other one is stopped meanwhile.
import { setTimeout as sleep } from 'node:timers/promises';

import type { Child } from './child-processes.ts';
import { cpuSecondsOf } from './proc.ts';
import type { Server } from './servers.ts';
import { NOTHING, Turn } from './trial.ts';
import type { Bench } from './trial.ts';
import type { Contestant, LoadResult, Metrics, Row } from './types.ts';

/** The machine's speed changes by a quarter from turn to turn, however long they are: many turns make up for that. */
const TURN_MS = 20;
/** A sync that is under way goes on in the other one's turn. */
const SYNC_TURN_MS = 100;

type Pair<T> = readonly [T, T];

/** For `runContest`: whoever comes first has both measured. */
export function duelOf(bench: Bench, servers: Pair<Server>, row: Row): Contestant[] {
  const rounds = new Map<number, Promise<Pair<Metrics>>>();
  return servers.map(({ id: label }, i) => ({
    label,
    turn: async (round) => {
      const measured = rounds.get(round) ?? fight(bench, servers, row, round);
      rounds.set(round, measured);
      return (await measured)[i === 0 ? 0 : 1];
    },
  }));
}

/** Each round they begin anew, in the other order; every two rounds on each other's files. */
async function fight(
  bench: Bench,
  servers: Pair<Server>,
  row: Row,
  round: number,
): Promise<Pair<Metrics>> {
  const turns: [Turn?, Turn?] = [];
  const place = (round >> 1) % 2;
  try {
    for (const i of round % 2 === 0 ? ([0, 1] as const) : ([1, 0] as const)) {
      turns[i] = await Turn.begin(bench, servers[i], row, i === 0 ? place : 1 - place);
    }
    const [a, b] = turns;
    if (a === undefined || b === undefined) throw new Error('a duel needs two');
    // Together: the page cache and the compiler of neither have had longer to rest.
    await Promise.all([a.warm(), b.warm()]);
    return await load(a, b, bench.seconds, row.load.sync === 'none' ? TURN_MS : SYNC_TURN_MS);
  } finally {
    await Promise.all(turns.map(async (turn) => turn?.end()));
  }
}

async function load(a: Turn, b: Turn, seconds: number, turnMs: number): Promise<Pair<Metrics>> {
  const cpuBefore = [cpuSecondsOf(a.pid), cpuSecondsOf(b.pid)] as const;
  // Each works half of the time, whenever it has connected.
  const clients = [a.start(2 * seconds), b.start(2 * seconds)] as const;
  const [ofA, ofB] = await Promise.all([
    clients[0].result,
    clients[1].result,
    takeTurns([clients[0].child, clients[1].child], turnMs),
  ]);
  return [
    metricsOf(ofA, seconds, cpuSecondsOf(a.pid) - cpuBefore[0]),
    metricsOf(ofB, seconds, cpuSecondsOf(b.pid) - cpuBefore[1]),
  ];
}

/** Until both have ended. By the clock, so that a turn that began late does not make the next one late. */
async function takeTurns([a, b]: Pair<Child>, turnMs: number): Promise<void> {
  const began = performance.now();
  for (let i = 0; a.ended === null || b.ended === null; i += 1) {
    const [works, rests] = i % 2 === 0 ? [a, b] : [b, a];
    rests.kill('SIGSTOP');
    works.kill('SIGCONT');
    await sleep(Math.max(1, began + (i + 1) * turnMs - performance.now()));
  }
}

/** No latencies, and not the client's own seconds: they have the pauses in them. */
function metricsOf({ requests, bytes }: LoadResult, seconds: number, cpuSeconds: number): Metrics {
  return {
    ...NOTHING,
    requestsPerSecond: requests / seconds,
    mibPerSecond: bytes / 2 ** 20 / seconds,
    cpuUsPerRequest: (cpuSeconds * 1e6) / requests,
  };
}
