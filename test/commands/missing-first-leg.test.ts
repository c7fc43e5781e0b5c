// A mirror that is started by the command that made it, when its first leg file is gone: what is made in its
// place holds nothing, and must not be taken for the truth.
import {
  copyFileSync,
  existsSync,
  mkdirSync,
  readFileSync,
  renameSync,
  rmSync,
  writeFileSync,
} from 'node:fs';
import { runSync } from '../support/process/run.ts';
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
} from '../support/daemon/in-process.ts';

const BYTES = 4 * MIB;
const CREATE_ARGS = '--size 4M --create';

const hasTestData = (leg: string): boolean =>
  readLegData(leg, BYTES).equals(Buffer.alloc(BYTES, 17));

/** What `dmio serve` has written is on both legs. */
async function serveOnce(extraArgs = ''): Promise<void> {
  await serve(`--mirror a b ${CREATE_ARGS}${extraArgs}`);
  await write(17, 0, 4);
  await stop();
  expect(hasTestData('b')).toBe(true);
}

describe('dmio serve --create, when the first leg is gone', () => {
  it.each([
    ['core', 'is gone'],
    ['core', 'is empty'],
    ['disk=L', 'is gone'],
  ])(
    'with the log %s refuses a first leg that %s, and copies the other over it where that is first',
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
    'with the native log makes %s anew, wherever it stands, and copies the other to it',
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

  it('with the native log makes it anew in the folder that the other was moved to', async () => {
    await serveOnce();
    mkdirSync('moved');
    renameSync('b', 'moved/b');
    rmSync('a');
    await serve(`--mirror moved/a moved/b ${CREATE_ARGS}`);
    await waitForSync();
    expect(await legStates()).toEqual(['moved/a in-sync', 'moved/b in-sync']);
    expect(hasTestData('moved/a')).toBe(true);
  });

  it('with the native log makes no file in place of what never was a leg', async () => {
    await serveOnce();
    const message =
      /\/c does not exist, .* a mirror on .*\/a whose leg .*\/b is missing\. Specify .*\/b/;
    await expectRefused(5, message, `serve --socket nbd.sock --mirror a c ${CREATE_ARGS}`);
    expect(existsSync('c')).toBe(false);
  });

  it('does not start from a leg that the disk log knows to be stale', async () => {
    await serve(`--mirror a b ${CREATE_ARGS} --log disk=L`);
    await write(17, 0, 4);
    await ok('leg fail data b');
    await write(34, 0, 4);
    await stop();
    rmSync('a');
    const message =
      /no in-sync leg is available .*\/b was failed, .*\/a was in-sync and is now empty/;
    await expectRefused(
      4,
      message,
      `serve --socket nbd.sock --mirror b a ${CREATE_ARGS} --log disk=L`,
    );
    expect(existsSync('a')).toBe(false);
  });
});

it('dmio serve --create writes metadata, and starts what is there without the option, and with', async () => {
  // Nobody has to name the log of legs that are to be of a set, or are.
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

describe('dmio create, when the first leg is to be made and another holds data', () => {
  it.each(['core', 'native', 'disk=L'])(
    'is refused without --force with the log %s',
    async (logType) => {
      await start();
      writeFileSync('b', Buffer.alloc(8 * 2 ** 20, 17));
      copyFileSync('b', 'before');
      const make = (legs: string): string =>
        `create data --size 4M --log ${logType} --mirror ${legs}`;
      await expectRefused(5, /specify .*\/b first, or use --force to overwrite it$/m, make('a b'));
      await expectRefused(5, /the legs are not identical/, make('b a'), '--assume-clean');
      expect(['a', 'L'].filter((file) => existsSync(file))).toEqual([]);
      expect(readFileSync('b').equals(readFileSync('before'))).toBe(true);
      await ok(make('b a'));
      await waitForSync();
      await expectPattern(17, 0, 4);
      await ok('remove data');
      rmSync('a');
      await ok(make('a b'), '--force');
      await expectPattern(0, 0, 4);
    },
  );

  it.each(['core', 'native'])(
    'is refused also of a table with the log %s, which nosync does not change',
    async (logType) => {
      await start();
      const table = (sync: string): string => {
        return `0 8192 mirror ${logType} ${sync === '' ? 1 : 2} 1024${sync} 2 ${path('a')} 0 ${path('b')} 0`;
      };
      const make = 'create data --size 4M --table';
      writeFileSync('b', Buffer.alloc(8 * 2 ** 20, 17));
      await expectRefused(
        5,
        /specify .*\/b first, or use --force to overwrite it$/m,
        make,
        table(''),
      );
      await expectRefused(5, /the legs are not identical\. Omit nosync/, make, table(' nosync'));
      expect(existsSync('a')).toBe(false);
      expect(hasTestData('b')).toBe(true);
    },
  );

  it('does not wait for the other end of a pipe', async () => {
    await start();
    expect(runSync(path('.'), 'mkfifo', 'pipe').code).toBe(0);
    await expectRefused(1, /leg .*\/pipe/, 'create data --log core --size 4M --mirror a pipe');
    expect(existsSync('a')).toBe(false);
  });
});
