// Another file or disk under the name of a leg: for an operator to take, never for the daemon by itself.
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

it.each(['core', 'native'])(
  'what appears in the place of a missing leg is not overwritten (log %s)',
  async (logType) => {
    await start('re-add-delay = 0.1\n');
    await ok('create data --size 8M --log', logType, '--mirror', 'a.img', 'b.img');
    await stop();
    renameSync('b.img', 'away.img');

    await start();
    // Somebody's, with nothing in it that anybody knows.
    const foreignBytes = Buffer.alloc(16 * MIB, 'theirs');
    writeFileSync('new.img', foreignBytes);
    renameSync('new.img', 'b.img');
    const getNote = async (): Promise<string> => (await status('data')).legs[1]?.note ?? '';
    await waitUntil(async () => (await getNote()).includes('failed: '));
    expect(await getNote()).toContain(
      `leg ${path('b.img')} is not the file or disk that was previously at this path`,
    );
    expect(readLegData('b.img', 16 * MIB).equals(foreignBytes)).toBe(true);

    // Nor does the refusal make it the leg: the one that was there is still known.
    renameSync('b.img', 'theirs.img');
    renameSync('away.img', 'b.img');
    await waitForSync();

    await ok('leg fail data b.img');
    renameSync('theirs.img', 'b.img');
    truncateSync('b.img', 16 * MIB);
    await ok('leg re-add data b.img');
    await waitForSync();
  },
);

describe('a leg with a file system that has no identity, which has changed since', () => {
  const SUPERBLOCK_OFFSET = 1024;

  /** Returns the superblock of a real minix filesystem, with an unused byte that stands for what changes in use. */
  function makeSuperblock(mountCount: number): Buffer {
    writeFileSync('minix.img', Buffer.alloc(MIB));
    expect(runSync(path('.'), 'mkfs.minix', '-3', 'minix.img')).toMatchObject({ code: 0 });
    const sector = readLegData('minix.img', SUPERBLOCK_OFFSET + 512).subarray(SUPERBLOCK_OFFSET);
    sector[100] = mountCount;
    return sector;
  }

  function simulateFileMount(file: string, mountCount: number): void {
    const head = Buffer.concat([readLegData(file, SUPERBLOCK_OFFSET), makeSuperblock(mountCount)]);
    writeFileSync(file, head, { flag: 'r+' });
  }

  async function simulateDeviceMount(mountCount: number): Promise<void> {
    const sector = makeSuperblock(mountCount);
    const client = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'data');
    client.send(encodeRequest({ type: COMMAND.WRITE, offset: SUPERBLOCK_OFFSET }, sector));
    expect((await client.readReply()).error).toBe(0);
    client.send(encodeRequest({ type: COMMAND.DISC }));
    await client.closed;
  }

  it.each(['core', 'native'])(
    'comes back; another file of that kind is refused (log %s)',
    async (logType) => {
      await start('re-add-delay = 0.1\n');
      await ok('create data --size 8M --log', logType, '--mirror', 'a.img', 'b.img');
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
      // Nor does the first refusal make it the leg.
      for (let i = 0; i < 2; i += 1) {
        await expectRefused(5, 'contains a filesystem (minix) of its own', 'leg re-add data b.img');
      }
      await stop();
    },
  );
});
