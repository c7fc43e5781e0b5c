// Tests legs that have moved, and legs that are exports of the same daemon. Each leg stores a
// superblock, so it is identified by its content and not by its path.
import { copyFileSync, renameSync, rmdirSync, symlinkSync } from 'node:fs';
import {
  MIB,
  DEVICE_BYTES,
  path,
  start,
  stop,
  kill,
  ok,
  expectRefused,
  waitForSync,
  status,
  legStates,
  reAddLeg,
  examine,
  waitUntil,
  write,
  expectPattern,
  expectEqualData,
  blockRecordWrites,
  startMirror,
  createLinear,
  exportUri,
} from '../../support/daemon/in-process.ts';
import { expectError } from '../../support/daemon/command-error.ts';

describe('a leg that was moved', () => {
  it('is re-added at its new path with a bitmap resync, while a copy of an active leg is refused', async () => {
    await startMirror();
    await write(1, 0, 4);
    await ok('leg fail data b.img');
    await write(2, 8, 1);
    renameSync('b.img', 'moved.img');
    await expectRefused(4, /b\.img does not exist/, 'leg re-add data b.img');
    await expectError(
      { code: 'no-leg', refusal: { code: 'unknown-leg', leg: path('none.img') } },
      'leg re-add data none.img',
    );
    // The re-add must fail if the new path cannot be written to the device record, because the next
    // start would not find the leg.
    const blockingDir = await blockRecordWrites('data');
    await expectRefused(
      1,
      'cannot write the device record of data: EISDIR',
      'leg re-add data moved.img',
    );
    rmdirSync(blockingDir);
    expect(await reAddLeg('moved.img')).toMatchObject({ index: 1, outOfSyncBytes: MIB });
    await waitForSync();
    expect(await legStates()).toEqual(['a.img in-sync', 'moved.img in-sync']);

    copyFileSync('moved.img', 'copy.img');
    symlinkSync('moved.img', 'link.img');
    const copyError = /copy\.img is a copy of leg .*moved\.img, which is in-sync in data/;
    await expectRefused(5, copyError, 'leg re-add data copy.img');
    expect(await reAddLeg('link.img')).toMatchObject({ leg: path('moved.img'), state: 'in-sync' });

    // The new path survives a crash.
    await kill();
    await start();
    expect(await legStates()).toEqual(['a.img in-sync', 'moved.img in-sync']);
    await expectPattern(2, 8, 1);
    await waitForSync();
    await stop();
    expectEqualData('a.img', 'moved.img');
  });
});

describe('a device record that is older than the superblocks', () => {
  it('starts the mirror from the unrecorded leg that has all acknowledged writes', async () => {
    await startMirror();
    await write(1, 0, 1);
    copyFileSync('state/devices/data.json', 'backup');
    await ok('leg replace data a.img c.img --create');
    await waitUntil(async () => (await legStates()).join() === 'b.img in-sync,c.img in-sync');
    await ok('suspend data');
    copyFileSync('b.img', 'b.old');
    await ok('resume data');
    await ok('leg fail data b.img');
    await write(2, 0, 1);
    await kill();
    // Restore the old b.img, as if that leg had failed before its superblock could be updated.
    renameSync('b.old', 'b.img');
    renameSync('backup', 'state/devices/data.json');
    await start();
    expect(await legStates()).toEqual(['b.img missing', 'c.img in-sync']);
    await expectPattern(2, 0, 1);
  });
});

describe('legs that are other devices of the daemon', () => {
  it('store the metadata, survive a crash, and can be assembled in any order', async () => {
    await start();
    const x = await createLinear('x', DEVICE_BYTES + MIB);
    const y = await createLinear('y', DEVICE_BYTES + MIB);
    const sizes = ['--size', '16M', '--region-size', '64K'];
    await ok('create data --mirror', x, y, ...sizes, '--assume-clean');
    await write(1, 0, 2);
    await ok('leg fail data', y);
    await write(2, 8, 1);
    expect((await reAddLeg(y)).outOfSyncBytes).toBeLessThan(DEVICE_BYTES / 2);
    await waitForSync();
    // The metadata follows the data in the file that backs the export.
    expect((await examine('x')).superblock).toMatchObject({
      set: { name: 'data' },
      dataBytes: DEVICE_BYTES,
    });
    await kill();
    await start();
    expect((await status()).legs).toMatchObject([x, y].map((leg) => ({ leg, state: 'in-sync' })));
    await expectPattern(2, 8, 1);
    await ok('remove data');
    expectEqualData('x', 'y');
    await expectRefused(4, /\/none\?/, 'assemble', x, exportUri('none'));
    await ok('assemble', y, x);
    await expectRefused(5, /cannot remove device x: .*client connection/, 'remove x');
    await expectPattern(1, 0, 2);
    await ok('remove data');
    await ok('remove x');
  });
});
