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
  DEVICE_BYTES,
  path,
  start,
  stop,
  ok,
  expectRefused,
  waitForSync,
  status,
  legStates,
  examine,
  write,
  expectPattern,
  createSparseFile,
  readLegData,
  blockRecordWrites,
  startMirror,
} from '../support/daemon/in-process.ts';

const HAS_METADATA = /belongs to mirror data .*--force/;

/** The legs `a.img` and `b.img` of `data`, which was removed. */
async function createAndRemoveMirror(): Promise<void> {
  await startMirror();
  await write(1, 0, 1);
  await ok('remove data');
}

/** A mirror with the core log, of 16 MiB or as long as is said. */
function coreTable(legs: readonly string[], sectors = DEVICE_BYTES / 512): string {
  const legArgs = legs.map((leg) => `${path(leg)} 0`).join(' ');
  return `0 ${sectors} mirror core 1 128 ${legs.length} ${legArgs}`;
}

async function expectNoMetadata(leg: string): Promise<void> {
  await expectRefused(1, /no dmiod superblock/, 'examine', path(leg));
}

async function expectMirrorIntact(): Promise<void> {
  await ok('assemble a.img b.img');
  expect(await legStates()).toEqual(['a.img in-sync', 'b.img in-sync']);
  await expectPattern(1, 0, 1);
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
    grow(2 * DEVICE_BYTES);
    const message = new RegExp(`has grown from ${size} bytes.* dmio resize data, .*--force`);
    await expectRefused(5, message, 'remove data');
    await expectPattern(2, 0, 1);
    grow(size);
    await ok('remove data');
    await expectRefused(5, HAS_METADATA, 'create data --mirror a.img b.img');
    await ok('assemble a.img b.img');
    await expectPattern(2, 0, 1);
    grow(2 * DEVICE_BYTES);
    await ok('remove data --force');
  });

  it.each([
    ['one of them has', 0, DEVICE_BYTES],
    ['they have no room for more', 8192, 8192],
  ])('are told to become as they were where %s, for `resize` moves nothing', async (_, a, b) => {
    await startMirror();
    const { size } = statSync('a.img');
    truncateSync('a.img', size + a);
    truncateSync('b.img', size + b);
    await ok('resize data');
    await expectRefused(
      5,
      /could not be found again\. First restore the previous size of the leg\./,
      'remove data',
    );
    grow(size);
    await ok('remove data');
  });

  it('are known when the config file gives their mirror another name', async () => {
    for (const leg of ['a.img', 'b.img']) createSparseFile(leg, DEVICE_BYTES + MIB);
    const legs = 'mirror = ["a.img", "b.img"]\n';
    await start(`[device.old]\n${legs}`);
    await waitForSync('old');
    const { sizeBytes } = await status('old');
    await stop();
    const mirrorUuid = (await examine('a.img')).superblock?.set.uuid;
    grow(2 * DEVICE_BYTES);
    await start(`[device.data]\n${legs}`);
    expect(await status('data')).toMatchObject({ state: 'in-sync', resync: null, sizeBytes });
    await ok('resize data');
    expect((await examine('a.img')).superblock?.set.uuid).toBe(mirrorUuid);
  });
});

describe('create --force whose record cannot be written', () => {
  it.each([
    ['native', '--region-size', '4K'],
    ['core', '--size', '8M'],
    ['disk=log', '--size', '8M'],
  ])('with the log %s leaves the legs as they were', async (log, ...extraArgs) => {
    await createAndRemoveMirror();
    writeFileSync('log', Buffer.alloc(4096, 0x41));
    const files = ['a.img', 'b.img', 'log'];
    const before = files.map((file) => readFileSync(file));
    await blockRecordWrites('new');
    const createArgs = [
      'create',
      'new',
      '--mirror',
      'a.img',
      'b.img',
      '--log',
      log,
      ...extraArgs,
      '--force',
    ];
    await expectRefused(1, /cannot write the device record of new/, ...createArgs);
    const unchanged = files.map((file, i) => before[i]?.equals(readFileSync(file)));
    expect(unchanged).toEqual([true, true, true]);
    await expectMirrorIntact();
  });
});

describe('a mirror that runs', () => {
  it('gets a leg of another set by reload with --force alone, and copies to it, whatever the table says', async () => {
    await createAndRemoveMirror();
    createSparseFile('x', DEVICE_BYTES);
    await ok('create c --table', `0 ${DEVICE_BYTES / 512} linear ${path('x')} 0`);
    const table = coreTable(['x', 'a.img']);
    await expectRefused(5, HAS_METADATA, 'reload c --table', table);
    const nosync = table.replace('core 1 128', 'core 2 128 nosync');
    await ok('reload c --force --table', nosync);
    await ok('clear c');
    expect((await examine('a.img')).superblock).toMatchObject({ set: { name: 'data' } });
    await ok('reload c --force --table', nosync);
    await ok('resume c');
    await waitForSync('c');
    await expectNoMetadata('a.img');
    expect(readLegData('a.img', DEVICE_BYTES).equals(readLegData('x', DEVICE_BYTES))).toBe(true);
    expect((await examine('b.img')).superblock).toMatchObject({ set: { name: 'data' } });
  });

  it('takes one in place of a leg that is out with --force alone', async () => {
    await createAndRemoveMirror();
    for (const leg of ['x', 'y']) createSparseFile(leg, DEVICE_BYTES);
    await ok('create c --table', coreTable(['x', 'y']));
    await ok('leg fail c y');
    renameSync('y', 'old');
    renameSync('a.img', 'y');
    await expectRefused(5, HAS_METADATA, 'leg re-add c y');
    expect((await examine('y')).superblock).toMatchObject({ set: { name: 'data' } });
    await ok('leg re-add c y --force');
    await waitForSync('c');
    await expectNoMetadata('y');
  });

  it('looks at a device that is a leg again, for that may have another table', async () => {
    await createAndRemoveMirror();
    for (const leg of ['x', 'y']) createSparseFile(leg, DEVICE_BYTES);
    const { size } = statSync('a.img');
    createSparseFile('below', size);
    const linear = (leg: string): string => `0 ${size / 512} linear ${path(leg)} 0`;
    await ok('create low --table', linear('below'));
    await ok('create c --table', coreTable(['x', 'y']).replace(path('y'), 'dm:low'));
    await ok('leg fail c dm:low');
    await ok('reload low --table', linear('a.img'));
    await ok('resume low');
    await expectRefused(5, HAS_METADATA, 'leg re-add c dm:low');
    await ok('leg re-add c dm:low --force');
    await waitForSync('c');
    await expectNoMetadata('a.img');
  });

  it('knows the metadata of a mirror that stands on it for its own content', async () => {
    await start();
    for (const leg of ['x', 'y', 'z']) createSparseFile(leg, DEVICE_BYTES + MIB);
    await ok('create c --table', coreTable(['x', 'y'], (DEVICE_BYTES + MIB) / 512));
    const sizes = ['--size', '16M', '--region-size', '64K', '--log', 'native'];
    await ok('create data --mirror dm:c z', ...sizes, '--assume-clean');
    await write(1, 0, 1);
    await ok('leg fail c y');
    // The same bytes in another file.
    copyFileSync('y', 'copy');
    renameSync('copy', 'y');
    await ok('leg re-add c y');
    await waitForSync('c');
    await ok('remove data');
    await ok('leg fail c x');
    await ok('assemble dm:c z');
    await expectPattern(1, 0, 1);
  });
});

describe('a command that is refused with --force, too, leaves the metadata of another set', () => {
  it('on a leg that is too short for the mirror that was to get it', async () => {
    await createAndRemoveMirror();
    for (const log of ['core', 'native']) {
      const legs = ['--mirror', `${log}-1`, `${log}-2`];
      await ok('create', log, ...legs, '--size', '64M', '--log', log);
      const [add, tooSmall] = [
        ['leg', 'add', log, 'a.img', '--force'],
        /cannot add leg .*too small/,
      ];
      await expectRefused(1, tooSmall, ...add);
      await ok('leg fail', log, `${log}-2`);
      renameSync(`${log}-2`, 'away');
      renameSync('a.img', `${log}-2`);
      await expectRefused(1, tooSmall, 'leg re-add', log, `${log}-2`, '--force');
      renameSync(`${log}-2`, 'a.img');
    }
    await expectMirrorIntact();
  });

  it('on legs of a mirror that cannot be made', async () => {
    await createAndRemoveMirror();
    const createArgs = ['create', 'x', '--force'];
    const mirror = ['--mirror', 'a.img', 'b.img'];
    await expectRefused(
      2,
      /not an existing directory/,
      ...createArgs,
      ...mirror,
      '--metadata',
      'external:no/where',
    );
    const oversizedTable = coreTable(['a.img', 'b.img'], 2 ** 20);
    await expectRefused(1, /./, ...createArgs, '--table', oversizedTable);
    await expectRefused(1, /./, ...createArgs, '--table', oversizedTable.replace('core', 'native'));
    await expectMirrorIntact();
  });
});
