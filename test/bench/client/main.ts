// `node dist/test/bench/client/main.js JOB`: our own load generator, a process of its own so that it
// can be put on a CPU. JOB is JSON (connection.ts); the result is one line of JSON (types.ts).
import { setTimeout as sleep } from 'node:timers/promises';

import { percentile, computeUnevenness } from '../stats.ts';
import type { LoadResult } from '../types.ts';
import { LoadConnection } from './connection.ts';
import type { LoadJob } from './connection.ts';

async function runJob(job: LoadJob): Promise<LoadResult> {
  const count = job.load.connections;
  const connections: LoadConnection[] = [];
  // One after the other: nbd-server's queue of connections to accept is short.
  while (connections.length < count) {
    const connection = new LoadConnection(job, connections.length);
    await connection.connect();
    connections.push(connection);
  }

  const start = performance.now();
  for (const connection of connections) connection.start();
  const finished = sleep(job.seconds * 1000).then(() => {
    for (const connection of connections) connection.finish();
  });
  // An early end of a connection is a failure, at once.
  await Promise.all([finished, ...connections.map(({ finished }) => finished)]);
  const seconds = (performance.now() - start) / 1000;

  const latenciesUs = Float64Array.from(
    connections.flatMap((connection) => connection.latenciesUs),
  ).sort();
  const requests = latenciesUs.length;
  const latencyAt = (percent: number): number | null =>
    requests === 0 ? null : percentile(latenciesUs, percent);
  const bytes = requests * job.load.blockBytes;
  const unevenness = computeUnevenness(
    connections.map((connection) => connection.latenciesUs.length),
  );
  return {
    requests,
    bytes,
    seconds,
    p50Us: latencyAt(50),
    p99Us: latencyAt(99),
    p999Us: latencyAt(99.9),
    unevenness,
  };
}

try {
  // The runner wrote it, from the same types.
  const job = JSON.parse(process.argv[2] ?? '') as LoadJob;
  console.log(JSON.stringify(await runJob(job)));
  process.exit(0);
} catch (error) {
  console.error(error instanceof Error ? error.message : String(error));
  process.exit(1);
}
