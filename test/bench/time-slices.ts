// Compares two servers under a steady load to about one percent, on a machine whose speed drifts.
//
// Both servers run at once, each with its own fio process. The two clients alternate in short time
// slices by means of SIGSTOP and SIGCONT, so that the drift affects both servers equally.
import { setTimeout as sleep } from 'node:timers/promises';

import type { BenchProcess } from './child-processes.ts';
import type { Load } from './fio.ts';
import type { Metrics } from './results.ts';
import type { Subject } from './subject.ts';
import { chooseFolios, computeThroughput } from './workloads.ts';

/**
 * The length of a time slice. The machine's speed varies by about 25% from slice to slice, however
 * long the slices are, so many short slices give the most accurate average.
 */
const SLICE_MS = 20;
/**
 * Loads with FLUSH use longer slices, because a disk sync that one client started keeps running
 * during the other client's slice and slows that client down.
 */
const FLUSH_SLICE_MS = 100;
/**
 * The warmup lets the JIT compiler finish. At queue depth 1, dmiod serves 14,000 requests in the
 * first half second of load, 21,000 in the next, and 26,000 in each half second from then on.
 */
const MAX_WARMUP_SECONDS = 2;

/**
 * Applies the load to each of the two subjects for about `seconds`. Returns the throughput and the
 * server's CPU time per request, by label. The latencies and the duration that fio reports are
 * ignored, because they include the time for which fio was stopped.
 */
export async function measureInSlices(
  pair: readonly Subject[],
  load: Load,
  seconds: number,
): Promise<Record<string, Metrics>> {
  for (const subject of pair) await subject.loadCache(chooseFolios(load));
  // Warm both up together, so that neither server has been idle for longer.
  const warmupSeconds = Math.min(MAX_WARMUP_SECONDS, 2 * seconds);
  await Promise.all(pair.map((subject) => subject.runFio(load, warmupSeconds)));

  const runs = pair.map((subject) => ({
    subject,
    cpuSecondsBefore: subject.readCpuSeconds(),
    // Each client runs for twice the duration, because it is stopped for half of the time.
    ...subject.startFio(load, 2 * seconds),
  }));
  const clients = runs.map(({ client }) => client);
  const sliceMs = load.flushEvery === undefined ? SLICE_MS : FLUSH_SLICE_MS;
  await Promise.all([alternateClients(clients, sliceMs), ...runs.map(({ result }) => result)]);

  const metrics: Record<string, Metrics> = {};
  for (const { subject, cpuSecondsBefore, result } of runs) {
    const { requests, bytes } = await result;
    const cpuSeconds = subject.readCpuSeconds() - cpuSecondsBefore;
    metrics[subject.spec.label] = {
      ...computeThroughput(load, { requests, bytes, seconds }),
      cpuUsPerRequest: (1e6 * cpuSeconds) / requests,
    };
  }
  for (const subject of pair) {
    await subject.flush();
    await subject.assertHealthy();
  }
  return metrics;
}

/**
 * Lets one client run at a time until all have exited. Slices end at fixed times, so that a late
 * slice does not delay the following ones.
 */
async function alternateClients(clients: readonly BenchProcess[], sliceMs: number): Promise<void> {
  const startMs = performance.now();
  for (let slice = 0; clients.some(({ exitStatus }) => exitStatus === null); slice += 1) {
    const active = clients[slice % clients.length];
    for (const client of clients) if (client !== active) client.kill('SIGSTOP');
    active?.kill('SIGCONT');
    await sleep(Math.max(1, startMs + (slice + 1) * sliceMs - performance.now()));
  }
}
