// Tests that a mirror continues from one whole leg after legs were changed or have gone back in time, and
// `dmio assemble --adopt`. test/integration/mounted-legs.test.ts does the same with real filesystems.
import { copyFileSync, readFileSync, renameSync } from 'node:fs';

import {
  expectEqualData,
  expectIo,
  expectPattern,
  expectRefused,
  kill,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  start,
  startMirror,
  status,
  stop,
  waitForSync,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';

const LEGS = ['a.img', 'b.img'];

/** Fills a sector of a leg with the byte 120. */
const change = (leg: string, offsetMib: number): void =>
  overwrite(leg, offsetMib * MIB, 'x'.repeat(512));

async function runPrintedCommand(): Promise<void> {
  const { state, conditions } = await status();
  expect(state).toBe('failed');
  await ok(conditions[0]?.command?.replace(/^dmio /, '') ?? '');
}

async function expectHealthy(): Promise<void> {
  await waitForSync();
  expectEqualData(...LEGS);
  await ok('scrub data --dry-run');
  expect(await status()).toMatchObject({ state: 'in-sync', badBlocks: [] });
}

beforeEach(async () => {
  await startMirror('--checksums', 'on', '--snapshot-space', '4M');
  await write(7, 0, 8);
});

describe('if every leg was changed', () => {
  beforeEach(async () => {
    await ok('snapshot create data@old');
    await stop();
    change('a.img', 4);
    // The mirror has never written here.
    change('a.img', 12);
    change('b.img', 5);
  });
  const expectContentOfA = () =>
    expectIo('data', 'read -P 120 4M 512', 'read -P 120 12M 512', 'read -P 7 5M 1M');

  it('writes nothing, however often the start is tried', async () => {
    const before = LEGS.map((leg) => readFileSync(leg));
    await start();
    await restart();
    await expectRefused(
      5,
      /drops all snapshots.* --adopt \S+a\.img$/m,
      'assemble a.img b.img --force',
    );
    expect(LEGS.map((leg, i) => before[i]?.equals(readFileSync(leg)))).toEqual([true, true]);
  });

  it('adopts one leg with the printed command, even if a crash follows', async () => {
    await start();
    await runPrintedCommand();
    expect(await ok('snapshot ls')).not.toContain('old');
    await kill();
    await start();
    await expectContentOfA();
    await expectHealthy();
  });

  it('takes nothing from a leg that was absent at the adoption', async () => {
    renameSync('b.img', 'away');
    await start();
    await runPrintedCommand();
    await stop();
    renameSync('away', 'b.img');
    await start();
    await ok('leg re-add data b.img');
    await expectHealthy();
    await expectContentOfA();
  });

  it('serves one leg read-only without changing it', async () => {
    change('a.img', 0);
    const before = readFileSync('a.img');
    await start();
    await ok('remove data');
    await ok('assemble a.img b.img --adopt a.img --read-only');
    await expectContentOfA();
    expect(before.equals(readFileSync('a.img'))).toBe(true);
  });
});

it('keeps the changes to one leg on request, although the other is intact', async () => {
  await ok('remove data');
  change('b.img', 0);
  await ok('assemble a.img b.img --adopt b.img');
  await expectHealthy();
  await expectIo('data', 'read -P 120 0 512');
});

it('refuses to adopt a stale leg, or one that was not given', async () => {
  await ok('leg fail data b.img');
  await write(8, 0, 1);
  await ok('remove data');
  await expectRefused(5, `Adopt ${path('a.img')} instead`, 'assemble a.img b.img --adopt b.img');
  await expectRefused(2, 'not one of the usable legs', 'assemble a.img --adopt b.img');
});

it('keeps flushed data that one disk has lost in a dirty region', async () => {
  copyFileSync('a.img', 'older');
  const readBitmap = (): Buffer => readFileSync('b.img').subarray(-52 * 1024, -16 * 1024);
  for (const byte of [8, 9]) {
    const before = readBitmap();
    await write(byte, 4, 1);
    await waitUntil(() => !readBitmap().equals(before));
  }
  await kill();
  copyFileSync('older', 'a.img');
  await start();
  await expectPattern(9, 4, 1);
  await expectHealthy();
});

it('continues with the printed command if every disk has lost its last writes', async () => {
  for (const leg of LEGS) copyFileSync(leg, `${leg}.older`);
  await restart();
  await kill();
  for (const leg of LEGS) copyFileSync(`${leg}.older`, leg);
  await start();
  await runPrintedCommand();
  await restart();
  await expectPattern(7, 0, 8);
  await expectHealthy();
});
