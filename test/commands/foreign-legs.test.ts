// Tests a foreign file that appears at the path of a mirror's leg (one copy of its data). The
// automatic re-add must never overwrite such a file. Only an operator's command may do so.
//
// A foreign file is any file other than the one that the mirror last used at that path. The daemon
// attempts re-adds by itself, and `re-add-delay = 0.1` makes it do so quickly.
import { renameSync, truncateSync, writeFileSync } from 'node:fs';
import { COMMAND } from '../../core/nbd/proto.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { runSync } from '../support/process/run.ts';
import {
  MIB,
  path,
  start,
  stop,
  ok,
  expectRefused,
  waitForSync,
  status,
  waitUntil,
  readLegData,
} from '../support/daemon/in-process.ts';

it('overwrites a file that appears at the path of a missing leg only on a forced re-add', async () => {
  await start('re-add-delay = 0.1\n');
  await ok('create data --size 8M', '--mirror', 'a.img', 'b.img');
  await stop();
  renameSync('b.img', 'away.img');

  await start();
  // The foreign file contains no filesystem or other signature that blkid could recognize.
  const foreignBytes = Buffer.alloc(16 * MIB, 'theirs');
  writeFileSync('new.img', foreignBytes);
  renameSync('new.img', 'b.img');
  const getNote = async (): Promise<string> => (await status('data')).legs[1]?.note ?? '';
  await waitUntil(async () => (await getNote()).includes('failed: '));
  expect(await getNote()).toContain(
    `leg ${path('b.img')} holds unidentified data, but not the superblock of the leg`,
  );
  expect(readLegData('b.img', 16 * MIB).equals(foreignBytes)).toBe(true);

  // The refused attempt must not change which file the daemon remembers as the leg, so the
  // original file is still re-added automatically.
  renameSync('b.img', 'theirs.img');
  renameSync('away.img', 'b.img');
  await waitForSync();

  await ok('leg fail data b.img');
  renameSync('theirs.img', 'b.img');
  truncateSync('b.img', 16 * MIB);
  await ok('leg re-add data b.img --force');
  await waitForSync();
});

describe('a leg whose filesystem has no UUID and has changed since the leg left the mirror', () => {
  const SUPERBLOCK_OFFSET = 1024;

  /**
   * Creates a minix filesystem in minix.img, and returns the sector with its superblock.
   * `mountCount` is stored in an unused byte, to simulate the fields that change when a filesystem
   * is mounted.
   */
  function makeSuperblock(mountCount: number): Buffer {
    writeFileSync('minix.img', Buffer.alloc(MIB));
    expect(runSync(path('.'), 'mkfs.minix', '-3', 'minix.img')).toMatchObject({ code: 0 });
    const sector = readLegData('minix.img', SUPERBLOCK_OFFSET + 512).subarray(SUPERBLOCK_OFFSET);
    sector[100] = mountCount;
    return sector;
  }

  /** Writes a minix superblock directly to a file, as mounting the file would. */
  function simulateFileMount(file: string, mountCount: number): void {
    const head = Buffer.concat([readLegData(file, SUPERBLOCK_OFFSET), makeSuperblock(mountCount)]);
    writeFileSync(file, head, { flag: 'r+' });
  }

  /** Writes a minix superblock through the NBD export, as mounting the mirror would. */
  async function simulateDeviceMount(mountCount: number): Promise<void> {
    const sector = makeSuperblock(mountCount);
    const client = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'data');
    client.send(encodeRequest({ type: COMMAND.WRITE, offset: SUPERBLOCK_OFFSET }, sector));
    expect((await client.readReply()).error).toBe(0);
    client.send(encodeRequest({ type: COMMAND.DISC }));
    await client.closed;
  }

  it('is re-added, while another file with the same filesystem type is refused', async () => {
    await start('re-add-delay = 0.1\n');
    await ok('create data --size 8M', '--mirror', 'a.img', 'b.img');
    await simulateDeviceMount(1);
    await stop();
    renameSync('b.img', 'away.img');
    await start();
    await simulateDeviceMount(2);
    renameSync('away.img', 'b.img');
    await waitForSync();

    await ok('leg fail data b.img');
    simulateFileMount('b.img', 3);
    await ok('leg re-add data b.img');
    await waitForSync();

    await ok('leg fail data b.img');
    writeFileSync('new.img', Buffer.alloc(16 * MIB));
    simulateFileMount('new.img', 4);
    renameSync('new.img', 'b.img');
    // Try twice, because the first refusal must not record the file as the leg.
    for (let i = 0; i < 2; i += 1) {
      await expectRefused(
        5,
        "contains a filesystem (minix), but not the leg's superblock",
        'leg re-add data b.img',
      );
    }
    await stop();
  });
});
