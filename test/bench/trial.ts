// Runs one benchmark trial, which is one measurement of one NBD server: it starts the server, warms
// it up with a client process (the load generator), measures it under that client and stops it.
//
// A row is one line of the benchmark's result table. It specifies the load (access pattern, request
// size, queue depth, connections) and the setup (number of legs, transport, CPU pinning). The legs
// are the files that the server exports or mirrors.
//
// Each trial starts a new server process, so that the peak memory belongs to this load alone.
import { join } from 'node:path';

import { ROOT } from '../support/root.ts';
import type { BenchProcess, ProcessGroup } from './child-processes.ts';
import type { LoadJob } from './client/connection.ts';
import { buildFioArgs, parseFioReport } from './fio.ts';
import type { LegFiles } from './leg-files.ts';
import { isReadOnly } from './matrix.ts';
import { readCpuSeconds, readPeakMemoryMib } from './proc.ts';
import { tasksetArgv, startServer } from './running-server.ts';
import type { RunningServer } from './running-server.ts';
import { formatUri } from './servers.ts';
import type { BenchServer } from './servers.ts';
import type { Load, LoadResult, Metrics, CpuPinning, Row } from './types.ts';

const CLIENT_PATH = join(ROOT, 'dist/test/bench/client/main.js');
/** The time that a client gets beyond the load's duration, for starting, connecting and closing. */
const CLIENT_EXTRA_MS = 60_000;
/**
 * The interval at which memory use is read. One reading at the end would miss a server's
 * per-connection processes, which exit when the client disconnects.
 */
const MEMORY_SAMPLE_MS = 250;
/**
 * The timeout of the setup command that a server description may provide in `prepare`, such as a
 * scrub that computes all checksums before the measurement. The timeout only guards against a hang.
 */
const PREPARE_TIMEOUT_MS = 600_000;

/** The settings and resources that all trials of a benchmark run share. */
export interface BenchContext {
  readonly processes: ProcessGroup;
  readonly legs: LegFiles;
  /** The directory for sockets. Its path must be short, and it can be on any filesystem. */
  readonly dir: string;
  /** The number of trials per server and row. */
  readonly rounds: number;
  /** The duration of the measured load in each trial, excluding the warmup. */
  readonly seconds: number;
  readonly warmSeconds: number;
  /** The CPUs that this process may use. */
  readonly cpus: readonly number[];
  /** Aborts when the user interrupts the benchmark. */
  readonly signal: AbortSignal;
}

/**
 * A result in which nothing was measured. `unevenness` is the busiest connection's request count
 * divided by the least busy one's, and `startMs` is the server's startup time.
 */
export const EMPTY_METRICS: Metrics = {
  requestsPerSecond: null,
  mibPerSecond: null,
  p50Us: null,
  p99Us: null,
  p999Us: null,
  unevenness: null,
  cpuUsPerRequest: null,
  cpuPercent: null,
  memoryMib: null,
  startMs: null,
};

/**
 * Starts the server, warms it up, and returns the metrics of `bench.seconds` of the row's load.
 * Calls `Trial.end` even if the load fails.
 */
export async function runTrial(
  bench: BenchContext,
  server: BenchServer,
  row: Row,
): Promise<Metrics> {
  const trial = await Trial.begin(bench, server, row);
  try {
    await trial.warmUp();
    return await trial.measureLoad(bench.seconds);
  } finally {
    await trial.end();
  }
}

interface StartedClient {
  readonly child: BenchProcess;
  /** Rejects if the client fails or times out, or if a non-idle load completes no request. */
  readonly result: Promise<LoadResult>;
}

interface TrialState {
  readonly bench: BenchContext;
  readonly server: BenchServer;
  readonly row: Row;
  readonly running: RunningServer;
  readonly files: LegFiles;
  readonly legs: readonly string[];
}

/**
 * A running server and the means to run clients against it. The steps are separate methods so that
 * A/B mode, which compares two dmiod builds or configurations, can keep two servers running and
 * alternate between their clients.
 */
export class Trial {
  private readonly state: TrialState;

  private constructor(state: TrialState) {
    this.state = state;
  }

  /**
   * Prepares the leg files and starts the server. The caller must call `end`.
   *
   * 1. Creates missing leg files. If the row has several devices, each gets one smaller file.
   * 2. Reads the files into the page cache, unless the server uses O_DIRECT. Files that an earlier
   *    trial wrote are evicted first.
   * 3. Starts the server, pinned to a CPU if the row says so, and waits for its NBD greeting.
   * 4. Runs the server's setup command (`prepare`), if there is one. If that command fails, calls
   *    `end` and rethrows the error.
   *
   * Concurrent trials must pass different `fileSet` indexes, so that they use different files.
   */
  static async begin(
    bench: BenchContext,
    server: BenchServer,
    row: Row,
    fileSet = 0,
  ): Promise<Trial> {
    const { processes, dir } = bench;
    const files = row.devices === undefined ? bench.legs : bench.legs.parts(row.devices);
    const count = row.devices ?? row.legs;
    const legs = (await files.getFiles(server.files, (fileSet + 1) * count)).slice(fileSet * count);
    if (server.files === 'cached') await files.reloadPageCache(legs, processes);
    const { sizeBytes } = files;
    const target = { processes, server, legs, sizeBytes, transport: row.transport, dir };
    const running = await startServer({ ...target, cpu: assignCpus(row.pin, bench.cpus).server });
    const trial = new Trial({ bench, server, row, running, files, legs });
    try {
      const prepare = server.prepare?.(running.address, row) ?? null;
      if (prepare !== null) await processes.run(prepare, dir, PREPARE_TIMEOUT_MS);
      return trial;
    } catch (error) {
      await trial.end();
      throw error;
    }
  }

  /** The process ID of the server. */
  get pid(): number {
    return this.state.running.pid;
  }

  /**
   * Runs the row's load for `bench.warmSeconds` and discards the result. Does nothing if the load
   * is `idle`, which sends no requests.
   */
  async warmUp(): Promise<void> {
    const { bench, row } = this.state;
    if (row.load.pattern !== 'idle') await this.startClient(bench.warmSeconds).result;
  }

  /**
   * Runs the client for `seconds`, and returns its throughput and latencies together with the
   * server's CPU time during the run, peak memory and startup time.
   */
  async measureLoad(seconds: number): Promise<Metrics> {
    const { pid, startMs } = this.state.running;
    let memoryMib = 0;
    const sampleMemory = (): void => {
      memoryMib = Math.max(memoryMib, readPeakMemoryMib(pid));
    };
    const timer = setInterval(sampleMemory, MEMORY_SAMPLE_MS);
    try {
      const cpuBefore = readCpuSeconds(pid);
      const result = await this.startClient(seconds).result;
      const cpuSeconds = readCpuSeconds(pid) - cpuBefore;
      sampleMemory();
      return toMetrics(result, { cpuSeconds, memoryMib, startMs });
    } finally {
      clearInterval(timer);
    }
  }

  /**
   * Starts a client that applies the row's load for `seconds`, pinned to a CPU if the row says so,
   * and returns without waiting for it.
   */
  startClient(seconds: number): StartedClient {
    const { bench, row } = this.state;
    const { processes, dir, cpus } = bench;
    const argv = [...tasksetArgv(assignCpus(row.pin, cpus).client), ...this.clientArgv(seconds)];
    const child = processes.start(argv, dir);
    const output = processes.waitForOutput(child, seconds * 1000 + CLIENT_EXTRA_MS);
    return { child, result: output.then((stdout) => parseLoadResult(row.load, stdout)) };
  }

  /**
   * Stops the server and deletes its temporary directory. If the load contains writes, it then
   * calls fdatasync on the leg files, so that their writeback cannot slow down the next trial, and
   * marks them so that the next `begin` evicts them from the page cache.
   * @throws Error if the server had already exited or does not exit. The files are then not synced.
   */
  async end(): Promise<void> {
    const { running, files, legs, row } = this.state;
    await running.stop();
    if (!isReadOnly(row.load.pattern)) files.markWritten(legs);
  }

  /** Returns the command line of fio or of the built-in load generator, as the row specifies. */
  private clientArgv(seconds: number): readonly string[] {
    const { load: measureLoad } = this.state.row;
    const { address } = this.state.running;
    const { exportName } = this.state.server;
    const { sizeBytes } = this.state.files;
    if (measureLoad.client === 'fio') {
      return buildFioArgs(measureLoad, formatUri(address, exportName), sizeBytes, seconds);
    }
    const job: LoadJob = { load: measureLoad, address, exportName, sizeBytes, seconds };
    return [process.execPath, CLIENT_PATH, JSON.stringify(job)];
  }
}

/**
 * Parses the output of fio or of the built-in load generator.
 * @throws Error if the output is invalid, or if a non-idle load completed no request.
 */
function parseLoadResult({ client, pattern }: Load, stdout: string): LoadResult {
  // The built-in client serialized its output from the same type, so it needs no validation.
  const result = client === 'fio' ? parseFioReport(stdout) : (JSON.parse(stdout) as LoadResult);
  if (pattern !== 'idle' && result.requests === 0) throw new Error('no request completed');
  return result;
}

interface ServerCost {
  readonly cpuSeconds: number;
  readonly memoryMib: number;
  readonly startMs: number;
}

/**
 * Combines the client's result with the server's resource use. Throughput and CPU time per request
 * are null if no request completed.
 */
function toMetrics(result: LoadResult, cost: ServerCost): Metrics {
  const { requests, bytes, seconds, p50Us, p99Us, p999Us, unevenness } = result;
  const isIdle = requests === 0;
  return {
    requestsPerSecond: isIdle ? null : requests / seconds,
    mibPerSecond: isIdle ? null : bytes / 2 ** 20 / seconds,
    p50Us,
    p99Us,
    p999Us,
    unevenness,
    cpuUsPerRequest: isIdle ? null : (cost.cpuSeconds * 1e6) / requests,
    cpuPercent: (cost.cpuSeconds * 100) / seconds,
    memoryMib: cost.memoryMib,
    startMs: cost.startMs,
  };
}

interface CpuAssignment {
  readonly server: number | null;
  readonly client: number | null;
}

/**
 * Returns the CPUs for the server and the client: neither is pinned (null) for `free`, both get the
 * first of `cpus` for `same`, and they get the first two for `apart`.
 * @throws Error if `pin` is `apart` and only one CPU is available.
 */
function assignCpus(pin: CpuPinning, cpus: readonly number[]): CpuAssignment {
  const [first = 0, second] = cpus;
  switch (pin) {
    case 'free':
      return { server: null, client: null };
    case 'same':
      return { server: first, client: first };
    case 'apart':
      if (second === undefined)
        throw new Error('pinning to separate CPUs requires at least two CPUs');
      return { server: first, client: second };
  }
}
