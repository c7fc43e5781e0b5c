// Tests a disk that has dropped writes together with their checksums, and a used disk that becomes a leg.
import { readFileSync, statSync, writeFileSync } from 'node:fs';

import { locateChecksums } from '../../../core/mirror/format/layout.ts';
import {
  DEVICE_BYTES,
  dmio,
  expectEqualData,
  expectIo,
  expectPattern,
  kill,
  MIB,
  ok,
  overwrite,
  path,
  readLegData,
  reAddLeg,
  restart,
  runIo,
  start,
  status,
  stop,
  waitForSync,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';

const READ = 'read -P 7 4M 4k';

/** Runs the I/O commands, and then gives `leg` its earlier data and checksums. */
async function dropWrites(leg: string, ...commands: string[]): Promise<void> {
  const size = { dataSectors: DEVICE_BYTES / 512, regionSectors: 1024 };
  const area = locateChecksums(statSync(leg).size / 512, size);
  if (area === null) throw new Error('the leg has no checksum area');
  const before = readFileSync(leg).subarray(0, (area.firstSector + area.sectors) * 512);
  await expectIo('data', ...commands);
  await restart();
  writeFileSync(leg, before, { flag: 'r+' });
}

async function expectUnreadable(read = READ): Promise<void> {
  expect(await runIo('data', read)).toEqual([`${read}: 5`]);
}

async function followAdvice(leg: string): Promise<void> {
  const command = (await status()).conditions.find(
    ({ code }) => code === 'unrecoverable-corruption',
  )?.command;
  await ok(String(command).replace('dmio ', '').replace('LEG', leg));
}

beforeEach(async () => {
  await start();
  await ok('create data --mirror a.img b.img --size 16M --snapshot-space 0');
  await write(7, 4, 4);
  await restart();
});

it.each([
  ['a.img', 'b.img'],
  ['b.img', 'a.img'],
])('reports a conflict if %s drops a write, and prints the remedy', async (liar, honest) => {
  await dropWrites(liar, 'write -P 8 4M 1M');
  await expectUnreadable();
  expect(await ok('events data')).toContain('conflicting versions');
  expect((await dmio('status --check')).code).toBe(13);
  await followAdvice(honest);
  await expectPattern(8, 4, 1);
  expectEqualData(liar, honest);
  await ok('acknowledge data');
  await ok('status --check');
});

it('keeps both versions across a restart, a repair and the absence of a leg', async () => {
  await dropWrites('a.img', 'write -P 8 4M 4k');
  await expectUnreadable();
  await ok('leg fail data b.img');
  await expectUnreadable();
  await expectIo('data', 'write -P 9 4100k 4k');
  await stop();
  expect((await dmio('verify a.img')).code).toBe(13);
  await start();
  await reAddLeg('b.img');
  await waitForSync();
  expect((await dmio('scrub data --repair')).code).toBe(13);
  await followAdvice('b.img');
  await expectIo('data', 'read -P 8 4M 4k');
});

it('keeps both versions if a crash leaves their region dirty', async () => {
  await dropWrites('a.img', 'write -P 8 4100k 4k');
  await expectUnreadable('read -P 8 4100k 4k');
  await restart();
  await expectIo('data', 'write -P 9 4M 4k');
  await kill();
  await start();
  await waitForSync();
  expect((await dmio('scrub data --repair')).code).toBe(13);
  await followAdvice('b.img');
  await expectIo('data', 'read -P 8 4100k 4k');
});

it('handles more conflicts than the bad block list can hold', async () => {
  const ranges = Array.from({ length: 300 }, (_, i) => `${4096 + 8 * i}k 4k`);
  await dropWrites('a.img', ...ranges.map((range) => `write -P 8 ${range}`));
  expect((await dmio('scrub data --repair')).code).toBe(13);
  const reads = ranges.map((range) => `read -P 8 ${range}`);
  expect(await runIo('data', ...reads)).toEqual(reads.map((read) => `${read}: 5`));
  await ok('scrub data --repair --from b.img');
  await expectIo('data', ...reads);
});

it('repairs a dropped first write without the operator', async () => {
  await dropWrites('a.img', 'write -P 8 12M 4k');
  await waitUntil(async () => {
    await expectIo('data', 'read -P 8 12M 4k');
    return readLegData('a.img')[12 * MIB] === 8;
  });
});

it('erases the former content of a new leg at a bad block, and never accepts it', async () => {
  await ok('leg remove data b.img');
  overwrite('a.img', 4 * MIB, 'x');
  writeFileSync('c.img', Buffer.alloc(statSync('a.img').size, 'f'));
  await ok('resync data --pause');
  await ok('leg add data c.img --force');
  await restart();
  await waitForSync();
  expect(readLegData('c.img').includes('f')).toBe(false);
  expect((await dmio('scrub data --repair --from c.img --accept-data-loss')).code).toBe(13);
  await expectUnreadable();
});

it.each(['--force', '--force --adopt c.img'])(
  'does not assemble a partly rebuilt leg with %s',
  async (flags) => {
    writeFileSync('c.img', Buffer.alloc(statSync('a.img').size, 'f'));
    await ok('resync data --pause');
    await ok('leg add data c.img --force');
    await ok('remove data');
    expect((await dmio(`assemble ${flags}`, path('c.img'))).code).toBe(5);
  },
);
