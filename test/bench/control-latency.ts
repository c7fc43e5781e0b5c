// Benchmarks the latency of the daemon's control socket, with or without client I/O at queue depth
// 32.
// Calls are sequential, and each opens a new connection, as `dmio` does.
import { call } from '../../cli/client/connection.ts';
import { buildFioArgs } from './fio.ts';
import { startServer } from './running-server.ts';
import { controlSocketPath, formatUri } from './servers.ts';
import type { BenchServer } from './servers.ts';
import { percentile } from './stats.ts';
import { EMPTY_METRICS } from './trial.ts';
import type { BenchContext } from './trial.ts';
import type { Metrics } from './types.ts';

/**
 * The control command to measure. `suspend` alternates suspend and resume, and pools the latencies
 * of both.
 */
export type ControlCalls = 'stats' | 'suspend';

const DEVICE = 'data0';
const TIMEOUT_MS = 60_000;
const BLOCK_BYTES = 4096;
const DEPTH = 32;

/**
 * Starts the server with one leg, repeats `calls` for `bench.seconds` after a warmup, and stops the
 * server. Returns the p50, p99 and p99.9 latencies; all other metrics are null. If `isBusy`, fio
 * sends random 4 KiB reads to the device during the measurement.
 */
export async function measureControlLatency(
  bench: BenchContext,
  server: BenchServer,
  calls: ControlCalls,
  isBusy: boolean,
): Promise<Metrics> {
  const { processes, dir, seconds } = bench;
  const legs = await bench.legs.getFiles(server.files, 1);
  const { sizeBytes } = bench.legs;
  const serverOptions = { processes, server, legs, sizeBytes, dir };
  const running = await startServer({ ...serverOptions, transport: 'unix', cpu: null });
  try {
    const control = controlSocketPath(running.address);
    // Warm up the server's JIT compiler, and discard these latencies.
    await measureCalls(control, calls, bench.warmSeconds);
    const uri = formatUri(running.address, DEVICE);
    const load = { pattern: 'randread', blockBytes: BLOCK_BYTES, depth: DEPTH } as const;
    const fullLoad = { ...load, connections: 1, sync: 'none', client: 'fio' } as const;
    const argv = buildFioArgs(fullLoad, uri, sizeBytes, seconds + bench.warmSeconds);
    const backgroundLoad = isBusy ? processes.run(argv, dir, TIMEOUT_MS) : Promise.resolve('');
    const [latenciesUs] = await Promise.all([
      measureCalls(control, calls, seconds),
      backgroundLoad,
    ]);
    const latencyAt = (percent: number): number => percentile(latenciesUs, percent);
    return {
      ...EMPTY_METRICS,
      p50Us: latencyAt(50),
      p99Us: latencyAt(99),
      p999Us: latencyAt(99.9),
    };
  } finally {
    await running.stop();
  }
}

/**
 * Repeats the calls on the control socket `control` for `seconds`, and at least once. Returns their
 * latencies in microseconds in ascending order.
 */
async function measureCalls(
  control: string,
  calls: ControlCalls,
  seconds: number,
): Promise<number[]> {
  const latenciesUs: number[] = [];
  const timeCall = async (work: () => Promise<unknown>): Promise<void> => {
    const start = performance.now();
    await work();
    latenciesUs.push((performance.now() - start) * 1000);
  };
  const deadlineMs = performance.now() + seconds * 1000;
  do {
    if (calls === 'stats') await timeCall(() => call(control, 'stats', { name: DEVICE }));
    else {
      await timeCall(() => call(control, 'suspend', { name: DEVICE }));
      await timeCall(() => call(control, 'resume', { name: DEVICE }));
    }
  } while (performance.now() < deadlineMs);
  return latenciesUs.sort((a, b) => a - b);
}
