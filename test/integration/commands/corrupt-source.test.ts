// Tests backups and replications of a device with a block that is corrupt on all legs.
import type { BackupReport, ReplicationReport } from '../../../core/control/transfers.ts';
import { listImages } from '../../support/daemon/backups.ts';
import {
  dmio,
  expectIo,
  expectRefused,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  startMirror,
  status,
  write,
} from '../../support/daemon/in-process.ts';
import {
  hashExport,
  hashFile,
  listSnapshotNames,
  uri,
  waitForProgress,
} from '../../support/daemon/receive.ts';

const BAD = { offsetBytes: 2 * MIB + 4096, lengthBytes: 4096 };
const RANGE = 'bytes 2101248-2105343';

const backUp = async (flags = '') =>
  JSON.parse(await ok(`backup data bk --json ${flags}`.trim())) as BackupReport;
const replicate = async (args: string) =>
  JSON.parse(await ok(`replicate ${uri('data')} ${args} --json`)) as ReplicationReport;

/** Changes the block on both legs behind the daemon's back, so that no change is tracked. */
function setBlock(text: string): void {
  for (const leg of ['a.img', 'b.img']) overwrite(leg, BAD.offsetBytes, text);
}
const repair = (): void => setBlock('\x02');

async function writeAndCorrupt(): Promise<void> {
  await write(2, 2, 1);
  await restart();
  setBlock('x');
}

beforeEach(async () => {
  await startMirror('--snapshot-space', '8M', '--checksums', 'on');
  await write(1, 0, 4);
});

describe('a backup', () => {
  it('fails, and names the range and the remedy', async () => {
    await writeAndCorrupt();
    await expectRefused(1, new RegExp(`${RANGE}.*re-add.*--accept-data-loss`), 'backup data bk');
    expect(listImages(path('bk'))).toEqual([]);
  });

  it('is recorded as incomplete with --accept-data-loss', async () => {
    await writeAndCorrupt();
    expect(await ok('backup data bk --accept-data-loss')).toContain(RANGE);
    const [image = ''] = listImages(path('bk'));
    expect(await ok('backup --list bk')).toContain(' incomplete ');
    expect((await status()).transfers).toMatchObject([
      { dataTimeMs: null, error: expect.stringContaining(RANGE) as string },
    ]);
    const mirror = 'new --mirror c.img d.img';
    await expectRefused(
      13,
      new RegExp(`incomplete.*${RANGE}.*--accept-data-loss`),
      `restore ${image} ${mirror}`,
    );
    await expectRefused(13, 'incomplete', 'restore', image, 'data', '--force');
    for (const line of [
      `verify ${image}`,
      'verify bk',
      `restore ${image} ${mirror} --accept-data-loss`,
    ]) {
      const { code, stdout } = await dmio(line);
      expect([code, stdout]).toEqual([13, expect.stringContaining(RANGE)]);
    }
    await expectIo('new', 'read -P 2 2M 4k', 'read -P 0 2052k 4k', 'read -P 2 2056k 1016k');
  });

  it('keeps the last complete image, and reads the skipped range again', async () => {
    const complete = await backUp();
    await writeAndCorrupt();
    await backUp('--accept-data-loss --keep 1');
    const { image, unreadable } = await backUp('--accept-data-loss --keep 1');
    expect(unreadable).toEqual({ ranges: [BAD], totalBytes: 4096 });
    expect(listImages(path('bk'))).toEqual([complete.image, image]);
    await expectRefused(1, RANGE, 'backup data bk');
    repair();
    const next = await backUp('--keep 1');
    expect(next).toMatchObject({ incremental: true, readBytes: 4096 });
    expect(hashFile(next.image)).toBe(await hashExport('data'));
    expect(listImages(path('bk'))).toEqual([next.image]);
    // Without reflinks, this image is made from an incomplete one that has expired.
    expect(hashFile((await backUp()).image)).toBe(await hashExport('data'));
  });
});

describe('a replication', () => {
  it('fails unless the loss is accepted, keeps the complete snapshot, and reads the range again', async () => {
    await ok('snapshot create data@mon');
    await replicate('copy --mirror c.img d.img');
    await writeAndCorrupt();
    await ok('snapshot create data@tue');
    await expectRefused(
      1,
      new RegExp(`${RANGE}.*--accept-data-loss`),
      'replicate --force',
      uri('data'),
      'copy',
    );
    expect((await replicate('copy --accept-data-loss --keep 1')).unreadable.ranges).toEqual([BAD]);
    expect(await listSnapshotNames('copy')).toEqual(['mon', 'tue.incomplete']);
    await expectIo('copy', 'read -P 2 2M 4k', 'read -P 1 2052k 4k', 'read -P 2 2056k 1016k');
    expect((await status('copy')).transfers[0]?.error).toContain(RANGE);
    repair();
    expect(await replicate('copy')).toMatchObject({ incremental: true, writtenBytes: 4096 });
    expect(await hashExport('copy@tue')).toBe(await hashExport('data@tue'));
  });

  it('does not take a target whose only data is unreadable for an empty one', async () => {
    await ok('snapshot create data@mon');
    await ok('create copy --mirror c.img d.img --size 16M --verify-reads');
    await expectIo('copy', 'write -P 7 0 64k');
    await restart();
    for (const leg of ['c.img', 'd.img']) overwrite(leg, 0, 'x');
    await expectRefused(
      5,
      /not empty.*--force/,
      'replicate --accept-data-loss',
      uri('data'),
      'copy',
    );
  });

  it.each(['first', 'later'])(
    'leaves the replica usable if it fails after a %s run has skipped a range',
    async (run) => {
      const args = 'copy --mirror c.img d.img';
      await ok('snapshot create data@mon');
      if (run === 'later') await replicate(args);
      await write(3, 0, 1);
      await writeAndCorrupt();
      await ok('snapshot create data@tue');
      await replicate(`${args} --accept-data-loss`);
      const salvaged = await hashExport('copy');
      await write(4, 0, 1);
      await ok('snapshot create data@wed');
      await expectRefused(1, /use --accept-data-loss$/m, 'replicate', uri('data'), 'copy');
      expect(await hashExport('copy')).toBe(salvaged);
      await replicate('copy --accept-data-loss');
      await expectIo('copy', 'read -P 4 0 1M');
    },
  );

  it('completes a first run that has skipped a range', async () => {
    await writeAndCorrupt();
    await ok('snapshot create data@mon');
    expect(await ok(`replicate ${uri('data')} copy --mirror c.img --accept-data-loss`)).toContain(
      RANGE,
    );
    repair();
    await replicate('copy');
    expect(await hashExport('copy@mon')).toBe(await hashExport('data@mon'));
  });

  it('does not take a removed snapshot for corruption, even with --accept-data-loss', async () => {
    await ok('snapshot create data@mon');
    await ok('create copy --mirror c.img d.img --size 16M --snapshot-space 4M');
    const running = dmio(`replicate ${uri('data')} copy --accept-data-loss --bandwidth-limit 256K`);
    await waitForProgress('copy', 1);
    await ok('snapshot remove --force data@mon');
    expect((await running).code).toBe(1);
    expect(await listSnapshotNames('copy')).toEqual([]);
  });
});
