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
import { run } from '../support/process/run.ts';
import {
  MIB,
  SIZE,
  path,
  start,
  serve,
  stop,
  kill,
  ok,
  refused,
  inSync,
  states,
  write,
  expectByte,
  blank,
  dataOf,
  expectEqualData,
} from '../support/daemon/in-process.ts';

const BYTES = 4 * MIB;
const MORE = '--size 4M --create';

const isFull = (leg: string): boolean => dataOf(leg, BYTES).equals(Buffer.alloc(BYTES, 17));

/** What `dmio serve` has written is on both legs. */
async function serveOnce(more = ''): Promise<void> {
  await serve(`--mirror a b ${MORE}${more}`);
  await write(17, 0, 4);
  await stop();
  expect(isFull('b')).toBe(true);
}

describe('dmio serve --create, when the first leg is gone', () => {
  it.each([
    ['core', 'is gone'],
    ['core', 'is empty'],
    ['disk=L', 'is gone'],
  ])(
    'with the log %s refuses a first leg that %s, and copies the other over it where that is first',
    async (kind, how) => {
      await serveOnce(` --log ${kind}`);
      rmSync('a');
      if (how === 'is empty') writeFileSync('a', '');
      const why =
        /leg .*\/a is missing or empty, but .*\/b contains data; .* specify .*\/b first$/m;
      await refused(5, why, `serve --socket nbd.sock --mirror a b ${MORE} --log ${kind}`);
      expect(existsSync('a') ? readFileSync('a').length : 0).toBe(0);
      expect(isFull('b')).toBe(true);
      await serve(`--mirror b a ${MORE} --log ${kind}`);
      await inSync();
      await expectByte(17, 0, 4);
      expect(isFull('a')).toBe(true);
    },
  );

  it.each(['a', 'b'])(
    'with the native log makes %s anew, wherever it stands, and copies the other to it',
    async (gone) => {
      await serveOnce();
      rmSync(gone);
      await serve(`--mirror a b ${MORE}`);
      await expectByte(17, 0, 4);
      await inSync();
      expect(await states()).toEqual(['a in-sync', 'b in-sync']);
      expect(isFull(gone)).toBe(true);
    },
  );

  it('with the native log makes it anew in the folder that the other was moved to', async () => {
    await serveOnce();
    mkdirSync('moved');
    renameSync('b', 'moved/b');
    rmSync('a');
    await serve(`--mirror moved/a moved/b ${MORE}`);
    await inSync();
    expect(await states()).toEqual(['moved/a in-sync', 'moved/b in-sync']);
    expect(isFull('moved/a')).toBe(true);
  });

  it('with the native log makes no file in place of what never was a leg', async () => {
    await serveOnce();
    const why =
      /\/c does not exist, .* a mirror on .*\/a whose leg .*\/b is missing\. Specify .*\/b/;
    await refused(5, why, `serve --socket nbd.sock --mirror a c ${MORE}`);
    expect(existsSync('c')).toBe(false);
  });

  it('does not start from a leg that the disk log knows to be stale', async () => {
    await serve(`--mirror a b ${MORE} --log disk=L`);
    await write(17, 0, 4);
    await ok('leg fail data b');
    await write(34, 0, 4);
    await stop();
    rmSync('a');
    const why = /no in-sync leg is available .*\/b was failed, .*\/a was in-sync and is now empty/;
    await refused(4, why, `serve --socket nbd.sock --mirror b a ${MORE} --log disk=L`);
    expect(existsSync('a')).toBe(false);
  });
});

it('dmio serve --create writes metadata, and starts what is there without the option, and with', async () => {
  // Nobody has to name the log of legs that are to be of a set, or are.
  const legs = '--mirror a.img b.img';
  await serve(`${legs} --size 16M --create`);
  await write(5, 2, 1);
  await kill();
  for (const more of ['--log native', '', '--size 16M --create']) {
    await serve(`${legs} ${more}`.trim());
    await expectByte(5, 2, 1);
    await stop();
    expectEqualData('a.img', 'b.img');
  }
  blank('a.img', SIZE);
  const why = /a\.img: no dmiod superblock\. The other legs belong to an existing mirror/;
  await refused(1, why, `serve ${legs} --log native --socket nbd.sock`);
});

describe('dmio create, when the first leg is to be made and another holds data', () => {
  it.each(['core', 'native', 'disk=L'])(
    'is refused without --force with the log %s',
    async (kind) => {
      await start();
      writeFileSync('b', Buffer.alloc(8 * 2 ** 20, 17));
      copyFileSync('b', 'before');
      const make = (legs: string): string => `create data --size 4M --log ${kind} --mirror ${legs}`;
      await refused(5, /specify .*\/b first, or use --force to overwrite it$/m, make('a b'));
      await refused(5, /the legs are not identical/, make('b a'), '--assume-clean');
      expect(['a', 'L'].filter((file) => existsSync(file))).toEqual([]);
      expect(readFileSync('b').equals(readFileSync('before'))).toBe(true);
      await ok(make('b a'));
      await inSync();
      await expectByte(17, 0, 4);
      await ok('remove data');
      rmSync('a');
      await ok(make('a b'), '--force');
      await expectByte(0, 0, 4);
    },
  );

  it.each(['core', 'native'])(
    'is refused also of a table with the log %s, which nosync does not change',
    async (kind) => {
      await start();
      const table = (sync: string): string => {
        return `0 8192 mirror ${kind} ${sync === '' ? 1 : 2} 1024${sync} 2 ${path('a')} 0 ${path('b')} 0`;
      };
      const make = 'create data --size 4M --table';
      writeFileSync('b', Buffer.alloc(8 * 2 ** 20, 17));
      await refused(5, /specify .*\/b first, or use --force to overwrite it$/m, make, table(''));
      await refused(5, /the legs are not identical\. Omit nosync/, make, table(' nosync'));
      expect(existsSync('a')).toBe(false);
      expect(isFull('b')).toBe(true);
    },
  );

  it('does not wait for the other end of a pipe', async () => {
    await start();
    expect(run(path('.'), 'mkfifo', 'pipe').code).toBe(0);
    await refused(1, /leg .*\/pipe/, 'create data --log core --size 4M --mirror a pipe');
    expect(existsSync('a')).toBe(false);
  });
});
