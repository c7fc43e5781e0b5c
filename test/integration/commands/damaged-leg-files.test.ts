// Tests leg files that are deleted, truncated or replaced by another program. Such a leg no longer
// counts as a copy of the data, the mirror continues without it, and errors explain how to restore
// it.
import {
  copyFileSync,
  existsSync,
  mkdirSync,
  renameSync,
  rmSync,
  statSync,
  truncateSync,
} from 'node:fs';

import { runSync } from '../../support/process/run.ts';
import {
  MIB,
  DEVICE_BYTES,
  log,
  path,
  start,
  stop,
  restart,
  ok,
  expectRefused,
  create,
  waitForSync,
  status,
  legStates,
  waitUntil,
  write,
  expectPattern,
  createSparseFile,
  expectEqualData,
  startMirror,
} from '../../support/daemon/in-process.ts';

describe('a leg file that is deleted while its mirror runs', () => {
  it('makes the daemon refuse to remove the other leg, and can be recreated', async () => {
    await startMirror();
    await write(1, 0, 3);
    rmSync('b.img');
    // The command must detect the deletion itself, because the daemon's periodic check of the leg
    // files has not run yet.
    await expectRefused(5, 'only up-to-date copy', 'leg remove data a.img');
    const cause = { code: 'file-deleted' };
    expect(await status()).toMatchObject({
      state: 'degraded',
      legs: [
        { state: 'in-sync', reason: null },
        { state: 'failed', cause },
      ],
    });
    await write(2, 1, 1);
    await ok('leg re-add data 1 --create');
    await waitForSync();
    await ok('leg remove data a.img');
    await restart();
    await expectPattern(1, 0, 1);
    await expectPattern(2, 1, 1);
  });

  it('stays in use if it is the last copy, and is the resync source for recreated legs', async () => {
    await startMirror();
    await write(1, 0, 3);
    for (const leg of ['a.img', 'b.img']) rmSync(leg);
    await log.waitFor('holds the only copy of some data');
    expect(await legStates()).toEqual(['a.img failed', 'b.img in-sync']);
    expect((await status()).legs[1]?.cause).toEqual({ code: 'last-copy-deleted' });
    await ok('leg re-add data 0 --create');
    // The daemon marks the deleted b.img as failed as soon as another leg has all the data.
    await waitUntil(async () => (await legStates()).join() === 'a.img in-sync,b.img failed');
    await ok('leg re-add data 1 --create');
    await waitForSync();
    await restart();
    await expectPattern(1, 0, 3);
  });

  it('is resynced if an older copy has replaced it', async () => {
    await startMirror();
    await write(1, 0, 3);
    copyFileSync('b.img', 'copy');
    await write(2, 1, 1);
    renameSync('copy', 'b.img');
    await log.waitFor('the leg file was deleted');
    await ok('leg re-add data b.img');
    await waitForSync();
    await stop();
    expectEqualData('a.img', 'b.img');
  });
});

describe('a leg file that is truncated while its mirror runs', () => {
  it('is failed before a write extends it again, and is never read as zeros', async () => {
    await startMirror();
    await write(7, 0, 16);
    truncateSync('a.img', 0);
    await log.waitFor('the leg file was truncated');
    await waitUntil(async () => (await status()).legs[0]?.state !== 'in-sync');
    await write(7, 15, 1);
    for (let i = 0; i < 4; i += 1) await expectPattern(7, 0, 16);
  });

  it('stays in sync if only space beyond the data of a read-only mirror was removed', async () => {
    await start();
    for (const leg of ['a.img', 'b.img']) createSparseFile(leg, 2 * DEVICE_BYTES);
    await create('--read-only', '--assume-clean');
    truncateSync('a.img', DEVICE_BYTES);
    truncateSync('b.img', DEVICE_BYTES - 1);
    await log.waitFor('the leg file was truncated');
    await waitUntil(async () => (await status()).legs[1]?.state === 'failed');
    expect(await legStates()).toEqual(['a.img in-sync', 'b.img failed']);
  });
});

describe('at startup', () => {
  /**
   * Each case has a label, a function that damages b.img, and the expected reason in the leg's
   * status.
   */
  const DAMAGE_CASES: readonly (readonly [string, () => void, RegExp])[] = [
    ['empty', () => truncateSync('b.img', 0), /is empty|^not found/],
    ['a partial sector', () => truncateSync('b.img', 100_001), /not a multiple of 512/],
    ['too small', () => truncateSync('b.img', MIB), /1048576 bytes|not used: no dmiod superblock/],
    ['a directory', () => replaceLegFile(() => mkdirSync('b.img')), /is a directory/],
    ['a FIFO', () => replaceLegFile(() => runSync(path('.'), 'mkfifo', 'b.img')), /a FIFO/],
  ];
  /** Deletes b.img, and calls `make` to create something else at that path. */
  const replaceLegFile = (make: () => unknown): void => {
    rmSync('b.img');
    make();
  };

  it('reports an unusable leg as missing, and serves from the other leg', async () => {
    await startMirror();
    await write(7, 0, 1);
    for (const [label, damage, reason] of DAMAGE_CASES) {
      await stop();
      copyFileSync('b.img', 'copy');
      renameSync('b.img', 'keep');
      renameSync('copy', 'b.img');
      damage();
      await start();
      expect({ label, legs: await legStates() }).toEqual({
        label,
        legs: ['a.img in-sync', 'b.img missing'],
      });
      expect((await status()).legs[1]?.reason).toMatch(reason);
      await expectPattern(7, 0, 1);
      rmSync('b.img', { recursive: true });
      renameSync('keep', 'b.img');
      await ok('leg re-add data b.img');
      await waitForSync();
    }
  });

  it('recreates a deleted leg with re-add --create', async () => {
    await start();
    await create();
    await stop();
    rmSync('a.img');
    await start();
    const readdCommand = `leg re-add data ${path('a.img')} --create`;
    await expectRefused(4, /does not exist; .*use --create\n$/, 'leg re-add data 0');
    expect(existsSync('a.img')).toBe(false);
    await ok(readdCommand);
    await waitForSync();
    expect(statSync('a.img').size).toBe(statSync('b.img').size);
  });
});
