// Tests mirrors on used disks that take too long to zero, with a real daemon on the default engine.
import { readdirSync, readFileSync, writeFileSync } from 'node:fs';

import {
  MIB,
  expectIo,
  exportUri,
  ok,
  path,
  readLegData,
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
const SIZE_MIB = 400;
const SLOW = ['--filter=delay', 'delay-zero=260ms'];
const FLAG_ZEROING = 32;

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
  writeFileSync(name, Buffer.alloc((SIZE_MIB + 40) * MIB, name));
  return serve(name, ...filters);
}

function hasZeroingFlag(leg: string): boolean {
  return (readFileSync(leg).subarray(-8192).readUInt32LE(20) & FLAG_ZEROING) !== 0;
}

/** Writes a block in the middle of a region, far beyond the part that is zeroed by now. */
const writeFarBlock = (): Promise<unknown> => expectIo('data', 'write -P 7 307300k 4k');

function expectOnlyFarBlock(image: Buffer): void {
  const expected = Buffer.alloc(SIZE_MIB * MIB).fill(7, 307_300 * 1024, 307_304 * 1024);
  expect(image.equals(expected)).toBe(true);
}

async function expectContent(): Promise<void> {
  await runOrThrow('nbdcopy', ['--no-extents', exportUri('data'), path('copy')]);
  expectOnlyFarBlock(readFileSync('copy'));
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
  for (const leg of legs) expectOnlyFarBlock(readLegData(leg, SIZE_MIB * MIB));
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
  expectOnlyFarBlock(readFileSync('backup'));
  await expectZeroingToFinish('a', 'b');
});

it('restores the zeros of a backup onto every leg', async () => {
  await ok(`create source --mirror old --size ${SIZE_MIB}M --snapshot-space 16M`);
  await expectIo('source', 'write -P 7 307300k 4k');
  await ok('backup source images');
  const [image] = readdirSync('images').filter((name) => name.endsWith('.img'));
  const legs = [await createSlowUsedDisk('a'), await createSlowUsedDisk('b')];
  await ok(
    `create data --mirror ${legs.join(' ')} --force --size ${SIZE_MIB}M --snapshot-space 16M --resync-max-rate 4M`,
  );
  // Only the rate limit holds the zeroing back from now on.
  await stop();
  for (const leg of ['a', 'b']) await serve(leg);
  await start();
  await ok(`restore images/${image} data`);
  expect((await status()).zeroing).toBeDefined();
  for (const leg of ['a', 'b']) expectOnlyFarBlock(readLegData(leg, SIZE_MIB * MIB));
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
  await ok(`create data --mirror ${legs.join(' ')} --force --size 2M --snapshot-space 0`);
  await ok(`resize data ${SIZE_MIB}M`);
  expect((await status()).zeroing).toMatchObject({ totalBytes: SIZE_MIB * MIB, paused: false });
  await writeFarBlock();
  await expectContent();
  await expectZeroingToFinish('a', 'b');
});

it('has a new leg in sync before its unused space is zeroed', async () => {
  await ok(`create data --mirror old --size ${SIZE_MIB}M`);
  await writeFarBlock();
  // A rebuild has eight requests in flight.
  const leg = await createSlowUsedDisk('a', ['--filter=delay', 'delay-zero=400ms']);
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
  await ok('assemble a b --resync-max-rate 4M');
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
