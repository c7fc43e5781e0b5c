// Tests mirrors on used disks that take too long to zero, with a real daemon on the default engine.
import { closeSync, openSync, readdirSync, readSync, statSync, writeFileSync } from 'node:fs';

import {
  MIB,
  expectIo,
  exportUri,
  ok,
  path,
  status,
  waitForSync,
  waitUntil,
} from '../support/daemon/in-process.ts';
import { createNbdkit, type ServerProcess } from '../support/process/nbd-servers.ts';
import { startDaemon } from '../support/process/programs.ts';
import { runOrThrow } from '../support/process/run.ts';
import type { TestProcess } from '../support/process/test-process.ts';

/**
 * A slow disk zeroes 4 MiB per second, and so needs more than the 30 seconds that a command waits. With a shorter
 * delay, the mirror would send larger requests, which this disk completes in the same time.
 */
const SIZE_MIB = 128;
const SLOW = ['--filter=delay', 'delay-zero=260ms'];
/** Keeps the zeroing in the background from finishing during a test, also on a fast disk. */
const LOW_RATE = '--resync-min-rate 1M --resync-max-rate 1M';
const FLAG_ZEROING = 32;
/** This block is in the middle of a region, far beyond the part that is zeroed while a test runs. */
const FAR_BLOCK = { mib: 120, offset: 100 * 1024, bytes: 4096 };

const servers = new Map<string, ServerProcess>();
let daemon: TestProcess | undefined;

/** The daemon is a process, because the in-process `kill` cannot copy legs that the zeroing is changing. */
async function start(): Promise<void> {
  daemon = await startDaemon(path('.'), '--engine', 'auto');
}

async function stop(signal: NodeJS.Signals = 'SIGTERM'): Promise<void> {
  await daemon?.stop(signal);
}

beforeEach(start);
afterEach(async () => {
  await stop();
  for (const server of servers.values()) await server.kill();
  servers.clear();
});

async function serve(name: string, ...filters: readonly string[]): Promise<string> {
  await servers.get(name)?.kill();
  servers.set(name, await createNbdkit(path('.'), name, 'file', path(name), ...filters).start());
  return `nbd+unix:///?socket=${path(name)}.sock`;
}

function createSlowUsedDisk(name: string, filters = SLOW): Promise<string> {
  const chunk = Buffer.alloc(MIB, name);
  for (let mib = 0; mib < SIZE_MIB + 20; mib += 1) writeFileSync(name, chunk, { flag: 'a' });
  return serve(name, ...filters);
}

function readInto(buffer: Buffer, file: string, offset: number): Buffer {
  const fd = openSync(file, 'r');
  expect(readSync(fd, buffer, 0, buffer.length, offset)).toBe(buffer.length);
  closeSync(fd);
  return buffer;
}

function hasZeroingFlag(leg: string): boolean {
  const superblock = readInto(Buffer.alloc(512), leg, statSync(leg).size - 8192);
  return (superblock.readUInt32LE(20) & FLAG_ZEROING) !== 0;
}

function writeFarBlock(name = 'data'): Promise<unknown> {
  const { mib, offset, bytes } = FAR_BLOCK;
  return expectIo(name, `write -P 7 ${mib * MIB + offset} ${bytes}`);
}

function expectOnlyFarBlock(file: string): void {
  const [actual, expected] = [Buffer.alloc(MIB), Buffer.alloc(MIB)];
  const { offset, bytes } = FAR_BLOCK;
  const wrongMibs = Array.from({ length: SIZE_MIB }, (_, mib) => mib).filter((mib) => {
    expected.fill(mib === FAR_BLOCK.mib ? 7 : 0, offset, offset + bytes);
    return !readInto(actual, file, mib * MIB).equals(expected);
  });
  expect(wrongMibs).toEqual([]);
}

async function expectContent(): Promise<void> {
  await runOrThrow('nbdcopy', ['--no-extents', exportUri('data'), path('copy')]);
  expectOnlyFarBlock('copy');
}

/** Lets the zeroing finish on fast disks, and checks that each is then a plain image without the zeroing flag. */
async function expectZeroingToFinish(...legs: readonly string[]): Promise<void> {
  await stop();
  expect(legs.map(hasZeroingFlag)).not.toContain(false);
  for (const leg of legs) await serve(leg);
  await start();
  await waitUntil(async () => (await status()).zeroing === undefined);
  await ok('scrub data --dry-run');
  await stop();
  expect(legs.map(hasZeroingFlag)).not.toContain(true);
  for (const leg of legs) expectOnlyFarBlock(leg);
}

it('creates a mirror that reads as zeros at once, also after a crash and in a backup', async () => {
  const legs = [await createSlowUsedDisk('a'), await createSlowUsedDisk('b')];
  await ok(
    `create data --mirror ${legs.join(' ')} --force --size ${SIZE_MIB}M --snapshot-space 16M`,
  );
  expect(await ok('status data')).toMatch(/zeroing +\[.*the mirror is usable/s);
  await writeFarBlock();
  const { zeroing } = await status();
  await stop('SIGKILL');
  await start();
  await waitForSync();
  expect(await ok('events')).not.toContain('modified');
  expect((await status()).zeroing?.doneBytes).toBeGreaterThanOrEqual(zeroing?.doneBytes ?? NaN);
  await expectContent();
  await ok('snapshot create data@first');
  await runOrThrow('nbdcopy', [exportUri('data@first'), path('backup')]);
  expectOnlyFarBlock('backup');
  await expectZeroingToFinish('a', 'b');
});

it('restores the zeros of a backup onto every leg', async () => {
  await ok(`create source --mirror old --size ${SIZE_MIB}M --snapshot-space 16M`);
  await writeFarBlock('source');
  await ok('backup source images');
  const [image] = readdirSync('images').filter((name) => name.endsWith('.img'));
  const legs = [await createSlowUsedDisk('a'), await createSlowUsedDisk('b')];
  await ok(
    `create data --mirror ${legs.join(' ')} --force --size ${SIZE_MIB}M --snapshot-space 16M ${LOW_RATE}`,
  );
  // Only the rate limit holds the zeroing back from now on.
  await stop();
  for (const leg of ['a', 'b']) await serve(leg);
  await start();
  await ok(`restore images/${image} data`);
  expect((await status()).zeroing).toBeDefined();
  for (const leg of ['a', 'b']) expectOnlyFarBlock(leg);
});

it('drops the snapshots when it adopts a leg that is not zeroed yet', async () => {
  const legs = [await createSlowUsedDisk('a'), await createSlowUsedDisk('b')];
  await ok(
    `create data --mirror ${legs.join(' ')} --force --size ${SIZE_MIB}M --snapshot-space 16M`,
  );
  await ok('snapshot create data@first');
  expect(await ok('remove data')).toContain('The zeroing has not finished');
  await ok('assemble a b --adopt a');
  expect((await status()).snapshots).toMatchObject({ count: 0 });
});

it('grows a mirror without waiting for the zeros', async () => {
  const legs = [await createSlowUsedDisk('a'), await createSlowUsedDisk('b')];
  // A growth zeroes one region per request.
  const sizes = '--size 2M --region-size 1M --snapshot-space 0';
  await ok(`create data --mirror ${legs.join(' ')} --force ${sizes} ${LOW_RATE}`);
  await ok(`resize data ${SIZE_MIB}M`);
  expect((await status()).zeroing).toMatchObject({ totalBytes: SIZE_MIB * MIB, paused: false });
  await writeFarBlock();
  await expectContent();
  await ok('set data --resync-max-rate 0');
  await expectZeroingToFinish('a', 'b');
});

it('has a new leg in sync before its unused space is zeroed', async () => {
  await ok(`create data --mirror old --size ${SIZE_MIB}M`);
  await writeFarBlock();
  // A rebuild has eight requests in flight.
  const leg = await createSlowUsedDisk('a', ['--filter=delay', 'delay-zero=1100ms']);
  await ok(`leg add data ${leg} --force`);
  await waitForSync();
  expect(await status()).toMatchObject({ state: 'in-sync', zeroing: { paused: false } });
  await ok('leg fail data old');
  expect(await ok('status data')).toContain('waits until all legs are in sync');
  await expectContent();
  await ok('leg remove data old');
  await expectZeroingToFinish('a');
});

it('does not mistake the old content of the legs for a change, after a crash and at a re-add', async () => {
  const legs = [await createSlowUsedDisk('a'), await createSlowUsedDisk('b')];
  await ok(`create data --mirror ${legs.join(' ')} --force --size ${SIZE_MIB}M --snapshot-space 0`);
  await ok('remove data');
  expect(await ok('verify a')).not.toContain('no checksum');
  await ok(`assemble a b ${LOW_RATE}`);
  await writeFarBlock();
  await stop('SIGKILL');
  await start();
  await waitForSync();
  await writeFarBlock();
  await ok('leg fail data b');
  await ok('leg re-add data b');
  await waitForSync();
  expect(await ok('events')).not.toMatch(/modified|full resync/);
  expect((await status()).zeroing).toBeDefined();
  await expectContent();
});
