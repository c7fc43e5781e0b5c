// Tests repeating the command that created a mirror after the mirror's first leg file was lost. A
// new mirror copies its first leg to the others, so a newly created, empty first leg must never
// become the resync source.
//
// A leg is one copy of a RAID 1 mirror's data. `dmio serve` runs one device without a separate
// daemon. It remembers nothing between runs except what the legs store. Its option
// --create creates missing leg files.
//
// The fixture (test/support/daemon/in-process.ts) runs the daemon and the `dmio` CLI inside the
// test process, in a new directory for each test. `write` and `expectPattern` take a fill byte, an
// offset and a length, both in MiB. The first argument of `expectRefused` is the expected exit
// code: 1 (failed), 4 (no such device or leg), 5 (busy or data would be lost).
import {
  copyFileSync,
  existsSync,
  mkdirSync,
  readFileSync,
  renameSync,
  rmSync,
  writeFileSync,
} from 'node:fs';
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
  legStates,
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
 * checks that leg b has the data. `extraArgs` is appended to the command line and must start with a
 * space.
 */
async function serveOnce(extraArgs = ''): Promise<void> {
  await serve(`--mirror a b ${CREATE_ARGS}${extraArgs}`);
  await write(17, 0, 4);
  await stop();
  expect(hasTestData('b')).toBe(true);
}

describe('dmio serve --create, when the first leg is missing', () => {
  it.each([
    ['core', 'is missing'],
    ['core', 'is empty'],
  ])(
    'with the log %s refuses a first leg that %s, and resyncs it if the other leg is specified first',
    async (logType, condition) => {
      await serveOnce(` --log ${logType}`);
      rmSync('a');
      if (condition === 'is empty') writeFileSync('a', '');
      const message =
        /leg .*\/a is missing or empty, but .*\/b contains data; .* specify .*\/b first$/m;
      await expectRefused(
        5,
        message,
        `serve --socket nbd.sock --mirror a b ${CREATE_ARGS} --log ${logType}`,
      );
      expect(existsSync('a') ? readFileSync('a').length : 0).toBe(0);
      expect(hasTestData('b')).toBe(true);
      await serve(`--mirror b a ${CREATE_ARGS} --log ${logType}`);
      await waitForSync();
      await expectPattern(17, 0, 4);
      expect(hasTestData('a')).toBe(true);
    },
  );

  it.each(['a', 'b'])(
    'with the native log recreates leg %s and resyncs it from the other leg',
    async (missingLeg) => {
      await serveOnce();
      rmSync(missingLeg);
      await serve(`--mirror a b ${CREATE_ARGS}`);
      await expectPattern(17, 0, 4);
      await waitForSync();
      expect(await legStates()).toEqual(['a in-sync', 'b in-sync']);
      expect(hasTestData(missingLeg)).toBe(true);
    },
  );

  it('with the native log recreates the leg in the directory to which the other leg was moved', async () => {
    await serveOnce();
    mkdirSync('moved');
    renameSync('b', 'moved/b');
    rmSync('a');
    await serve(`--mirror moved/a moved/b ${CREATE_ARGS}`);
    await waitForSync();
    expect(await legStates()).toEqual(['moved/a in-sync', 'moved/b in-sync']);
    expect(hasTestData('moved/a')).toBe(true);
  });

  it('with the native log does not create a file at a path that was never a leg', async () => {
    await serveOnce();
    const message =
      /\/c does not exist, .* a mirror on .*\/a whose leg .*\/b is missing\. To recreate that leg, specify .*\/b/;
    await expectRefused(5, message, `serve --socket nbd.sock --mirror a c ${CREATE_ARGS}`);
    expect(existsSync('c')).toBe(false);
  });
});

it('dmio serve --create writes metadata, and later runs start that mirror with or without --create', async () => {
  // `--log native` is optional, both for new legs and for legs that already have metadata.
  const legs = '--mirror a.img b.img';
  await serve(`${legs} --size 16M --create`);
  await write(5, 2, 1);
  await kill();
  for (const extraArgs of ['--log native', '', '--size 16M --create']) {
    await serve(`${legs} ${extraArgs}`.trim());
    await expectPattern(5, 2, 1);
    await stop();
    expectEqualData('a.img', 'b.img');
  }
  createSparseFile('a.img', DEVICE_BYTES);
  const message = /a\.img: no dmiod superblock\. The other legs belong to an existing mirror/;
  await expectRefused(1, message, `serve ${legs} --log native --socket nbd.sock`);
});

describe('dmio create, when the first leg does not exist and another leg holds data', () => {
  it.each(['internal', 'external:.'])(
    'is refused without --force with %s metadata',
    async (metadata) => {
      await start();
      writeFileSync('b', Buffer.alloc(4 * 2 ** 20, 17));
      copyFileSync('b', 'before');
      const make = (legs: string): string =>
        `create data --size 4M --metadata ${metadata} --mirror ${legs}`;
      await expectRefused(5, /use --from .*\/b\. To erase all legs, use --force$/m, make('a b'));
      await expectRefused(5, /the legs are not identical/, make('b a'), '--assume-clean');
      expect(existsSync('a')).toBe(false);
      expect(readFileSync('b').equals(readFileSync('before'))).toBe(true);
      await ok(make('a b'), '--from', 'b');
      await waitForSync();
      await expectPattern(17, 0, 4);
      await ok('remove data');
      rmSync('a');
      await ok(make('a b'), '--force');
      await expectPattern(0, 0, 4);
    },
  );

  it('refuses a FIFO as the other leg, and does not block on opening it', async () => {
    await start();
    expect(runSync(path('.'), 'mkfifo', 'pipe').code).toBe(0);
    await expectRefused(1, /leg .*\/pipe/, 'create data --size 4M --mirror a pipe');
    expect(existsSync('a')).toBe(false);
  });
});
