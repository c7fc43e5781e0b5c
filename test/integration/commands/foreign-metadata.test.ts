// Tests commands that reuse legs that carry the metadata of another, stopped mirror. A refused
// command must leave that metadata intact, and a command that succeeds with --force must erase it.
// The metadata is at the end of a leg, so the tests also cover leg files that have grown.
import {
  appendFileSync,
  copyFileSync,
  readFileSync,
  renameSync,
  statSync,
  truncateSync,
} from 'node:fs';

import {
  MIB,
  DEVICE_BYTES,
  path,
  restart,
  start,
  stop,
  ok,
  expectRefused,
  waitForSync,
  status,
  examine,
  write,
  expectPattern,
  createSparseFile,
  blockRecordWrites,
  startMirror,
  exportUri,
} from '../../support/daemon/in-process.ts';

/** The error for a leg that still carries the metadata of the mirror "data". */
const HAS_METADATA = /belongs to mirror data /;

/** Leaves a.img as a failed leg of the removed mirror "data", which `--force` may overwrite. Returns its bytes. */
async function createOutdatedLeg(): Promise<Buffer> {
  await startMirror();
  await ok('leg fail data a.img');
  await ok('remove data');
  return readFileSync('a.img');
}

describe('legs that have grown since their metadata was written', () => {
  /** Sets the size of a.img and b.img to `bytes`, which may also shrink them. */
  const setLegSizes = (bytes: number): void => {
    for (const leg of ['a.img', 'b.img']) truncateSync(leg, bytes);
  };

  it('prevent removal of the device, because only its record locates the metadata', async () => {
    await startMirror();
    await write(1, 0, 1);
    await ok('leg fail data a.img');
    await write(2, 0, 1);
    const { size } = statSync('b.img');
    setLegSizes(2 * DEVICE_BYTES);
    const message = new RegExp(`has grown from ${size} bytes.*--force.* dmio resize data`);
    await expectRefused(5, message, 'remove data');
    await expectPattern(2, 0, 1);
    setLegSizes(size);
    await ok('remove data');
    await expectRefused(5, HAS_METADATA, 'create data --mirror a.img b.img');
    await ok('assemble a.img b.img');
    await expectPattern(2, 0, 1);
    setLegSizes(2 * DEVICE_BYTES);
    await ok('remove data --force');
  });

  it('are named with their former size by a forced removal', async () => {
    await startMirror();
    const { size } = statSync('b.img');
    setLegSizes(2 * DEVICE_BYTES);
    await restart();
    expect(await ok('remove data --force')).toContain(`b.img has grown from ${size} bytes`);
  });

  describe('on a host without the device record', () => {
    async function writeAndRemove(): Promise<void> {
      await write(1, 0, 1);
      await ok('remove data');
    }

    it('are assembled from files, and can then be resized', async () => {
      for (const leg of ['a.img', 'b.img']) createSparseFile(leg, DEVICE_BYTES + MIB + 1536);
      await startMirror();
      await writeAndRemove();
      setLegSizes(5000 * MIB);
      await ok('assemble a.img b.img');
      expect(await status()).toMatchObject({
        state: 'in-sync',
        grownLegs: [path('a.img'), path('b.img')],
      });
      await ok('resize data 32M');
      await expectPattern(1, 0, 1);
    });

    it('are assembled from exports', async () => {
      await startMirror();
      await writeAndRemove();
      setLegSizes(5000 * MIB);
      for (const name of ['a', 'b']) await ok(`create ${name} --linear ${name}.img`);
      await ok('assemble', exportUri('a'), exportUri('b'));
      expect((await status()).state).toBe('in-sync');
      await expectPattern(1, 0, 1);
    });

    it('are found behind old data only by the size of another leg', async () => {
      await startMirror();
      await writeAndRemove();
      appendFileSync('b.img', Buffer.alloc(MIB, 7));
      await expectRefused(1, /superblock/, 'assemble b.img');
      await ok('assemble a.img b.img');
      expect((await status()).state).toBe('in-sync');
    });
  });

  it('are reported by the status after a restart, until a resize has moved the metadata', async () => {
    await startMirror();
    await waitForSync();
    setLegSizes(2 * DEVICE_BYTES);
    await stop();
    await start();
    expect(await ok('status')).toMatch(/The metadata of [^]* run:\s+dmio resize data/);
    await ok('resize data');
    expect((await status()).grownLegs).toBeUndefined();
  });

  it.each([
    // Each row has the end of the title, and the number of bytes to add to a.img and to b.img.
    ['only one leg has grown', 0, DEVICE_BYTES],
    ['they have grown too little', 8192, 8192],
  ])('prevent removal if resize cannot move the metadata because %s', async (_, a, b) => {
    await startMirror();
    const { size } = statSync('a.img');
    truncateSync('a.img', size + a);
    truncateSync('b.img', size + b);
    await ok('resize data');
    await expectRefused(
      5,
      /repeat the command that was growing the device .*or enlarge all legs/,
      'remove data',
    );
    setLegSizes(size);
    await ok('remove data');
  });
});

describe('create --force when the device record cannot be written', () => {
  it('leaves the leg unchanged', async () => {
    const before = await createOutdatedLeg();
    await blockRecordWrites('new');
    const create = 'create new --mirror a.img --region-size 4K --assume-clean --force';
    await expectRefused(1, /cannot write the device record of new/, create);
    expect(readFileSync('a.img').equals(before)).toBe(true);
  });
});

describe('a running mirror', () => {
  const CREATE = 'create c --mirror x';

  it('re-adds an outdated leg of another mirror at the path of a failed leg only with --force', async () => {
    await createOutdatedLeg();
    for (const leg of ['x', 'y']) createSparseFile(leg, DEVICE_BYTES);
    await ok(CREATE, 'y');
    await ok('leg fail c y');
    renameSync('y', 'old');
    renameSync('a.img', 'y');
    await expectRefused(5, HAS_METADATA, 'leg re-add c y');
    expect((await examine('y')).superblock).toMatchObject({ set: { name: 'data' } });
    await ok('leg re-add c y --force');
    await waitForSync('c');
    expect((await examine('y')).superblock).toMatchObject({ set: { name: 'c' } });
  });

  it('treats the metadata of a mirror stacked on top of it as its own data', async () => {
    await start();
    for (const leg of ['x', 'y', 'z']) createSparseFile(leg, DEVICE_BYTES + MIB);
    await ok(CREATE, 'y');
    const sizes = ['--size', '16M', '--region-size', '64K'];
    await ok(`create data --mirror ${exportUri('c')} z`, ...sizes, '--assume-clean');
    await write(1, 0, 1);
    await ok('leg fail c y');
    // Replace the leg with an identical copy that has a different inode.
    copyFileSync('y', 'copy');
    renameSync('copy', 'y');
    await ok('leg re-add c y');
    await waitForSync('c');
    await ok('remove data');
    await ok('leg fail c x');
    await ok('assemble', exportUri('c'), 'z');
    await expectPattern(1, 0, 1);
  });
});

describe('a command that fails despite --force keeps the metadata of another mirror', () => {
  it('if the leg is too small for the mirror that it should join', async () => {
    const before = await createOutdatedLeg();
    await ok('create large --mirror x y --size 64M');
    const tooSmall = /cannot add leg .*too small/;
    await expectRefused(1, tooSmall, 'leg add large a.img --force');
    await ok('leg fail large y');
    renameSync('a.img', 'y');
    await expectRefused(1, tooSmall, 'leg re-add large y --force');
    expect(readFileSync('y').equals(before)).toBe(true);
  });

  it('if the new mirror cannot be created', async () => {
    const before = await createOutdatedLeg();
    await expectRefused(1, /too small/, 'create x --force --mirror a.img --size 512M');
    expect(readFileSync('a.img').equals(before)).toBe(true);
  });
});
