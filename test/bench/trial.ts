// Runs one benchmark trial: starts a server, warms it up, applies a row's load, measures it and
// stops it.
// Each trial starts a new server process, so that the peak memory belongs to this load alone and no
// earlier server is still running.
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
const MEMORY_SAMPLE_MS = 250;
/** Only guards against a hang of the server's `prepare` command. */
const PREPARE_TIMEOUT_MS = 600_000;

/** The settings and resources that all trials of a benchmark run share. */
export interface BenchContext {
  readonly processes: ProcessGroup;
  readonly legs: LegFiles;
  /** The directory for sockets. Its path must be short, and it can be on any filesystem. */
  readonly dir: string;
  readonly rounds: number;
  readonly seconds: number;
  readonly warmSeconds: number;
  /** The CPUs that this process may use. */
  readonly cpus: readonly number[];
  readonly signal: AbortSignal;
}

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

export async function runTrial(
  bench: BenchContext,
  server: BenchServer,
  row: Row,
): Promise<Metrics> {
  const trial = await Trial.begin(bench, server, row);
  try {
    await trial.warmUp();
    return await trial.load(bench.seconds);
  } finally {
    await trial.end();
  }
}

interface StartedClient {
  readonly child: BenchProcess;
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

/** A running server and the means to load it. A/B mode uses this class to interleave two trials. */
export class Trial {
  private readonly state: TrialState;

  private constructor(state: TrialState) {
    this.state = state;
  }

  /**
   * Prepares the leg files and starts the server. Concurrent trials must pass different `fileSet`
   * indexes, so that they use different files.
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

  get pid(): number {
    return this.state.running.pid;
  }

  async warmUp(): Promise<void> {
    const { bench, row } = this.state;
    if (row.load.pattern !== 'idle') await this.startClient(bench.warmSeconds).result;
  }

  /**
   * Runs the client for `seconds`, and returns its results with the server's CPU time and peak
   * memory.
   */
  async load(seconds: number): Promise<Metrics> {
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

  startClient(seconds: number): StartedClient {
    const { bench, row } = this.state;
    const { processes, dir, cpus } = bench;
    const argv = [...tasksetArgv(assignCpus(row.pin, cpus).client), ...this.clientArgv(seconds)];
    const child = processes.start(argv, dir);
    const output = processes.waitForOutput(child, seconds * 1000 + CLIENT_EXTRA_MS);
    return { child, result: output.then((stdout) => parseLoadResult(row.load, stdout)) };
  }

  async end(): Promise<void> {
    const { running, files, legs, row } = this.state;
    await running.stop();
    if (!isReadOnly(row.load.pattern)) files.markWritten(legs);
  }

  private clientArgv(seconds: number): readonly string[] {
    const { load } = this.state.row;
    const { address } = this.state.running;
    const { exportName } = this.state.server;
    const { sizeBytes } = this.state.files;
    if (load.client === 'fio') {
      return buildFioArgs(load, formatUri(address, exportName), sizeBytes, seconds);
    }
    const job: LoadJob = { load, address, exportName, sizeBytes, seconds };
    return [process.execPath, CLIENT_PATH, JSON.stringify(job)];
  }
}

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
 * Returns the CPUs for the server and the client. Null means not pinned.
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
