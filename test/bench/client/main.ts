// The benchmark's built-in NBD load generator: `node dist/test/bench/client/main.js JOB`.
//
// It runs as a separate process so that it can be pinned to a CPU. JOB is JSON that gives the
// server's address, the workload and the duration (a LoadJob). The output is a LoadResult as one
// line of JSON. On failure, the program prints the error on stderr and exits with 1.
import { setTimeout as sleep } from 'node:timers/promises';

import { percentile, computeUnevenness } from '../stats.ts';
import type { LoadResult } from '../types.ts';
import { LoadConnection } from './connection.ts';
import type { LoadJob } from './connection.ts';

/**
 * Opens the job's connections, sends requests on all of them for `job.seconds`, and waits for the
 * last replies. Returns the totals, the latency percentiles (null without requests) and
 * `unevenness`, which is the busiest connection's request count divided by the least busy one's.
 *
 * Rejects if a connection or a request fails, or if one connection completes no request while
 * others do.
 */
async function runJob(job: LoadJob): Promise<LoadResult> {
  const count = job.load.connections;
  const connections: LoadConnection[] = [];
  // Connect sequentially, because nbd-server has a short listen backlog.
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
  // Fail immediately if any connection breaks.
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
  // The benchmark serialized this argument from the same type, so it needs no validation.
  const job = JSON.parse(process.argv[2] ?? '') as LoadJob;
  console.log(JSON.stringify(await runJob(job)));
  process.exit(0);
} catch (error) {
  console.error(error instanceof Error ? error.message : String(error));
  process.exit(1);
}
