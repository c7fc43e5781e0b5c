// Tests that `dmio set` and `dmio resize` change a running mirror in place, so that everything
// survives that the mirror knows only in memory.
import { statSync, truncateSync } from 'node:fs';

import type { ResyncReport } from '../../../core/control/status.ts';
import {
  MIB,
  create,
  createSparseFile,
  dmio,
  expectIo,
  expectEqualData,
  expectRefused,
  ok,
  overwrite,
  path,
  stop,
  runIo,
  start,
  status,
  waitForSync,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';
import { serveWithBadSector } from '../../support/process/bad-sector.ts';

/** Enlarges both leg files to 32 MiB, and grows the mirror to fill them. */
async function growLegsAndResize(): Promise<void> {
  for (const leg of ['a.img', 'b.img']) truncateSync(leg, 32 * MIB);
  await ok('resize data');
}

describe.each(['node', 'auto'])('on the engine %s', (engine) => {
  beforeEach(() => start(`engine = "${engine}"\n`));

  // Seed 37127 of the model test saw SUSPENDED, and the advice to resume, while a store grew by itself.
  it('does not report the pauses of a growth as a suspension', async () => {
    await create();
    await waitForSync();
    const growth = { isRunning: true };
    const resized = ok('resize data 32M').finally(() => (growth.isRunning = false));
    const states = new Set<string>();
    while (growth.isRunning) states.add((await status()).state);
    await resized;
    expect(states).toContain('in-sync');
    expect(states).not.toContain('suspended');
  });

  it.each(['set data --checksums off', 'set data --checksums on', 'resize data'])(
    '%s is refused on a suspended device, which stays suspended',
    async (command) => {
      await create();
      await ok('suspend data');
      await expectRefused(5, /it is suspended\. .*dmio resume data/, command);
      expect((await status()).state).toBe('suspended');
    },
  );

  it.each([
    // Each row has the command's name and a function that runs the command.
    ['checksums', () => ok('set data --checksums off')],
    ['resize', growLegsAndResize],
  ])('%s keeps the resync rates and the pause', async (_, change) => {
    await create();
    await write(7, 0, 1);
    await ok('resync data --pause --min-rate 8MiB --max-rate 64MiB');
    await change();
    await ok('leg add data c.img --create');
    expect((await status()).resync).toMatchObject({ paused: true, doneBytes: 0 });
    const report = JSON.parse(await ok('--json resync data')) as ResyncReport;
    expect(report).toMatchObject({ minBytesPerSecond: 8 * MIB, maxBytesPerSecond: 64 * MIB });
    await waitForSync();
    expectEqualData('a.img', 'c.img');
  });

  it('disabling checksums does not continue a paused resync', async () => {
    await create();
    await write(7, 0, 1);
    await ok('resync data --pause');
    await ok('leg add data c.img --create');
    await ok('set data --checksums off');
    expect((await status()).resync).toMatchObject({ paused: true, doneBytes: 0 });
    await ok('resync data');
    await waitForSync();
    expectEqualData('a.img', 'c.img');
  });
});

/** Starts a scrub that takes 16 seconds, and returns the exit code of `dmio scrub` as a promise. */
async function startSlowScrub(): Promise<{ code: Promise<number | null> }> {
  await ok('set data --resync-min-rate 1M --resync-max-rate 1M');
  const code = dmio('scrub data --dry-run').then((result) => result.code);
  await waitUntil(async () => (await status()).scrub?.state === 'running');
  return { code };
}

describe('a running scrub', () => {
  beforeEach(async () => {
    await start();
    await create();
    await write(7, 0, 16);
  });

  it.each([
    'set data --verify-reads',
    'set data --checksums off',
    'set data --on-peer-loss wait-for-fence',
    'snapshot create data@one',
  ])('continues after %s, and finds a corrupt block', async (command) => {
    await ok('suspend data');
    await ok('resume data');
    overwrite('b.img', 15 * MIB, 'corrupt');
    const { code } = await startSlowScrub();
    await ok(command);
    await ok('set data --resync-max-rate 0');
    expect(await code).toBe(13);
  });

  it.each([
    ['is stopped', () => ok('scrub data --stop')],
    ['loses its device', () => ok('remove data')],
    ['loses its daemon', () => stop()],
  ])('does not exit with 0 if it %s', async (_, interrupt) => {
    const { code } = await startSlowScrub();
    await interrupt();
    expect(await code).not.toBe(0);
  });
});

it.each(['set data --verify-reads', 'set data --checksums off', 'resize data'])(
  'remembers a block that no leg can read after %s',
  async (command) => {
    await start();
    for (const name of ['a', 'b']) createSparseFile(name, 8 * MIB);
    const legs = await Promise.all(['a', 'b'].map((name) => serveWithBadSector(path(name), 9)));
    await ok('create data --size 4M --assume-clean --mirror', ...legs.map(({ uri }) => uri));
    await write(1, 0, 1);
    for (const leg of legs) leg.damage();
    expect(await runIo('data', 'read -P 1 0 64k')).toHaveLength(1);
    const check = async (): Promise<number | null> => {
      await waitUntil(async () => (await status()).resync === null);
      return (await dmio('status data --check')).code;
    };
    const before = await check();
    expect(before).not.toBe(0);
    await ok(command);
    expect(await check()).toBe(before);
  },
);

it('keeps the checksums of a sparse mirror sparse when it adds a snapshot store', async () => {
  await start();
  await ok('create data --mirror a.img b.img --size 64G');
  await write(7, 0, 1);
  const getAllocatedMib = (): number => (statSync('a.img').blocks * 512) / MIB;
  const beforeMib = getAllocatedMib();
  await ok('resize data --snapshot-space 32M --chunk-size 1M');
  expect(getAllocatedMib() - beforeMib).toBeLessThan(36);
  await ok('set data --verify-reads');
  for (const leg of ['a.img', 'b.img']) overwrite(leg, 0, 'corrupt');
  await expectIo('data', 'read -P 7 4k 1020k');
  expect(await runIo('data', 'read -P 7 0 4k')).toHaveLength(1);
});
