// Tests `dmio restore`. test/integration/replication.test.ts also kills the daemon during a restore.
import {
  existsSync,
  readdirSync,
  readFileSync,
  rmSync,
  symlinkSync,
  truncateSync,
  writeFileSync,
} from 'node:fs';

import { call } from '../../../cli/client/connection.ts';
import type { BackupReport, RestoreReport } from '../../../core/control/transfers.ts';
import { ImageFiles } from '../../../cli/local/transfer/image.ts';
import type { Manifest } from '../../../cli/local/transfer/manifest.ts';
import {
  dmio,
  expectEqualData,
  expectIo,
  expectPattern,
  expectRefused,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  runIo,
  start,
  startMirror,
  status,
  stop,
  waitForSync,
  write,
} from '../../support/daemon/in-process.ts';
import {
  hashExport,
  hashFile,
  listCheckpoints,
  listSnapshotNames,
  uri,
  waitForProgress,
} from '../../support/daemon/receive.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';

let image = '';

const backUp = async () => JSON.parse(await ok('backup data backups --json')) as BackupReport;
const restore = async (args = 'data') =>
  JSON.parse(await ok(`restore ${image} ${args} --json`)) as RestoreReport;

async function expectRestored(name = 'data'): Promise<void> {
  expect(await hashExport(name)).toBe(hashFile(image));
}

beforeEach(async () => {
  await startMirror('--snapshot-space', '6M');
  await write(1, 0, 4);
  ({ image } = await backUp());
});

it('writes only the differences, and can be rolled back', async () => {
  await write(2, 3, 2);
  const before = await hashExport('data');
  const report = await restore();
  expect(report).toMatchObject({ writtenBytes: MIB, zeroedBytes: MIB, created: false });
  await expectRestored();
  await ok(`snapshot rollback data@${report.previous}`);
  expect(await hashExport('data')).toBe(before);
  await restore();
  await expectRestored();
});

it('keeps later backups incremental and correct', async () => {
  await write(2, 3, 2);
  await backUp();
  await restore();
  const next = await backUp();
  expect(next).toMatchObject({ incremental: true, readBytes: MIB });
  expect(hashFile(next.image)).toBe(hashFile(image));
});

it('creates the device on a machine that has only the backup directory', async () => {
  await stop();
  for (const file of ['state', 'a.img', 'b.img']) rmSync(file, { recursive: true });
  await start();
  await expectRefused(4, '--mirror', 'restore', image, 'data');
  expect(await restore('data --mirror c.img d.img')).toMatchObject({
    created: true,
    previous: null,
  });
  await expectRestored();
  await waitForSync();
  expectEqualData(image, 'c.img', 'd.img');
  await write(2, 8, 1);
  expect(await backUp()).toMatchObject({ incremental: true, readBytes: MIB });
});

it('restores the block size and the safety options, and refuses another block size', async () => {
  const mirror = [path('e.img'), path('f.img')];
  const options = { checksums: 'off', onPeerLoss: 'wait-for-fence' } as const;
  const args = { name: 'large', mirror, sizeBytes: MIB, blockBytes: 4096, options } as const;
  await call(path('control.sock'), 'create', args);
  const large = (JSON.parse(await ok('backup large large --json')) as BackupReport).image;
  await expectRefused(1, /512 bytes, but the data needs 4096/, 'restore', large, 'data');
  await ok(`restore ${large} copy --mirror c.img d.img`);
  expect((await status('copy')).options).toMatchObject(options);
  await expectRefused(1, /4096 bytes, but the data needs 512/, 'restore', image, 'copy');
});

it('does not replace a snapshot whose ID the image claims', async () => {
  await write(2, 0, 1);
  await ok('snapshot create data@mon');
  const manifest = JSON.parse(readFileSync(`${image}.json`, 'utf8')) as { checkpoint: object };
  const checkpoint = { ...manifest.checkpoint, id: (await listCheckpoints('data')).at(-1)?.id };
  writeFileSync(`${image}.json`, JSON.stringify({ ...manifest, checkpoint }));
  await restore();
  await expectRestored();
  await expectIo('data@mon', 'read -P 2 0 1M');
});

it('needs no space for overwritten zeros, and enlarges the store up to its limit', async () => {
  await write(1, 0, 12);
  ({ image } = await backUp());
  await write(0, 0, 12);
  expect(await restore()).toMatchObject({ writtenBytes: 12 * MIB, warnings: [] });
  expect((await status()).snapshots?.usedBytes).toBe(0);
  for (const name of await listSnapshotNames('data')) await ok(`snapshot remove data@${name}`);
  await write(2, 0, 12);
  await ok('resize data --snapshot-limit 16M');
  await expectIo(`data@${(await restore()).previous}`, 'read -P 2 0 12M');
  await expectRestored();
});

it('fills an empty mirror without taking a snapshot of it', async () => {
  await ok('create new --mirror c.img d.img --size 8M');
  await restore('new');
  await expectRestored('new');
  expect(await listSnapshotNames('new')).toEqual([]);
});

it('seeds a replica, whose first run is then incremental', async () => {
  await restore('copy --mirror c.img d.img');
  await write(2, 8, 1);
  await ok('snapshot create data@mon');
  expect(JSON.parse(await ok('replicate --json', uri('data'), 'copy'))).toMatchObject({
    readBytes: MIB,
  });
  expect(await hashExport('copy')).toBe(await hashExport('data'));
});

it('zeroes the part of a grown device that the image does not cover', async () => {
  await ok('resize data 20M');
  await write(2, 19, 1);
  const { code, stderr } = await dmio('restore', image, 'data');
  expect([code, stderr]).toEqual([0, expect.stringContaining('4 MiB larger')]);
  await expectIo('data', 'read -P 1 0 4M', 'read -P 0 4M 16M');
});

it('rewrites blocks that are corrupt on every leg', async () => {
  await ok('set data --checksums on');
  await ok('set data --verify-reads');
  await write(1, 0, 4);
  await restart();
  for (const leg of ['a.img', 'b.img']) overwrite(leg, 4096, 'corrupt');
  expect(await runIo('data', 'read -P 1 4k 4k')).toEqual(['read -P 1 4k 4k: 5']);
  await restore();
  await expectRestored();
});

it('refuses a damaged image before it changes anything', async () => {
  await write(2, 0, 1);
  const checkpoints = await listCheckpoints('data');
  overwrite(image, 3 * MIB, 'corrupt');
  await expectRefused(13, 'dmio verify', 'restore', image, 'data');
  await expectPattern(2, 0, 1);
  expect(await listCheckpoints('data')).toEqual(checkpoints);
  expect(readdirSync('.').filter((name) => name.startsWith('incoming'))).toEqual([]);
});

it('does not create a device or overwrite its legs for a damaged image', async () => {
  await ok('remove data');
  const before = hashFile('a.img');
  overwrite(image, 3 * MIB, 'corrupt');
  await expectRefused(13, 'dmio verify', `restore ${image} new --mirror a.img c.img --force`);
  expect(hashFile('a.img')).toBe(before);
  expect(existsSync('c.img')).toBe(false);
  await expectRefused(4, 'new', 'status new');
});

it('restores the rest of a damaged image with --accept-data-loss, without claiming to hold its checkpoint', async () => {
  await write(2, 2, 2);
  overwrite(image, 3 * MIB, 'corrupt');
  await expectRefused(13, /bytes 3145728-3149823 .*--accept-data-loss/, 'restore', image, 'data');
  const { code, stdout } = await dmio('restore', image, 'data', '--accept-data-loss');
  expect([code, stdout]).toEqual([13, expect.stringContaining('bytes 3145728-3149823')]);
  await expectIo('data', 'read -P 1 0 3M', 'read -P 2 3M 4k', 'read -P 1 3076k 1020k');
  const { id } = (JSON.parse(readFileSync(`${image}.json`, 'utf8')) as Manifest).checkpoint;
  expect((await listCheckpoints('data')).at(-1)?.id).not.toBe(id);
  expect((await listCheckpoints('data')).at(-1)?.label).toBe('incomplete');
});

it('restores the intact part of a truncated image only with --accept-data-loss', async () => {
  await write(2, 2, 3);
  truncateSync(image, 3 * MIB + 5000);
  await expectRefused(13, /its size is.*--accept-data-loss/, 'restore', image, 'data', '--force');
  for (const target of ['data', 'new --mirror c.img d.img']) {
    const { code, stdout } = await dmio(`restore ${image} ${target} --accept-data-loss`);
    expect([code, stdout]).toEqual([13, expect.stringContaining('bytes 3149824-4194303')]);
  }
  await expectIo('data', 'read -P 1 0 3076k', 'read -P 2 3076k 1020k', 'read -P 0 4M 12M');
  await expectIo('new', 'read -P 1 0 3076k', 'read -P 0 3076k 1020k');
});

// Seed 21209 of the model test found that --force skipped the range, and opened the device with a mixture
// of old and new content.
describe('with --force, a single read error in an intact image', () => {
  const read = Reflect.get(ImageFiles.prototype, 'read');

  /** Fails the read at `offsetMib` in the checking pass (1) or in the writing pass (2). */
  function failReadInPass(pass: number, offsetMib = 3): void {
    let reads = 0;
    function readOrFail(this: ImageFiles, buffer: Uint8Array, offsetBytes: number) {
      if (offsetBytes === offsetMib * MIB) {
        reads += 1;
        if (reads === pass) return Promise.reject(new Error('EIO: i/o error, read'));
      }
      return read.call(this, buffer, offsetBytes);
    }
    ImageFiles.prototype.read = readOrFail;
  }

  afterEach(() => {
    ImageFiles.prototype.read = read;
  });

  it('leaves the old content if it occurs during the check', async () => {
    await write(2, 0, 4);
    failReadInPass(1);
    await expectRefused(13, 'corrupt or unreadable', `restore ${image} data --force`);
    await expectPattern(2, 0, 4);
  });

  // Seed 969484 found that this failure had the exit status of a refusal.
  it.each([
    ['a device', 'data', 4, '', 3],
    ['a device whose snapshots were dropped', 'data', 8, '', 3],
    ['a new device', 'new', 4, '--mirror c.img d.img', 3],
    ['a new device that has received nothing', 'new', 4, '--mirror c.img d.img', 0],
  ])(
    'keeps %s closed if it occurs during the copy',
    async (_, name, changedMib, flags, offsetMib) => {
      await write(2, 0, changedMib);
      failReadInPass(2, offsetMib);
      const command = `restore ${image} ${name} ${flags} --force`;
      await expectRefused(
        1,
        `Check the disk that holds the image. Clients cannot use ${name} until`,
        command,
      );
      expect(await runIo(name, 'read -P 1 0 4k')).toEqual(['read -P 1 0 4k: 5']);
      await restart();
      expect(await runIo(name, 'read -P 1 0 4k')).toEqual(['read -P 1 0 4k: 5']);
      expect((await dmio(command)).code).toBe(0);
      await expectRestored(name);
    },
  );
});

it('follows a symbolic link to an image, and explains other paths', async () => {
  await write(2, 0, 1);
  symlinkSync(image, 'latest.img');
  await ok('verify latest.img');
  await ok('restore latest.img data');
  await expectRestored();
  await expectRefused(2, 'is a directory', 'restore backups data');
  await expectRefused(1, 'none.img: no such file', 'restore none.img data');
});

it('names a way to restore an image whose other files are damaged or lost', async () => {
  truncateSync(`${image}.checksums`, 100);
  await expectRefused(13, /wrong size.*nbdcopy/, 'restore', image, 'data');
  for (const suffix of ['.json', '.checksums']) rmSync(image + suffix);
  await expectRefused(13, /json is missing.*nbdcopy/, 'restore', image, 'data');
  await expectRefused(1, '.checksums files', 'verify', image);
});

it('refuses a device that has clients', async () => {
  const client = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'data');
  await expectRefused(5, 'clients are connected', 'restore', image, 'data', '--force');
  expect(await listSnapshotNames('data')).toEqual([]);
  client.socket.destroy();
});

it('needs --force if the store cannot hold the overwritten data', async () => {
  await write(2, 0, 8);
  await ok('snapshot create data@mon');
  await expectRefused(1, /--force.*dmio resize/, 'restore', image, 'data', '--accept-data-loss');
  await expectRefused(1, 'dmio snapshot remove data@mon', 'restore', image, 'data', '--force');
  await expectPattern(2, 0, 8);
  await ok('snapshot remove data@mon');
  await ok('snapshot create data@tue --label daily --keep 7');
  const { code, stderr } = await dmio('restore', image, 'data', '--force');
  expect([code, stderr]).toEqual([0, expect.stringContaining('all snapshots')]);
  await expectRestored();
  expect((await status()).snapshots).toMatchObject({ count: 0, pending: null });
});

it('stays closed after an interruption, until it is repeated', async () => {
  await write(2, 0, 4);
  const running = dmio(`restore ${image} data --bandwidth-limit 2M`);
  await waitForProgress('data', 1);
  await restart();
  expect((await running).stderr).toContain('repeat the command');
  expect(await runIo('data', 'read -P 1 0 4k')).toEqual(['read -P 1 0 4k: 5']);
  const report = await restore();
  expect(report.resumed).toBe(true);
  await expectRestored();
  await expectIo(`data@${report.previous}`, 'read -P 2 0 4M');
});
