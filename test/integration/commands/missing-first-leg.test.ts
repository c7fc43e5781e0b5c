// Tests repeating the command that created a mirror after the mirror's first leg file was lost. A
// newly created, empty leg must never become the resync source.
//
// `dmio serve` runs one device without a separate daemon. It remembers nothing between runs except
// what the legs store. Its option --create creates missing leg files.
import { copyFileSync, existsSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { runSync } from '../../support/process/run.ts';
import {
  MIB,
  DEVICE_BYTES,
  path,
  start,
  serve,
  stop,
  kill,
  ok,
  expectRefused,
  waitForSync,
  write,
  expectPattern,
  createSparseFile,
  readLegData,
  expectEqualData,
} from '../../support/daemon/in-process.ts';

const BYTES = 4 * MIB;
const CREATE_ARGS = '--size 4M --create';

/** Returns true if the data area of the leg is filled with the test pattern, 17. */
const hasTestData = (leg: string): boolean =>
  readLegData(leg, BYTES).equals(Buffer.alloc(BYTES, 17));

/**
 * Runs `dmio serve` on legs a and b, fills the mirror with the byte 17, stops the server, and
 * checks that leg b has the data.
 */
async function serveOnce(): Promise<void> {
  await serve(`--mirror a b ${CREATE_ARGS}`);
  await write(17, 0, 4);
  await stop();
  expect(hasTestData('b')).toBe(true);
}

describe('dmio serve --create --force, when the first leg', () => {
  it.each(['is missing', 'is empty'])(
    '%s, starts only if that leg is omitted',
    async (condition) => {
      await serveOnce();
      rmSync('a');
      if (condition === 'is empty') writeFileSync('a', '');
      const message =
        /\/b belongs to a mirror, but .*\/a is missing or has no dmiod superblock.* omit it/;
      await expectRefused(
        5,
        message,
        `serve --socket nbd.sock --mirror a b ${CREATE_ARGS} --force`,
      );
      expect(existsSync('a') ? readFileSync('a').length : 0).toBe(0);
      rmSync('a', { force: true });
      await serve(`--mirror b ${CREATE_ARGS} --force --degraded`);
      await expectPattern(17, 0, 4);
      await ok('leg re-add data a --create');
      await waitForSync();
      expect(hasTestData('a')).toBe(true);
    },
  );

  it('belongs to another mirror, overwrites neither mirror', async () => {
    await serve(`--mirror other ${CREATE_ARGS}`);
    await stop();
    await serveOnce();
    const command = `serve --socket nbd.sock --mirror other b ${CREATE_ARGS} --force`;
    await expectRefused(5, /\/b belongs to another one/, command);
    expect([hasTestData('other'), hasTestData('b')]).toEqual([false, true]);
  });
});

it('dmio serve --create writes metadata, and later runs start that mirror with or without --create', async () => {
  const legs = '--mirror a.img b.img';
  await serve(`${legs} --size 16M --create`);
  await write(5, 2, 1);
  await kill();
  for (const extraArgs of ['', '--size 16M --create']) {
    await serve(`${legs} ${extraArgs}`.trim());
    await expectPattern(5, 2, 1);
    await stop();
    expectEqualData('a.img', 'b.img');
  }
  createSparseFile('a.img', DEVICE_BYTES);
  await expectRefused(
    5,
    /a\.img is missing or has no dmiod superblock/,
    `serve ${legs} --socket nbd.sock`,
  );
});

describe('dmio create, when the first leg does not exist and another leg holds data', () => {
  it('is refused without --force', async () => {
    await start();
    writeFileSync('b', Buffer.alloc(4 * 2 ** 20, 17));
    copyFileSync('b', 'before');
    const make = (legs: string): string => `create data --size 4M --mirror ${legs}`;
    await expectRefused(5, /use --from .*\/b\. To erase all legs, use --force$/m, make('a b'));
    await expectRefused(5, /the legs are not identical/, make('b a'), '--assume-clean');
    expect(existsSync('a')).toBe(false);
    expect(readFileSync('b').equals(readFileSync('before'))).toBe(true);
    await ok(make('a b'), '--from', 'b');
    await waitForSync();
    await expectPattern(17, 0, 4);
    await ok('remove data');
    rmSync('a');
    await ok('zero-superblock b');
    await ok(make('a b'), '--force');
    await expectPattern(0, 0, 4);
  });

  it('refuses a FIFO as the other leg, and does not block on opening it', async () => {
    await start();
    expect(runSync(path('.'), 'mkfifo', 'pipe').code).toBe(0);
    await expectRefused(1, /leg .*\/pipe/, 'create data --size 4M --mirror a pipe');
    expect(existsSync('a')).toBe(false);
  });
});
