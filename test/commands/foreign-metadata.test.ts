// Legs of a mirror that is not running meet commands that want them for another: their metadata stays while
// these are refused, and is gone when they have them.
import {
  copyFileSync,
  readFileSync,
  renameSync,
  statSync,
  truncateSync,
  writeFileSync,
} from 'node:fs';

import {
  MIB,
  SIZE,
  path,
  start,
  stop,
  ok,
  refused,
  inSync,
  status,
  states,
  examine,
  write,
  expectByte,
  blank,
  dataOf,
  blockRecord,
  startMirror,
} from '../support/daemon/in-process.ts';

const MARKED = /belongs to mirror data .*--force/;

/** The legs `a.img` and `b.img` of `data`, which was removed. */
async function stopped(): Promise<void> {
  await startMirror();
  await write(1, 0, 1);
  await ok('remove data');
}

/** A mirror with the core log, of 16 MiB or as long as is said. */
function core(legs: readonly string[], sectors = SIZE / 512): string {
  const words = legs.map((leg) => `${path(leg)} 0`).join(' ');
  return `0 ${sectors} mirror core 1 128 ${legs.length} ${words}`;
}

async function expectNoMark(leg: string): Promise<void> {
  await refused(1, /no dmiod superblock/, 'examine', path(leg));
}

async function expectWhole(): Promise<void> {
  await ok('assemble a.img b.img');
  expect(await states()).toEqual(['a.img in-sync', 'b.img in-sync']);
  await expectByte(1, 0, 1);
}

describe('legs that have grown since they got their metadata', () => {
  const grow = (bytes: number): void => {
    for (const leg of ['a.img', 'b.img']) truncateSync(leg, bytes);
  };

  it('are not let go of by a record that alone says where it is', async () => {
    await startMirror();
    await write(1, 0, 1);
    await ok('leg fail data a.img');
    await write(2, 0, 1);
    const { size } = statSync('b.img');
    grow(2 * SIZE);
    const words = new RegExp(`has grown from ${size} bytes.* dmio resize data, .*--force`);
    await refused(5, words, 'remove data');
    await expectByte(2, 0, 1);
    grow(size);
    await ok('remove data');
    await refused(5, MARKED, 'create data --mirror a.img b.img');
    await ok('assemble a.img b.img');
    await expectByte(2, 0, 1);
    grow(2 * SIZE);
    await ok('remove data --force');
  });

  it.each([
    ['one of them has', 0, SIZE],
    ['they have no room for more', 8192, 8192],
  ])('are told to become as they were where %s, for `resize` moves nothing', async (_, a, b) => {
    await startMirror();
    const { size } = statSync('a.img');
    truncateSync('a.img', size + a);
    truncateSync('b.img', size + b);
    await ok('resize data');
    await refused(
      5,
      /could not be found again\. First restore the previous size of the leg\./,
      'remove data',
    );
    grow(size);
    await ok('remove data');
  });

  it('are known when the config file gives their mirror another name', async () => {
    for (const leg of ['a.img', 'b.img']) blank(leg, SIZE + MIB);
    const legs = 'mirror = ["a.img", "b.img"]\n';
    await start(`[device.old]\n${legs}`);
    await inSync('old');
    const { sizeBytes } = await status('old');
    await stop();
    const set = (await examine('a.img')).superblock?.set.uuid;
    grow(2 * SIZE);
    await start(`[device.data]\n${legs}`);
    expect(await status('data')).toMatchObject({ state: 'in-sync', resync: null, sizeBytes });
    await ok('resize data');
    expect((await examine('a.img')).superblock?.set.uuid).toBe(set);
  });
});

describe('create --force whose record cannot be written', () => {
  it.each([
    ['native', '--region-size', '4K'],
    ['core', '--size', '8M'],
    ['disk=log', '--size', '8M'],
  ])('with the log %s leaves the legs as they were', async (log, ...more) => {
    await stopped();
    writeFileSync('log', Buffer.alloc(4096, 0x41));
    const files = ['a.img', 'b.img', 'log'];
    const before = files.map((file) => readFileSync(file));
    await blockRecord('new');
    const make = ['create', 'new', '--mirror', 'a.img', 'b.img', '--log', log, ...more, '--force'];
    await refused(1, /cannot write the device record of new/, ...make);
    const isAsBefore = files.map((file, i) => before[i]?.equals(readFileSync(file)));
    expect(isAsBefore).toEqual([true, true, true]);
    await expectWhole();
  });
});

describe('a mirror that runs', () => {
  it('gets a leg of another set by reload with --force alone, and copies to it, whatever the table says', async () => {
    await stopped();
    blank('x', SIZE);
    await ok('create c --table', `0 ${SIZE / 512} linear ${path('x')} 0`);
    const table = core(['x', 'a.img']);
    await refused(5, MARKED, 'reload c --table', table);
    const nosync = table.replace('core 1 128', 'core 2 128 nosync');
    await ok('reload c --force --table', nosync);
    await ok('clear c');
    expect((await examine('a.img')).superblock).toMatchObject({ set: { name: 'data' } });
    await ok('reload c --force --table', nosync);
    await ok('resume c');
    await inSync('c');
    await expectNoMark('a.img');
    expect(dataOf('a.img', SIZE).equals(dataOf('x', SIZE))).toBe(true);
    expect((await examine('b.img')).superblock).toMatchObject({ set: { name: 'data' } });
  });

  it('takes one in place of a leg that is out with --force alone', async () => {
    await stopped();
    for (const leg of ['x', 'y']) blank(leg, SIZE);
    await ok('create c --table', core(['x', 'y']));
    await ok('leg fail c y');
    renameSync('y', 'old');
    renameSync('a.img', 'y');
    await refused(5, MARKED, 'leg re-add c y');
    expect((await examine('y')).superblock).toMatchObject({ set: { name: 'data' } });
    await ok('leg re-add c y --force');
    await inSync('c');
    await expectNoMark('y');
  });

  it('looks at a device that is a leg again, for that may have another table', async () => {
    await stopped();
    for (const leg of ['x', 'y']) blank(leg, SIZE);
    const { size } = statSync('a.img');
    blank('below', size);
    const linear = (leg: string): string => `0 ${size / 512} linear ${path(leg)} 0`;
    await ok('create low --table', linear('below'));
    await ok('create c --table', core(['x', 'y']).replace(path('y'), 'dm:low'));
    await ok('leg fail c dm:low');
    await ok('reload low --table', linear('a.img'));
    await ok('resume low');
    await refused(5, MARKED, 'leg re-add c dm:low');
    await ok('leg re-add c dm:low --force');
    await inSync('c');
    await expectNoMark('a.img');
  });

  it('knows the metadata of a mirror that stands on it for its own content', async () => {
    await start();
    for (const leg of ['x', 'y', 'z']) blank(leg, SIZE + MIB);
    await ok('create c --table', core(['x', 'y'], (SIZE + MIB) / 512));
    const sizes = ['--size', '16M', '--region-size', '64K', '--log', 'native'];
    await ok('create data --mirror dm:c z', ...sizes, '--assume-clean');
    await write(1, 0, 1);
    await ok('leg fail c y');
    // The same bytes in another file.
    copyFileSync('y', 'copy');
    renameSync('copy', 'y');
    await ok('leg re-add c y');
    await inSync('c');
    await ok('remove data');
    await ok('leg fail c x');
    await ok('assemble dm:c z');
    await expectByte(1, 0, 1);
  });
});

describe('a command that is refused with --force, too, leaves the metadata of another set', () => {
  it('on a leg that is too short for the mirror that was to get it', async () => {
    await stopped();
    for (const log of ['core', 'native']) {
      const legs = ['--mirror', `${log}-1`, `${log}-2`];
      await ok('create', log, ...legs, '--size', '64M', '--log', log);
      const [add, fits] = [['leg', 'add', log, 'a.img', '--force'], /cannot add leg .*too small/];
      await refused(1, fits, ...add);
      await ok('leg fail', log, `${log}-2`);
      renameSync(`${log}-2`, 'away');
      renameSync('a.img', `${log}-2`);
      await refused(1, fits, 'leg re-add', log, `${log}-2`, '--force');
      renameSync(`${log}-2`, 'a.img');
    }
    await expectWhole();
  });

  it('on legs of a mirror that cannot be made', async () => {
    await stopped();
    const make = ['create', 'x', '--force'];
    const mirror = ['--mirror', 'a.img', 'b.img'];
    await refused(
      2,
      /not an existing directory/,
      ...make,
      ...mirror,
      '--metadata',
      'external:no/where',
    );
    const long = core(['a.img', 'b.img'], 2 ** 20);
    await refused(1, /./, ...make, '--table', long);
    await refused(1, /./, ...make, '--table', long.replace('core', 'native'));
    await expectWhole();
  });
});
