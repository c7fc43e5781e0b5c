// `npm run bench:resync -- [node|uring] [DIRECTORY]` compares resync throughput with dd and nbdcopy
// on the same files, `a` and `b`. It then measures client p99 latency with and without a concurrent
// scrub or resync. The first argument selects the daemon's I/O engine, and the second where the
// files are created.
//
// The script prints ratios and asserts nothing.
import { spawnSync } from 'node:child_process';
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { DMIO, DMIOD, TestProcess } from '../support/process/test-process.ts';
import { dropCacheArgv, readIntoCache, syncFiles } from './leg-files.ts';
import { ensureBenchTools, BENCH_REQUIREMENTS } from './requirements.ts';
import { median } from './stats.ts';

const MIB = 2 ** 20;
/**
 * The leg size for the throughput test, large enough that JIT warmup is a small part of the time.
 */
const COPY_MIB = 4096;
/** The leg size for the latency test. */
const LATENCY_TEST_MIB = 1024;
const ROUNDS = 5;
const [engine = 'node', parent = '/dev/shm'] = process.argv.slice(2);
if (!ensureBenchTools([BENCH_REQUIREMENTS.fio, BENCH_REQUIREMENTS.nbdcopy, BENCH_REQUIREMENTS.dd]))
  process.exit(1);
const dir = mkdtempSync(join(parent, 'dmiod-resync-'));
const uri = `nbd+unix:///data?socket=${dir}/nbd.sock`;

/** Runs a program synchronously in `dir` and returns its stdout. Throws if the program fails. */
function run(program: string, ...args: readonly string[]): string {
  const { status, stdout, stderr } = spawnSync(program, args, { cwd: dir, encoding: 'utf8' });
  if (status !== 0) throw new Error(`${program} ${args.join(' ')}: ${stderr}`);
  return stdout;
}

const dmio = (...args: readonly string[]): string =>
  run(process.execPath, DMIO, '--control', 'control.sock', ...args);

/** Runs a program like `run`, and returns the elapsed seconds. */
function timeProgram(program: string, ...args: readonly string[]): number {
  const startMs = performance.now();
  run(program, ...args);
  return (performance.now() - startMs) / 1000;
}

/**
 * Waits until the daemon has logged the end of resync number `resyncs`, counted from 1. Returns the
 * seconds between the last two resync log lines, `resync-started` and `resync-finished`.
 */
async function readResyncSeconds(daemon: TestProcess, resyncs: number): Promise<number> {
  const resyncLogLines = (): string[] =>
    daemon.stderr.split('\n').filter((line) => line.includes('"event":"resync-'));
  await daemon.waitUntil(() => resyncLogLines().length >= 2 * resyncs);
  const lines = resyncLogLines();
  const times = lines.slice(-2).map((line) => (JSON.parse(line) as { time: number }).time);
  return ((times[1] ?? NaN) - (times[0] ?? NaN)) / 1000;
}

/**
 * Creates a mirror of `a` and `b`, waits for its initial full resync from `a` to `b`, and removes
 * the mirror. Returns the duration of the resync in seconds. `resyncs` is the number of resyncs
 * that the daemon has run, including this one.
 */
async function timeResync(daemon: TestProcess, resyncs: number): Promise<number> {
  // `--log core` keeps the write-intent bitmap in memory and stores no metadata on the legs.
  // Otherwise the dd measurement, which uses the same files, would copy one leg's metadata to the
  // other leg.
  dmio('create', 'data', '--mirror', 'a', 'b', '--force', '--log', 'core');
  dmio('wait', 'data', '--in-sync', '--timeout', '300');
  const elapsed = await readResyncSeconds(daemon, resyncs);
  dmio('remove', 'data');
  return elapsed;
}

/**
 * Syncs both files, evicts them from the page cache and reads them back sequentially. The cache
 * state that nbdcopy leaves behind would otherwise halve the speed of the next copy.
 */
function reloadPageCache(): void {
  for (const name of ['a', 'b']) {
    run(...dropCacheArgv(name));
    readIntoCache(join(dir, name));
  }
}

/**
 * Creates two identical files, times dd, nbdcopy and a resync on them, prints the rates and ratios,
 * and deletes the files. Each measured duration includes reading, writing and syncing. The order of
 * the three rotates every round, because a disk slows down after absorbing gigabytes of writes.
 */
async function benchThroughput(daemon: TestProcess): Promise<void> {
  run('sh', '-c', `head -c ${COPY_MIB * MIB} /dev/urandom > a`);
  const dd = ['if=a', 'of=b', 'bs=1M', 'conv=notrunc,fdatasync', 'status=none'];
  run('dd', ...dd);
  console.log(`${COPY_MIB} MiB of random bytes, MiB/s, engine ${engine}, ${parent}`);
  console.log(
    '| dd, fdatasync | nbdcopy --flush | resync | resync / faster tool |\n|---|---|---|---|',
  );
  const rate = (s: number): string => (COPY_MIB / s).toFixed(0);
  const ratios: number[] = [];
  for (let round = 0; round < ROUNDS; round += 1) {
    const elapsed = [NaN, NaN, NaN];
    for (let turn = 0; turn < elapsed.length; turn += 1) {
      const tool = (round + turn) % elapsed.length;
      reloadPageCache();
      if (tool === 0) elapsed[tool] = timeProgram('dd', ...dd);
      else if (tool === 1) elapsed[tool] = timeProgram('nbdcopy', '--flush', 'a', 'b');
      else elapsed[tool] = await timeResync(daemon, round + 1);
    }
    const [ddSeconds = NaN, nbdcopySeconds = NaN, resyncTime = NaN] = elapsed;
    ratios.push(Math.min(ddSeconds, nbdcopySeconds) / resyncTime);
    console.log(`| ${elapsed.map(rate).join(' | ')} | ${ratios.at(-1)?.toFixed(2)} |`);
  }
  const medianRatio = median(ratios).toFixed(2);
  console.log(`resync / faster tool: ${medianRatio} (median of ${ROUNDS} rounds)`);
  rmSync(join(dir, 'a'));
  rmSync(join(dir, 'b'));
}

/**
 * Runs fio for `runtime` seconds, at 1000 reads and 1000 writes per second (random, 4 KiB). Returns
 * the p99 read and write latencies in microseconds.
 */
function measureP99(runtime: number): readonly [read: number, write: number] {
  const text = run(
    'fio',
    ...['--name=x', '--ioengine=nbd', `--uri=${uri}`, '--rw=randrw', '--bs=4k', '--iodepth=4'],
    ...[
      `--size=${LATENCY_TEST_MIB}m`,
      '--time_based',
      `--runtime=${runtime}`,
      '--rate_iops=1000,1000',
    ],
    ...['--output-format=json', '--percentile_list=99', '--output=fio.json'],
  );
  const json = text + readFileSync(join(dir, 'fio.json'), 'utf8');
  type Side = { readonly clat_ns: { readonly percentile: Readonly<Record<string, number>> } };
  const { jobs } = JSON.parse(json.slice(json.indexOf('{'))) as {
    readonly jobs: readonly { readonly read: Side; readonly write: Side }[];
  };
  const p99 = (side: Side | undefined): number =>
    (side?.clat_ns.percentile['99.000000'] ?? NaN) / 1000;
  return [p99(jobs[0]?.read), p99(jobs[0]?.write)];
}

/**
 * Removes and adds leg `b` to start a full resync, and returns the clients' p99 read and write
 * latencies during the next 6 seconds. Also prints how far the resync got in that time, and waits
 * for it to finish.
 */
function measureDuringResync(): readonly [number, number] {
  dmio('leg', 'remove', 'data', 'b');
  dmio('leg', 'add', 'data', 'b', '--force');
  const p99s = measureP99(6);
  const { devices } = JSON.parse(dmio('status', 'data', '--json')) as {
    readonly devices: readonly { readonly resync: { readonly doneBytes: number } | null }[];
  };
  const done = devices[0]?.resync?.doneBytes;
  console.log(
    `resync under client load: ${done === undefined ? 'finished' : `${(done / MIB).toFixed(0)} MiB`} in 6 s`,
  );
  dmio('wait', 'data', '--in-sync', '--timeout', '300');
  return p99s;
}

/**
 * Prints the median p99 during a scrub and during a resync, relative to the median with neither.
 * Each element of `rows` is a label and the p99 read and write latencies of one measurement.
 */
function printRatios(rows: readonly (readonly [string, readonly [number, number]])[]): void {
  const medianP99 = (label: string, side: 0 | 1): number =>
    median(rows.filter(([name]) => name === label).map(([, values]) => values[side]));
  for (const label of ['with a scrub', 'with a resync']) {
    const ratios = ([0, 1] as const).map(
      (side) => medianP99(label, side) / medianP99('no background I/O', side),
    );
    const [read = NaN, write = NaN] = ratios;
    console.log(`${label}: read p99 ${read.toFixed(2)}x, write p99 ${write.toFixed(2)}x`);
  }
}

/**
 * Creates a mirror, and measures the clients' p99 latency without background I/O, during a scrub
 * and during a resync, ROUNDS times each. Prints all measurements and the ratios, and removes the
 * mirror. If a scrub finishes early, the output says so, but its measurement still counts.
 */
async function benchClientLatency(): Promise<void> {
  run('sh', '-c', `head -c ${LATENCY_TEST_MIB * MIB} /dev/urandom > a; cp a b`);
  dmio('create', 'data', '--mirror', 'a', 'b', '--assume-clean', '--force');
  measureP99(2);
  console.log('| clients at 2000 requests/s | p99 read | p99 write |\n|---|---|---|');
  const rows: [string, readonly [number, number]][] = [];
  // Finish the writeback of the previous measurement, so that it does not affect the next.
  const syncLegs = (): void => syncFiles([join(dir, 'a'), join(dir, 'b')]);
  for (let round = 0; round < ROUNDS; round += 1) {
    syncLegs();
    rows.push(['no background I/O', measureP99(6)]);
    syncLegs();
    dmio('scrub', 'data', '--background', '--restart');
    rows.push(['with a scrub', measureP99(6)]);
    try {
      dmio('scrub', 'data', '--stop');
    } catch {
      rows.push(['(the scrub finished early)', [NaN, NaN]]);
    }
    await sleep(500);
    syncLegs();
    rows.push(['with a resync', measureDuringResync()]);
  }
  for (const [label, [read, write]] of rows) {
    console.log(`| ${label} | ${read.toFixed(0)} us | ${write.toFixed(0)} us |`);
  }
  printRatios(rows);
  dmio('remove', 'data');
}

const pathArgs = ['--control', 'control.sock', '--state-dir', 'state', '--listen', 'unix:nbd.sock'];
const daemon = new TestProcess(dir, [DMIOD, ...pathArgs, '--engine', engine]);
try {
  await daemon.waitUntil(() => daemon.stderr.includes('"msg":"ready"'));
  await benchThroughput(daemon);
  await benchClientLatency();
} finally {
  await daemon.stop();
  rmSync(dir, { recursive: true, force: true });
}
