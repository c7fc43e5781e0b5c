// Another file or disk under the name of a leg: for an operator to take, never for the daemon by itself.
import { renameSync, truncateSync, writeFileSync } from 'node:fs';
import { COMMAND } from '../../core/nbd/proto.ts';
import { request } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { run } from '../support/process/run.ts';
import {
  MIB,
  path,
  start,
  stop,
  ok,
  refused,
  inSync,
  status,
  until,
  dataOf,
} from '../support/daemon/in-process.ts';

it.each(['core', 'native'])(
  'what appears in the place of a missing leg is not overwritten (log %s)',
  async (kind) => {
    await start('re-add-delay = 0.1\n');
    await ok('create data --size 8M --log', kind, '--mirror', 'a.img', 'b.img');
    await stop();
    renameSync('b.img', 'away.img');

    await start();
    // Somebody's, with nothing in it that anybody knows.
    const theirs = Buffer.alloc(16 * MIB, 'theirs');
    writeFileSync('new.img', theirs);
    renameSync('new.img', 'b.img');
    const note = async (): Promise<string> => (await status('data')).legs[1]?.note ?? '';
    await until(async () => (await note()).includes('failed: '));
    expect(await note()).toContain(
      `leg ${path('b.img')} is not the file or disk that was previously at this path`,
    );
    expect(dataOf('b.img', 16 * MIB).equals(theirs)).toBe(true);

    // Nor does the refusal make it the leg: the one that was there is still known.
    renameSync('b.img', 'theirs.img');
    renameSync('away.img', 'b.img');
    await inSync();

    await ok('leg fail data b.img');
    renameSync('theirs.img', 'b.img');
    truncateSync('b.img', 16 * MIB);
    await ok('leg re-add data b.img');
    await inSync();
  },
);

describe('a leg with a file system that has no identity, which has changed since', () => {
  const SUPERBLOCK = 1024;

  /** Returns the superblock of a real minix filesystem, with an unused byte that stands for what changes in use. */
  function makeSuperblock(mounts: number): Buffer {
    writeFileSync('minix.img', Buffer.alloc(MIB));
    expect(run(path('.'), 'mkfs.minix', '-3', 'minix.img')).toMatchObject({ code: 0 });
    const sector = dataOf('minix.img', SUPERBLOCK + 512).subarray(SUPERBLOCK);
    sector[100] = mounts;
    return sector;
  }

  function mount(file: string, mounts: number): void {
    const head = Buffer.concat([dataOf(file, SUPERBLOCK), makeSuperblock(mounts)]);
    writeFileSync(file, head, { flag: 'r+' });
  }

  async function mountDevice(mounts: number): Promise<void> {
    const sector = makeSuperblock(mounts);
    const client = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'data');
    client.send(request({ type: COMMAND.WRITE, offset: SUPERBLOCK }, sector));
    expect((await client.readReply()).error).toBe(0);
    client.send(request({ type: COMMAND.DISC }));
    await client.closed;
  }

  it.each(['core', 'native'])(
    'comes back; another file of that kind is refused (log %s)',
    async (kind) => {
      await start('re-add-delay = 0.1\n');
      await ok('create data --size 8M --log', kind, '--mirror', 'a.img', 'b.img');
      await mountDevice(1);
      await stop();
      renameSync('b.img', 'away.img');
      await start();
      await mountDevice(2);
      renameSync('away.img', 'b.img');
      await inSync();

      await ok('leg fail data b.img');
      mount('b.img', 3);
      await ok('leg re-add data b.img');
      await inSync();

      await ok('leg fail data b.img');
      writeFileSync('new.img', Buffer.alloc(16 * MIB));
      mount('new.img', 4);
      renameSync('new.img', 'b.img');
      // Nor does the first refusal make it the leg.
      for (let i = 0; i < 2; i += 1) {
        await refused(5, 'contains a filesystem (minix) of its own', 'leg re-add data b.img');
      }
      await stop();
    },
  );
});
