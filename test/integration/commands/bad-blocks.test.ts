// Tests blocks that are bad on every leg, and outside changes that contradict the checksums.
import { execFileSync } from 'node:child_process';
import { readFileSync } from 'node:fs';

import {
  DEVICE_BYTES,
  dmio,
  expectIo,
  kill,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  runIo,
  start,
  startMirror,
  status,
  stop,
  waitForSync,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';
import { uri } from '../../support/daemon/receive.ts';
import { runOrThrow } from '../../support/process/run.ts';

const BAD = [{ firstSector: 2048, sectors: 8 }];
const READ = 'read -P 7 1M 4k';

function corruptSector(...legs: string[]): void {
  for (const leg of legs) overwrite(leg, MIB, 'x'.repeat(512));
}

async function expectBad(): Promise<void> {
  expect((await status()).badBlocks).toEqual(BAD);
  expect(await runIo('data', READ)).toEqual([`${READ}: 5`]);
  await expectIo('data', 'read -P 7 0 1M', 'read -P 7 1028k 1020k');
}

beforeEach(async () => {
  await startMirror('--checksums', 'on');
  await write(7, 0, 2);
  await restart();
});

it('reports data that has become a hole on every leg as bad, and not as repaired', async () => {
  for (const leg of ['a.img', 'b.img'])
    execFileSync('fallocate', ['-p', '-o', '1M', '-l', '64K', path(leg)]);
  expect(await runIo('data', READ)).toEqual([`${READ}: 5`]);
  await waitForSync();
  expect(await status()).toMatchObject({
    badBlocks: [{ firstSector: 2048, sectors: 128 }],
    legs: [{ healedBlocks: 0 }, { healedBlocks: 0 }],
  });
  expect(await ok('status data')).toContain('data is INCONSISTENT.\n  Sectors 2048-2175');
});

describe('a block that is corrupt on the last leg', () => {
  beforeEach(async () => {
    await ok('leg remove data b.img');
    corruptSector('a.img');
    await ok('leg add data c.img --create');
    await waitForSync();
  });

  it('stays listed and unreadable after its leg has been replaced, and after a crash', async () => {
    await ok('leg remove data a.img');
    await expectBad();
    await expectIo('data', 'write -P 7 1028k 4k');
    await kill();
    await start();
    await waitUntil(async () => (await status()).checksumCoverage === 1);
    await expectBad();
    expect((await status()).legs).toMatchObject([{ cause: null, errors: { read: 0 } }]);
  });

  it.each(['--no-verify-reads', '--checksums off'])('stays unreadable with %s', async (option) => {
    await ok(`set data ${option}`);
    await expectBad();
    expect(await runIo('data', 'read -P 7 1M 512')).toEqual(['read -P 7 1M 512: 5']);
  });

  it('is not taken for a hole by a backup', async () => {
    await ok('leg remove data a.img');
    await ok('resize data --snapshot-space 8M');
    expect((await dmio('backup data bk')).stderr).toContain('bytes 1048576-1052671');
  });

  it.each(['write -P 0 1M 4k', 'discard 1M 4k'])('leaves the list with "%s"', async (request) => {
    expect((await dmio('status --check')).code).toBe(13);
    await runOrThrow('qemu-io', ['-f', 'raw', '-d', 'unmap', '-c', request, uri('data')]);
    await kill();
    await start();
    expect((await status()).badBlocks).toEqual([]);
    await expectIo('data', 'read -P 0 1M 4k');
  });

  it('is repaired from a removed leg that is added again', async () => {
    await ok('leg add data b.img --force');
    await waitUntil(async () => (await dmio('status --check')).code === 0);
    await ok('leg remove data b.img');
    await expectIo('data', READ);
  });

  it('is given up by the printed command, which the next incremental backup notices', async () => {
    await ok('resize data --snapshot-space 8M');
    await dmio('backup data bk --accept-data-loss');
    expect((await status()).conditions[0]).toMatchObject({ command: 'dmio zero-bad-blocks data' });
    expect(await ok('zero-bad-blocks data')).toContain('overwrote 4 KiB');
    await kill();
    await start();
    expect((await status()).badBlocks).toEqual([]);
    await expectIo('data', 'read -P 7 0 1M', 'read -P 0 1M 4k', 'read -P 7 1028k 1020k');
    await ok('backup data bk --compare');
  });

  it('is kept by zero-bad-blocks if a leg has a correct copy again', async () => {
    overwrite('a.img', MIB, '\x07'.repeat(512));
    expect(await ok('zero-bad-blocks data')).toContain('has no unreadable blocks');
    await expectIo('data', READ);
  });

  it('can be salvaged with scrub --accept-data-loss, but not from the rebuilt leg', async () => {
    expect((await dmio('scrub data --repair --from c.img --accept-data-loss')).code).toBe(13);
    await ok(`scrub data --repair --from ${path('a.img')} --accept-data-loss`);
    await ok('leg remove data a.img');
    expect((await status()).badBlocks).toEqual([]);
    await expectIo('data', 'read -P 120 1M 512', `read -P 7 ${MIB + 512} 3584`);
  });
});

it('is in sync only after a scrub has checked touched legs that a start cannot verify', async () => {
  // The last sector is not part of a whole block, and thus has no checksum.
  await ok(`resize data ${DEVICE_BYTES + 512}`);
  await expectIo('data', `write -P 7 ${DEVICE_BYTES} 512`);
  await stop();
  execFileSync('touch', ['a.img', 'b.img']);
  await start();
  await ok('wait data --in-sync');
  expect((await status()).scrub?.state).toBe('done');
  await ok('status --check');
});

it('finishes a rebuild although whole regions are corrupt', async () => {
  await ok('leg remove data b.img');
  overwrite('a.img', MIB, 'x'.repeat(MIB));
  await ok('leg add data c.img --create');
  await waitForSync();
  expect((await status()).badBlocks).toEqual([{ firstSector: 2048, sectors: 2048 }]);
});

it('gives up a long range of bad blocks without failing a leg', async () => {
  for (const leg of ['a.img', 'b.img']) overwrite(leg, MIB, 'x'.repeat(MIB));
  await dmio('scrub data');
  expect(await ok('zero-bad-blocks data')).toContain('overwrote 1 MiB');
  await ok('scrub data --repair');
  await ok('status --check');
  await expectIo('data', 'read -P 7 0 1M', 'read -P 0 1M 1M');
});

it('gives up a bad block that only a snapshot needs, and keeps the snapshot', async () => {
  await ok('snapshot create data@mon');
  await write(8, 1, 1);
  await restart();
  const copy = readFileSync('a.img').indexOf(Buffer.alloc(4096, 7), DEVICE_BYTES);
  for (const leg of ['a.img', 'b.img']) overwrite(leg, copy, 'x');
  await dmio('scrub data');
  expect((await status()).badBlocks).toMatchObject([{ store: { snapshots: ['mon'] } }]);
  expect(await ok('zero-bad-blocks data')).toContain('overwrote 4 KiB');
  await runOrThrow('nbdcopy', [uri('data@mon'), 'null:']);
  await expectIo('data', 'read -P 8 1M 1M');
});

it('keeps the checksums if all legs have changed without a new modification time', async () => {
  await stop();
  for (const leg of ['a.img', 'b.img']) {
    execFileSync('touch', ['-r', leg, `${leg}.time`]);
    corruptSector(leg);
    execFileSync('touch', ['-r', `${leg}.time`, leg]);
  }
  await start();
  expect(await runIo('data', READ)).toEqual([`${READ}: 5`]);
  await restart();
  await expectBad();
  await ok(`scrub data --repair --from ${path('a.img')} --accept-data-loss`);
  await expectIo('data', 'read -P 120 1M 512');
  await waitUntil(async () => (await dmio('status --check')).code === 0);
});
