// A mirror of two exports: ours beside qemu's quorum over the same two servers, turn by turn.
// `npm run bench:remote -- [ROUNDS] [SECONDS]` prints medians and ratios.
// Each leg's server keeps to a processor of its own, as on two hosts: where the kernel puts both on one, they wait for
// each other, and every mirror waits for that.
// Where a client waits for each reply the least that a mirror can do (limit.c) is measured too: the legs' own time is
// most of such a figure.
import { mkdtempSync, rmSync } from 'node:fs';
import { cpus, tmpdir } from 'node:os';
import { join } from 'node:path';

import { nbdkit, SocketServer } from '../support/process/nbd-servers.ts';
import { DMIO } from '../support/process/test-process.ts';
import { runWell } from '../support/process/run.ts';
import { fioArguments, parseFio } from './fio.ts';
import { isEquipped, NEEDS } from './requirements.ts';
import { limitArgv, quorumArgv } from './servers.ts';
import { median } from './stats.ts';
import type { Load } from './types.ts';

const JOBS: Readonly<Record<string, Load>> = {
  'random reads 4K, depth 16': load('randread', 4096, 16),
  'random writes 4K, depth 16': load('randwrite', 4096, 16),
  'random reads 4K, depth 1': load('randread', 4096, 1),
  'random writes 4K, depth 1': load('randwrite', 4096, 1),
  'sequential reads 1M, depth 4': load('read', 2 ** 20, 4),
  'sequential writes 1M, depth 4': load('write', 2 ** 20, 4),
};

function load(pattern: Load['pattern'], blockBytes: number, depth: number): Load {
  return { pattern, blockBytes, depth, connections: 1, sync: 'none', client: 'fio' };
}

const [rounds = '3', seconds = '3'] = process.argv.slice(2);
const folder = mkdtempSync(join(tmpdir(), 'dmio-remote-'));
const socket = (name: string): string => join(folder, `${name}.sock`);
const started: SocketServer[] = [];
const LEG_BYTES = 1024 ** 3;

async function main(): Promise<void> {
  const names = ['one', 'two'];
  for (const [i, name] of names.entries()) {
    const server = await begin(nbdkit(folder, name, 'memory', `${LEG_BYTES}`));
    await server.keepTo(i % cpus().length);
  }
  const uris = names.map((name) => `nbd+unix:///?socket=${socket(name)}`);
  for (const uri of uris) await fill(uri);
  const legs = ['--mirror', ...uris, '--assume-clean', '--create', '--size', '1G', '--log', 'core'];
  const ours = (engine: string): Promise<string> => {
    const place = ['--engine', engine, '--socket', socket(engine)];
    return served(engine, 'data', process.execPath, DMIO, 'serve', ...legs, ...place);
  };
  const under = names.map((name) => `driver=nbd,server.type=unix,server.path=${socket(name)}`);
  const quorum = quorumArgv(under, `addr.type=unix,addr.path=${socket('qemu')}`);
  const contestants = new Map([
    ['dmiod uring', await ours('uring')],
    ['dmiod node', await ours('node')],
    ['qemu quorum', await served('qemu', 'bench', ...quorum)],
  ]);
  const least = limitArgv(folder, socket('limit'), ...names.map(socket));
  const withLimit = new Map([...contestants, ['minimal C', await served('limit', '', ...least)]]);
  for (const [name, job] of Object.entries(JOBS))
    await contest(name, job, job.depth === 1 ? withLimit : contestants);
}

/** Writes all of it: the memory that a server takes at first would be on the bill of whoever comes first. */
async function fill(uri: string): Promise<void> {
  const all = ['--name=x', '--rw=write', '--bs=1m', '--iodepth=4', `--size=${LEG_BYTES}`];
  await runWell('fio', ['--ioengine=nbd', `--uri=${uri}`, ...all]);
}

async function begin(server: SocketServer): Promise<SocketServer> {
  started.push(server);
  return server.start();
}

/** A server behind the socket NAME; its export's URI. */
async function served(name: string, exportName: string, ...argv: string[]): Promise<string> {
  const [command = '', ...args] = argv;
  await begin(new SocketServer(folder, socket(name), command, ...args));
  return `nbd+unix:///${exportName}?socket=${socket(name)}`;
}

async function contest(
  jobName: string,
  job: Load,
  contestants: ReadonlyMap<string, string>,
): Promise<void> {
  const speeds = new Map<string, number[]>();
  for (let round = 0; round < Number(rounds); round += 1) {
    for (const [name, uri] of contestants) {
      const before = speeds.get(name) ?? [];
      speeds.set(name, [...before, await speedOf(uri, job)]);
    }
  }
  const theirs = median(speeds.get('qemu quorum') ?? []);
  for (const [name, all] of speeds) {
    const mine = median(all);
    const ratio = (mine / theirs).toFixed(2);
    process.stdout.write(`${jobName}\t${name}\t${(mine / 2 ** 20).toFixed(1)} MiB/s\t${ratio}x\n`);
  }
}

/** Bytes a second. */
async function speedOf(uri: string, job: Load): Promise<number> {
  const [command = '', ...args] = fioArguments(job, uri, LEG_BYTES, Number(seconds));
  const { bytes, seconds: took } = parseFio(await runWell(command, args));
  return bytes / took;
}

try {
  if (isEquipped([NEEDS.fio, NEEDS.nbdkit, NEEDS.quorum, NEEDS.gcc])) await main();
  else process.exitCode = 1;
} finally {
  for (const server of started.reverse()) await server.kill();
  rmSync(folder, { recursive: true, force: true });
}
