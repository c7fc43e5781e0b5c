// `npm run bench:remote -- [ROUNDS] [SECONDS]` mirrors the same two nbdkit exports with dmiod and
// with qemu's quorum driver. dmiod runs once with each of its I/O engines, io_uring and plain
// Node.js. The script prints each median throughput and its ratio to qemu's.
//
// Each nbdkit is pinned to its own CPU, to approximate two hosts. If the scheduler put both on one
// CPU, they would wait for each other and slow down every mirror.
//
// At queue depth 1 the legs' own latency accounts for most of the result. A minimal mirror written
// in C (limit.c) is therefore measured too, to show the best result that these legs allow.
import { mkdtempSync, rmSync } from 'node:fs';
import { cpus, tmpdir } from 'node:os';
import { join } from 'node:path';

import { createNbdkit, ServerProcess } from '../support/process/nbd-servers.ts';
import { DMIO } from '../support/process/test-process.ts';
import { runOrThrow } from '../support/process/run.ts';
import { buildFioArgs, parseFioReport } from './fio.ts';
import { ensureBenchTools, BENCH_REQUIREMENTS } from './requirements.ts';
import { minimalServerArgv, quorumArgv } from './servers.ts';
import { median } from './stats.ts';
import type { Load } from './types.ts';

const JOBS: Readonly<Record<string, Load>> = {
  'random reads 4K, depth 16': makeLoad('randread', 4096, 16),
  'random writes 4K, depth 16': makeLoad('randwrite', 4096, 16),
  'random reads 4K, depth 1': makeLoad('randread', 4096, 1),
  'random writes 4K, depth 1': makeLoad('randwrite', 4096, 1),
  'sequential reads 1M, depth 4': makeLoad('read', 2 ** 20, 4),
  'sequential writes 1M, depth 4': makeLoad('write', 2 ** 20, 4),
};

function makeLoad(pattern: Load['pattern'], blockBytes: number, depth: number): Load {
  return { pattern, blockBytes, depth, connections: 1, sync: 'none', client: 'fio' };
}

const [rounds = '3', seconds = '3'] = process.argv.slice(2);
const dir = mkdtempSync(join(tmpdir(), 'dmio-remote-'));
const socket = (name: string): string => join(dir, `${name}.sock`);
/** The servers to kill when the script ends. */
const started: ServerProcess[] = [];
const LEG_BYTES = 1024 ** 3;

/**
 * Starts and fills both legs, starts all mirrors over them, and compares the mirrors on each job.
 */
async function main(): Promise<void> {
  const names = ['one', 'two'];
  for (const [i, name] of names.entries()) {
    const server = await startTracked(createNbdkit(dir, name, 'memory', `${LEG_BYTES}`));
    await server.pinToCpu(i % cpus().length);
  }
  const uris = names.map((name) => `nbd+unix:///?socket=${socket(name)}`);
  for (const uri of uris) await prefill(uri);
  const legs = ['--mirror', ...uris, '--assume-clean', '--create', '--size', '1G', '--log', 'core'];
  const startDmiod = (engine: string): Promise<string> => {
    const serveArgs = ['--engine', engine, '--socket', socket(engine)];
    return startExport(engine, 'data', process.execPath, DMIO, 'serve', ...legs, ...serveArgs);
  };
  const quorumLegs = names.map((name) => `driver=nbd,server.type=unix,server.path=${socket(name)}`);
  const quorum = quorumArgv(quorumLegs, `addr.type=unix,addr.path=${socket('qemu')}`);
  const candidates = new Map([
    ['dmiod uring', await startDmiod('uring')],
    ['dmiod node', await startDmiod('node')],
    ['qemu quorum', await startExport('qemu', 'bench', ...quorum)],
  ]);
  const limitCommand = minimalServerArgv(dir, socket('limit'), ...names.map(socket));
  const withLimit = new Map([
    ...candidates,
    ['minimal C', await startExport('limit', '', ...limitCommand)],
  ]);
  for (const [name, job] of Object.entries(JOBS))
    await compare(name, job, job.depth === 1 ? withLimit : candidates);
}

/**
 * Writes the whole export. nbdkit keeps the data in memory that it allocates at the first write,
 * which would otherwise slow down the first mirror to be measured.
 */
async function prefill(uri: string): Promise<void> {
  const jobArgs = ['--name=x', '--rw=write', '--bs=1m', '--iodepth=4', `--size=${LEG_BYTES}`];
  await runOrThrow('fio', ['--ioengine=nbd', `--uri=${uri}`, ...jobArgs]);
}

/** Starts the server, and registers it to be killed when the script ends. */
async function startTracked(server: ServerProcess): Promise<ServerProcess> {
  started.push(server);
  return server.start();
}

/**
 * Runs `argv`, a server that listens on the socket `name`, and returns the URI of `exportName` on
 * that socket. The server is killed when the script ends.
 */
async function startExport(name: string, exportName: string, ...argv: string[]): Promise<string> {
  const [command = '', ...args] = argv;
  await startTracked(new ServerProcess(dir, socket(name), command, ...args));
  return `nbd+unix:///${exportName}?socket=${socket(name)}`;
}

/**
 * Runs the fio workload `job` on each mirror in turn, ROUNDS times. Prints each mirror's median
 * throughput and its ratio to qemu's. `candidates` maps a mirror's name to its URI.
 */
async function compare(
  jobName: string,
  job: Load,
  candidates: ReadonlyMap<string, string>,
): Promise<void> {
  const speeds = new Map<string, number[]>();
  for (let round = 0; round < Number(rounds); round += 1) {
    for (const [name, uri] of candidates) {
      const previous = speeds.get(name) ?? [];
      speeds.set(name, [...previous, await measureThroughput(uri, job)]);
    }
  }
  const quorumSpeed = median(speeds.get('qemu quorum') ?? []);
  for (const [name, samples] of speeds) {
    const speed = median(samples);
    const ratio = (speed / quorumSpeed).toFixed(2);
    process.stdout.write(`${jobName}\t${name}\t${(speed / 2 ** 20).toFixed(1)} MiB/s\t${ratio}x\n`);
  }
}

/** Runs fio and returns the throughput in bytes per second. */
async function measureThroughput(uri: string, job: Load): Promise<number> {
  const [command = '', ...args] = buildFioArgs(job, uri, LEG_BYTES, Number(seconds));
  const { bytes, seconds: elapsedSeconds } = parseFioReport(await runOrThrow(command, args));
  return bytes / elapsedSeconds;
}

try {
  if (
    ensureBenchTools([
      BENCH_REQUIREMENTS.fio,
      BENCH_REQUIREMENTS.nbdkit,
      BENCH_REQUIREMENTS.quorum,
      BENCH_REQUIREMENTS.gcc,
    ])
  )
    await main();
  else process.exitCode = 1;
} finally {
  for (const server of started.reverse()) await server.kill();
  rmSync(dir, { recursive: true, force: true });
}
