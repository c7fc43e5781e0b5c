// `npm run bench:snapshots` measures what snapshots cost random 4 KiB writes at queue depth 32, on
// mirrors of two files with the default options. README.md describes the method.
import { mkdirSync, mkdtempSync, rmSync } from 'node:fs';
import { join, resolve } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { Command } from 'commander';

import { call } from '../../cli/client/connection.ts';
import { parseCountOption, parseSizeOption } from '../../cli/context.ts';
import { formatBytes } from '../../core/base/units.ts';
import { ServerProcess } from '../support/process/nbd-servers.ts';
import { runOrThrow } from '../support/process/run.ts';
import { DMIO, DMIOD } from '../support/process/test-process.ts';
import { ROOT } from '../support/root.ts';
import {
  BLOCK_BYTES,
  computeWriteRate,
  DEPTH,
  flush,
  pickRandomOffset,
  shuffleOffsets,
  writeBlocks,
} from './block-writer.ts';
import { buildFioArgs, parseFioReport } from './fio.ts';
import { BENCH_REQUIREMENTS, ensureBenchTools } from './requirements.ts';
import { median } from './stats.ts';
import { formatNumber, formatRatio, renderTable } from './table.ts';

const MIB = 2 ** 20;
/** The name of every export. */
const name = 'data';
/** The unit in which qemu's copy-before-write filter copies. */
const QEMU_CLUSTER_BYTES = 65_536;
const MANY_SNAPSHOTS = 100;
/** The number of chunks that each of the many snapshots preserves. */
const CHUNKS_PER_SNAPSHOT = 4;
/** How long the writes run before a snapshot is created under load. */
const LEAD_MS = 500;

const options = new Command('npm run bench:snapshots --')
  .option('--chunk-size <SIZE>', 'chunk size of the snapshot stores', parseSizeOption, 16_384)
  .option('--size <SIZE>', 'size of each device', parseSizeOption, 256 * MIB)
  .option('--rounds <COUNT>', 'number of rounds after the warmup round', parseCountOption, 7)
  .option('--seconds <SECONDS>', 'duration of a trial of sustained writes', Number, 1)
  .option('--dir <DIRECTORY>', 'directory for the legs, on a real disk', join(ROOT, 'var'))
  .parse()
  .opts<{ chunkSize: number; size: number; rounds: number; seconds: number; dir: string }>();

/** The distance between first writes, at which both dmiod and qemu must copy for every write. */
const strideBytes = Math.max(options.chunkSize, QEMU_CLUSTER_BYTES);
const firstWriteCount = Math.floor(options.size / strideBytes);
mkdirSync(options.dir, { recursive: true });
const dir = mkdtempSync(resolve(options.dir, 'bench-snap-'));
/** The servers to kill when the script ends. */
const servers: ServerProcess[] = [];

/** The sockets of a daemon that serves one mirror. */
interface Mirror {
  readonly nbd: string;
  readonly control: string;
}

/** Each variant's function runs one trial and returns the writes per second. */
type Trials = Readonly<Record<string, () => Promise<number>>>;

const formatUri = (socket: string): string => `nbd+unix:///${name}?socket=${socket}`;

async function startServer(socket: string, command: string, ...args: string[]) {
  const server = new ServerProcess(dir, socket, command, ...args);
  servers.push(server);
  return server.start();
}

/** Fills an export with random data, so that there is something to preserve. */
async function fill(socket: string): Promise<void> {
  const job = ['--name=fill', '--rw=write', '--bs=1m', '--iodepth=4', `--size=${options.size}`];
  await runOrThrow('fio', ['--ioengine=nbd', `--uri=${formatUri(socket)}`, ...job]);
  await flush(socket, name);
}

/**
 * Starts a daemon with one filled mirror, which has a store unless `storeBytes` is 0. Each mirror has
 * its own daemon, so that one variant does not affect how the code of another is compiled.
 */
async function startMirror(id: string, storeBytes: number): Promise<Mirror> {
  const path = (suffix: string): string => join(dir, `${id}.${suffix}`);
  const [nbd, control] = [path('nbd'), path('ctl')];
  const paths = ['--control', control, '--state-dir', path('state'), '--listen', `unix:${nbd}`];
  await startServer(control, process.execPath, DMIOD, ...paths);
  const store = ['--snapshot-space', `${storeBytes}`, '--chunk-size', `${options.chunkSize}`];
  await runOrThrow(process.execPath, [
    ...[DMIO, '--control', control, 'create', name, '--mirror', path('a'), path('b')],
    ...['--size', `${options.size}`, ...(storeBytes === 0 ? [] : store)],
  ]);
  await runOrThrow(process.execPath, [DMIO, '--control', control, 'wait', name, '--in-sync']);
  await fill(nbd);
  return { nbd, control };
}

/** Takes `count` snapshots, and overwrites a few chunks after each. */
async function addSnapshots({ nbd, control }: Mirror, count: number): Promise<void> {
  for (let i = 0; i < count; i += 1) {
    await call(control, 'snapshot-create', { name, snapshot: `old-${i}` });
    const offsets = shuffleOffsets(firstWriteCount, strideBytes).slice(0, CHUNKS_PER_SNAPSHOT);
    await writeBlocks(nbd, name, offsets.values());
  }
}

/**
 * Runs `measure` under a new checkpoint, and then deletes the checkpoint.
 * @throws Error if the store has overflowed, because the result would then be too good.
 */
async function withCheckpoint(
  mirror: Mirror,
  kind: 'snapshot' | 'bookmark',
  measure: (socket: string) => Promise<number>,
): Promise<number> {
  const bookmark = kind === 'bookmark';
  await call(mirror.control, 'snapshot-create', { name, snapshot: 'trial', bookmark });
  const result = await measure(mirror.nbd);
  await removeCheckpoint(mirror);
  return result;
}

async function removeCheckpoint({ control }: Mirror): Promise<void> {
  const { devices } = await call(control, 'snapshot-ls', { name });
  if (devices[0]?.checkpoints.some(({ dropCause }) => dropCause !== null) !== false)
    throw new Error('a snapshot was dropped during the trial, so the result is invalid');
  await call(control, 'snapshot-remove', { name, snapshot: 'trial', keepBookmark: false });
}

/** Returns the rate of random writes to the whole export, measured with fio. */
async function measureSustained(socket: string): Promise<number> {
  const load = { pattern: 'randwrite', connections: 1, sync: 'none', client: 'fio' } as const;
  const [command = '', ...args] = buildFioArgs(
    { ...load, blockBytes: BLOCK_BYTES, depth: DEPTH },
    formatUri(socket),
    options.size,
    options.seconds,
  );
  const { requests, seconds } = parseFioReport(await runOrThrow(command, args));
  await flush(socket, name);
  return requests / seconds;
}

/** Returns the rate of one write to each stride of the export, in random order. */
async function measureFirstWrites(socket: string): Promise<number> {
  const offsets = shuffleOffsets(firstWriteCount, strideBytes);
  const writes = await writeBlocks(socket, name, offsets.values());
  await flush(socket, name);
  return computeWriteRate(writes);
}

/** Runs `use` on qemu's export of one raw file, behind a filter with an empty qcow2 target. */
async function withQemu<T>(use: (socket: string) => Promise<T>): Promise<T> {
  const [socket, target] = [join(dir, 'qemu.nbd'), join(dir, 'qemu.qcow2')];
  await runOrThrow('qemu-img', ['create', '-f', 'qcow2', target, `${options.size}`]);
  const server = await startServer(
    socket,
    'qemu-storage-daemon',
    ...['--blockdev', 'node-name=source,driver=file,filename=qemu.raw'],
    ...['--blockdev', 'node-name=target,driver=qcow2,file.driver=file,file.filename=qemu.qcow2'],
    ...['--blockdev', 'node-name=filter,driver=copy-before-write,file=source,target=target'],
    ...['--nbd-server', `addr.type=unix,addr.path=${socket},max-connections=0`],
    ...['--export', `type=nbd,id=${name},node-name=filter,name=${name},writable=on`],
  );
  const result = await use(socket);
  await server.kill();
  rmSync(target);
  return result;
}

/**
 * Runs the trials in alternating order, and prints one row for each pair of a variant and its
 * baseline. The first round is a warmup and is discarded.
 */
async function compare(title: string, trials: Trials, pairs: readonly [string, string][]) {
  const order = Object.entries(trials);
  const rounds: Map<string, number>[] = [];
  for (let round = 0; round <= options.rounds; round += 1) {
    const rates = new Map<string, number>();
    for (const [variant, runTrial] of order.reverse()) rates.set(variant, await runTrial());
    if (round > 0) rounds.push(rates);
  }
  const listRates = (variant: string): number[] => rounds.map((rates) => rates.get(variant) ?? NaN);
  const rows = pairs.map((pair) => {
    const [rates, baseline] = [listRates(pair[0]), listRates(pair[1])];
    const ratios = rates.map((rate, i) => rate / (baseline[i] ?? NaN));
    return [
      ...pair,
      ...[median(rates), median(baseline)].map(formatNumber),
      ...[median(ratios), Math.min(...ratios), Math.max(...ratios)].map(formatRatio),
    ];
  });
  const header = [title, 'baseline', 'writes/s', 'baseline writes/s', 'ratio', 'min', 'max'];
  console.log(`\n${renderTable(header, rows, 2)}`);
}

/**
 * Creates a snapshot under random writes. Returns three times in milliseconds: the longest latency
 * of the writes that completed before the command, that of the others, and the command's duration.
 */
async function measureCreation(mirror: Mirror): Promise<number[]> {
  let isWriting = true;
  function* generateOffsets(): Generator<number> {
    while (isWriting) yield pickRandomOffset(options.size);
  }
  const create = async (): Promise<[number, number]> => {
    await sleep(LEAD_MS);
    const startMs = performance.now();
    await call(mirror.control, 'snapshot-create', { name, snapshot: 'trial' });
    isWriting = false;
    return [startMs, performance.now()];
  };
  const writing = writeBlocks(mirror.nbd, name, generateOffsets());
  const [writes, [startMs, endMs]] = await Promise.all([writing, create()]);
  await flush(mirror.nbd, name);
  await removeCheckpoint(mirror);
  let [beforeMs, duringMs] = [0, 0];
  for (const { sentMs, completedMs } of writes) {
    if (completedMs < startMs) beforeMs = Math.max(beforeMs, completedMs - sentMs);
    else duringMs = Math.max(duringMs, completedMs - sentMs);
  }
  return [beforeMs, duringMs, endMs - startMs];
}

async function reportCreation(mirror: Mirror): Promise<void> {
  const rounds: number[][] = [];
  for (let round = 0; round < options.rounds; round += 1)
    rounds.push(await measureCreation(mirror));
  const labels = [
    `longest write in the ${LEAD_MS} ms before`,
    'longest write during the command',
    'duration of the command',
  ];
  const rows = labels.map((label, i) => {
    const timesMs = rounds.map((times) => times[i] ?? NaN);
    return [label, ...[median(timesMs), Math.max(...timesMs)].map(formatNumber)];
  });
  console.log(`\n${renderTable(['creating a snapshot', 'median ms', 'max ms'], rows, 1)}`);
}

async function main(): Promise<void> {
  const { size, chunkSize, rounds } = options;
  const spareBytes = 16 * MIB + 4 * chunkSize;
  // The newest of the old snapshots inherits the chunks of the first trial, so two sets must fit.
  const manyChunks = 2 * firstWriteCount + MANY_SNAPSHOTS * CHUNKS_PER_SNAPSHOT;
  const plain = await startMirror('plain', 0);
  const empty = await startMirror('empty', spareBytes);
  const marked = await startMirror('marked', spareBytes);
  const one = await startMirror('one', size + spareBytes);
  const many = await startMirror('many', manyChunks * chunkSize + spareBytes);
  await addSnapshots(many, MANY_SNAPSHOTS - 1);
  await runOrThrow('qemu-img', ['create', '-f', 'raw', join(dir, 'qemu.raw'), `${size}`]);
  await withQemu(fill);
  console.log(`${formatBytes(size)}, chunks of ${formatBytes(chunkSize)}, rounds: ${rounds}`);

  const sustained = {
    'no store': () => measureSustained(plain.nbd),
    'no checkpoints': () => measureSustained(empty.nbd),
    'bookmarks only': () => withCheckpoint(marked, 'bookmark', measureSustained),
  };
  await compare('sustained writes', sustained, [
    ['no checkpoints', 'no store'],
    ['bookmarks only', 'no store'],
  ]);
  const first = {
    'no store': () => measureFirstWrites(plain.nbd),
    'bookmarks only': () => withCheckpoint(marked, 'bookmark', measureFirstWrites),
    'qemu copy-before-write': () => withQemu(measureFirstWrites),
    '1 snapshot': () => withCheckpoint(one, 'snapshot', measureFirstWrites),
    '100 snapshots': () => withCheckpoint(many, 'snapshot', measureFirstWrites),
  };
  await compare(`${firstWriteCount} first writes`, first, [
    ['bookmarks only', 'no store'],
    ['1 snapshot', 'no store'],
    ['1 snapshot', 'qemu copy-before-write'],
    ['100 snapshots', '1 snapshot'],
  ]);
  await reportCreation(one);
}

process.on('exit', () => {
  for (const server of servers) server.signal('SIGKILL');
  rmSync(dir, { recursive: true, force: true, maxRetries: 3 });
});
for (const signal of ['SIGINT', 'SIGTERM'] as const) process.on(signal, () => process.exit(1));
const { fio, quorum, qemuImg } = BENCH_REQUIREMENTS;
if (!ensureBenchTools([fio, quorum, qemuImg])) process.exit(1);
await main();
for (const server of servers) await server.kill();
