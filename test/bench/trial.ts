// One turn: start a server, warm it up, load it, read what it cost, stop it. A fresh start each time:
// memory is this load's own, and no other server is running beside it.
import { join } from 'node:path';

import { ROOT } from '../support/root.ts';
import type { Child, Children } from './child-processes.ts';
import type { Job } from './client/connection.ts';
import { fioArguments, parseFio } from './fio.ts';
import type { LegFiles } from './leg-files.ts';
import { isReadOnly } from './matrix.ts';
import { cpuSecondsOf, memoryMibOf } from './proc.ts';
import { pinTo, startServer } from './running-server.ts';
import type { RunningServer } from './running-server.ts';
import { uriOf } from './servers.ts';
import type { Server } from './servers.ts';
import type { Load, LoadResult, Metrics, Pin, Row } from './types.ts';

const CLIENT = join(ROOT, 'dist/test/bench/client/main.js');
/** Over the load's own time: starting a client, connecting, closing. */
const CLIENT_EXTRA_MS = 60_000;
const MEMORY_EVERY_MS = 250;
/** Against what never ends. */
const PREPARE_MS = 600_000;

export interface Bench {
  readonly children: Children;
  readonly legs: LegFiles;
  /** For sockets: short paths, any file system. */
  readonly folder: string;
  readonly rounds: number;
  readonly seconds: number;
  readonly warmSeconds: number;
  /** CPUs this process may use. */
  readonly cpus: readonly number[];
  readonly signal: AbortSignal;
}

export const NOTHING: Metrics = {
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

export async function serveAndLoad(bench: Bench, server: Server, row: Row): Promise<Metrics> {
  const turn = await Turn.begin(bench, server, row);
  try {
    await turn.warm();
    return await turn.load(bench.seconds);
  } finally {
    await turn.end();
  }
}

interface StartedClient {
  readonly child: Child;
  readonly result: Promise<LoadResult>;
}

interface Parts {
  readonly bench: Bench;
  readonly server: Server;
  readonly row: Row;
  readonly running: RunningServer;
  readonly files: LegFiles;
  readonly legs: readonly string[];
}

/** A server that is up, and its client. */
export class Turn {
  private readonly parts: Parts;

  private constructor(parts: Parts) {
    this.parts = parts;
  }

  /** `place`: servers that are up at once have files of their own. */
  static async begin(bench: Bench, server: Server, row: Row, place = 0): Promise<Turn> {
    const { children, folder } = bench;
    const files = row.devices === undefined ? bench.legs : bench.legs.parts(row.devices);
    const count = row.devices ?? row.legs;
    const legs = (await files.of(server.files, (place + 1) * count)).slice(place * count);
    if (server.files === 'cached') await files.refresh(legs, children);
    const { sizeBytes } = files;
    const target = { children, server, legs, sizeBytes, transport: row.transport, folder };
    const running = await startServer({ ...target, cpu: cpusFor(row.pin, bench.cpus).server });
    const turn = new Turn({ bench, server, row, running, files, legs });
    try {
      const prepare = server.prepare?.(running.address, row) ?? null;
      if (prepare !== null) await children.run(prepare, folder, PREPARE_MS);
      return turn;
    } catch (error) {
      await turn.end();
      throw error;
    }
  }

  get pid(): number {
    return this.parts.running.pid;
  }

  async warm(): Promise<void> {
    const { bench, row } = this.parts;
    if (row.load.pattern !== 'idle') await this.start(bench.warmSeconds).result;
  }

  async load(seconds: number): Promise<Metrics> {
    const { pid, startMs } = this.parts.running;
    let memoryMib = 0;
    const look = (): void => {
      memoryMib = Math.max(memoryMib, memoryMibOf(pid));
    };
    const timer = setInterval(look, MEMORY_EVERY_MS);
    try {
      const cpuBefore = cpuSecondsOf(pid);
      const result = await this.start(seconds).result;
      const cpuSeconds = cpuSecondsOf(pid) - cpuBefore;
      look();
      return metricsOf(result, { cpuSeconds, memoryMib, startMs });
    } finally {
      clearInterval(timer);
    }
  }

  start(seconds: number): StartedClient {
    const { bench, row } = this.parts;
    const { children, folder, cpus } = bench;
    const argv = [...pinTo(cpusFor(row.pin, cpus).client), ...this.clientArgv(seconds)];
    const child = children.start(argv, folder);
    const ended = children.endOf(child, seconds * 1000 + CLIENT_EXTRA_MS);
    return { child, result: ended.then((stdout) => resultOf(row.load, stdout)) };
  }

  async end(): Promise<void> {
    const { running, files, legs, row } = this.parts;
    await running.stop();
    if (!isReadOnly(row.load.pattern)) files.touch(legs);
  }

  private clientArgv(seconds: number): readonly string[] {
    const { load } = this.parts.row;
    const { address } = this.parts.running;
    const { exportName } = this.parts.server;
    const { sizeBytes } = this.parts.files;
    if (load.client === 'fio') {
      return fioArguments(load, uriOf(address, exportName), sizeBytes, seconds);
    }
    const job: Job = { load, address, exportName, sizeBytes, seconds };
    return [process.execPath, CLIENT, JSON.stringify(job)];
  }
}

function resultOf({ client, pattern }: Load, stdout: string): LoadResult {
  // Our own client wrote it from the same types.
  const result = client === 'fio' ? parseFio(stdout) : (JSON.parse(stdout) as LoadResult);
  if (pattern !== 'idle' && result.requests === 0) throw new Error('not one request was answered');
  return result;
}

interface ServerCost {
  readonly cpuSeconds: number;
  readonly memoryMib: number;
  readonly startMs: number;
}

function metricsOf(result: LoadResult, cost: ServerCost): Metrics {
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

interface Cpus {
  readonly server: number | null;
  readonly client: number | null;
}

/** @throws when there are too few CPUs to be apart */
function cpusFor(pin: Pin, cpus: readonly number[]): Cpus {
  const [first = 0, second] = cpus;
  switch (pin) {
    case 'free':
      return { server: null, client: null };
    case 'same':
      return { server: first, client: first };
    case 'apart':
      if (second === undefined) throw new Error('this machine has one CPU: nothing can be apart');
      return { server: first, client: second };
  }
}
