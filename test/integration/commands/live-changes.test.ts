// Tests every command that changes a running device, on both I/O engines. On io_uring the device
// runs in a worker thread, so a bug could make the main thread report success for a command that
// never reached the device. Each scenario therefore checks an effect that clients or the leg files
// show, and ignores the command's reply.
//
// The engines are "uring" (io_uring) and "node" (the I/O functions of Node.js). `runIo` takes
// commands in the syntax of qemu-io and returns those that failed, each followed by its NBD error
// (5 is EIO) or by "other bytes" for wrong data.
import { truncateSync } from 'node:fs';

import type { CommandName } from '../../../core/control/commands.ts';
import {
  createSparseFile,
  create,
  readLegData,
  dmio,
  expectPattern,
  expectEqualData,
  waitForSync,
  expectIo,
  runIo,
  MIB,
  ok,
  overwrite,
  path,
  start,
  status,
  stop,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';
import { describeOnEachEngine } from '../../support/process/programs.ts';
import { createNbdkit } from '../../support/process/nbd-servers.ts';

/** Returns the first byte of a leg file, read directly and not through the daemon. */
const readFirstByte = (file: string): number | undefined => readLegData(file, 1)[0];

/**
 * Starts a write of the byte 7, and waits until the client is connected and the device is
 * suspended. Checks that the write is not acknowledged yet. Then calls `release`, and checks that
 * the write completes and reaches a.img.
 */
async function expectWriteBlockedUntil(release: () => Promise<unknown>): Promise<void> {
  let isAcknowledged = false;
  const written = write(7, 0, 1).then(() => (isAcknowledged = true));
  await waitUntil(async () => (await status()).connections > 0);
  await waitUntil(async () => (await status()).state === 'suspended');
  expect(isAcknowledged).toBe(false);
  await release();
  await written;
  expect(readFirstByte('a.img')).toBe(7);
}

/** Maps the title of each test to its body, which runs with a daemon that has no devices yet. */
type Scenarios = Readonly<Record<string, () => Promise<void>>>;

/**
 * The scenarios for each command of the daemon's control protocol, or the reason why the command
 * has none. The type makes a new command a compile error until it is classified here.
 */
const COMMANDS: Record<
  CommandName,
  | Scenarios
  | 'changes no running device'
  | 'see test/system/vm'
  | 'see snapshots.test.ts'
  | 'see replicate.test.ts'
  | 'see restore.test.ts'
  | 'see bad-blocks.test.ts'
  | 'see test/integration/move.test.ts'
  | 'see test/integration/failover.test.ts'
> = {
  move: 'see test/integration/move.test.ts',
  failover: 'see test/integration/failover.test.ts',
  // options.test.ts checks the effect of every option.
  set: {
    'checksums on stores checksums for old and new data': async () => {
      await create('--checksums', 'off');
      await write(7, 0, 1);
      await ok('set data --checksums on');
      await ok('scrub data --dry-run');
      await write(8, 1, 1);
      await stop();
      expect(await ok('verify a.img')).toContain('2 MiB of 16 MiB');
    },
    'checksums off stops verifying reads': async () => {
      await create('--verify-reads');
      await write(7, 0, 1);
      await stop();
      await start();
      for (const leg of ['a.img', 'b.img']) overwrite(leg, 4096, 'corrupt');
      const read = 'read -P 7 4096 4096';
      expect(await runIo('data', read)).toEqual([`${read}: 5`]);
      await ok('set data --checksums off');
      // The first block is listed as bad by now, and stays unreadable.
      for (const leg of ['a.img', 'b.img']) overwrite(leg, 8192, 'corrupt');
      const next = 'read -P 7 8192 4096';
      expect(await runIo('data', next)).toEqual([`${next}: other bytes`]);
    },
  },
  'snapshot-create': {
    'preserves the content that clients then overwrite': async () => {
      await create();
      await write(7, 0, 1);
      await ok('snapshot create data@mon');
      await write(8, 0, 1);
      await expectIo('data@mon', 'read -P 7 0 1048576');
      expect(readFirstByte('a.img')).toBe(8);
    },
  },
  'snapshot-remove': {
    'frees the space of the snapshot': async () => {
      await create('--snapshot-space', '4M');
      await write(7, 0, 1);
      await ok('snapshot create data@mon');
      await write(8, 0, 1);
      expect((await status()).snapshots).toMatchObject({ count: 1, usedBytes: MIB });
      await ok('snapshot remove data@mon');
      expect((await status()).snapshots).toMatchObject({ count: 0, bookmarks: 1, usedBytes: 0 });
    },
  },
  'snapshot-rollback': {
    'restores the old content on the legs': async () => {
      await create('--snapshot-space', '4M');
      await write(7, 0, 1);
      await ok('snapshot create data@mon');
      await write(8, 0, 1);
      await ok('snapshot rollback data@mon');
      expect(['a.img', 'b.img'].map(readFirstByte)).toEqual([7, 7]);
    },
  },
  'snapshot-create-group': {
    'preserves the content of each device': async () => {
      await create();
      await ok('create log --mirror c.img d.img --size 4M --assume-clean');
      await write(7, 0, 1);
      await ok('snapshot create data@mon log@mon');
      await write(8, 0, 1);
      await expectIo('log', 'write -P 8 0 4096');
      await expectIo('data@mon', 'read -P 7 0 1048576');
      await expectIo('log@mon', 'read -P 0 0 4096');
    },
  },
  'snapshot-hold': {
    'keeps the snapshot readable although retention would remove it': async () => {
      await create('--snapshot-space', '4M');
      await ok('snapshot create data@mon --label daily');
      await ok('snapshot hold data@mon');
      await ok('snapshot create data@tue --label daily --keep 1');
      await expectIo('data@mon', 'read -P 0 0 4096');
    },
  },
  acknowledge: 'see snapshots.test.ts',
  'snapshot-abandon': 'see snapshots.test.ts',
  'snapshot-failed': 'changes no running device',
  'transfer-report': 'changes no running device',
  'incoming-open': 'see replicate.test.ts',
  'incoming-begin': 'see replicate.test.ts',
  'incoming-progress': 'see replicate.test.ts',
  'incoming-commit': 'see replicate.test.ts',
  'incoming-close': 'see replicate.test.ts',
  'incoming-grow-store': 'see restore.test.ts',
  'incoming-drop-snapshots': 'see restore.test.ts',
  'incoming-preview': 'changes no running device',
  'snapshot-preview': 'changes no running device',
  'snapshot-ls': 'changes no running device',
  'snapshot-diff': 'changes no running device',
  suspend: {
    'blocks writes': async () => {
      await create();
      await ok('suspend data');
      await expectWriteBlockedUntil(async () => {
        expect(readFirstByte('a.img')).toBe(0);
        await ok('resume data');
      });
    },
  },
  resume: {
    'releases the writes of a suspended linear device': async () => {
      await ok('create data --linear a.img --size 1M');
      await ok('suspend data');
      await expectWriteBlockedUntil(() => ok('resume data'));
    },
  },
  resize: {
    'makes the new space of a linear device writable': async () => {
      await ok('create data --linear a.img --size 1M');
      truncateSync('a.img', 2 * MIB);
      await ok('resize data');
      await write(7, 1, 1);
      expect(readLegData('a.img', 2 * MIB).at(-1)).toBe(7);
    },
    'makes the new space writable on all legs': async () => {
      await create();
      for (const leg of ['a.img', 'b.img']) truncateSync(leg, 24 * MIB);
      await ok('resize data 20M');
      await waitForSync();
      await write(7, 19, 1);
      for (const leg of ['a.img', 'b.img']) expect(readLegData(leg, 20 * MIB).at(-1)).toBe(7);
    },
    'keeps an earlier change of the checksum setting': async () => {
      await create('--checksums', 'off');
      await ok('set data --checksums on');
      for (const leg of ['a.img', 'b.img']) truncateSync(leg, 24 * MIB);
      await ok('resize data 20M');
      await waitForSync();
      await write(7, 0, 1);
      await stop();
      expect((await dmio('verify a.img')).code).toBe(0);
    },
  },
  'confirm-fenced': {
    'releases writes that wait for a lost peer': async () => {
      createSparseFile('peer.img', 9 * MIB);
      const peer = await createNbdkit(path('.'), 'peer', 'file', path('peer.img')).start();
      try {
        const uri = `nbd+unix:///?socket=${path('peer.sock')}&timeout=3`;
        await ok('create data --size 8M --on-peer-loss wait-for-fence --mirror a.img', uri);
        await waitForSync();
      } finally {
        await peer.kill();
      }
      await expectWriteBlockedUntil(() => ok('confirm-fenced data'));
    },
  },
  'leg-add': {
    'copies old data and mirrors new writes': async () => {
      await create();
      await write(7, 0, 1);
      await ok('leg add data c.img --create');
      await waitForSync();
      await write(8, 1, 1);
      expectEqualData('a.img', 'c.img');
    },
  },
  'leg-fail': {
    'stops writes to the leg': async () => {
      await create();
      await ok('leg fail data b.img');
      await write(7, 0, 1);
      expect(['a.img', 'b.img'].map(readFirstByte)).toEqual([7, 0]);
    },
  },
  'leg-re-add': {
    'copies the writes that the leg missed': async () => {
      await create();
      await ok('leg fail data b.img');
      await write(7, 0, 1);
      await ok('leg re-add data b.img');
      await waitForSync();
      expect(readFirstByte('b.img')).toBe(7);
    },
  },
  'leg-remove': {
    'stops writes to the leg': async () => {
      await create();
      await ok('leg remove data b.img');
      await write(7, 0, 1);
      expect(['a.img', 'b.img'].map(readFirstByte)).toEqual([7, 0]);
    },
  },
  'leg-replace': {
    'moves writes from the old leg to the new one': async () => {
      await create();
      await write(7, 0, 1);
      await ok('leg replace data b.img c.img --create');
      await waitForSync();
      await waitUntil(async () => (await status()).legs.length === 2);
      expect(readFirstByte('c.img')).toBe(7);
      await write(8, 0, 1);
      expect(['a.img', 'b.img', 'c.img'].map(readFirstByte)).toEqual([8, 7, 8]);
    },
  },
  scrub: {
    'repairs a corrupt leg': async () => {
      await create('--checksums', 'off');
      await write(7, 0, 1);
      overwrite('b.img', 0, 'corrupt');
      await ok('scrub data --repair --from a.img');
      expect(readFirstByte('b.img')).toBe(7);
    },
  },
  'zero-bad-blocks': 'see bad-blocks.test.ts',
  resync: {
    'pauses and continues the copy': async () => {
      await create();
      await write(7, 0, 1);
      await ok('resync data --pause');
      await ok('leg add data c.img --create');
      await expectIo('data', 'read -P 7 0 1M', 'flush');
      expect(readFirstByte('c.img')).toBe(0);
      await ok('resync data');
      await waitForSync();
      expect(readFirstByte('c.img')).toBe(7);
    },
    'limits the rate of the copy': async () => {
      await create();
      await write(7, 0, 2);
      await ok('resync data --min-rate 1 --max-rate 1');
      await ok('leg add data c.img --create');
      // At one byte per second, the resync pauses after its first region for longer than the test
      // may run. The resync can therefore finish only if removing the limit (--max-rate 0) ends
      // that pause.
      expect((await dmio('wait data --in-sync --timeout 0.3')).code).toBe(1);
      expect(readLegData('c.img', 2 * MIB).includes(0)).toBe(true);
      await ok('resync data --max-rate 0');
      await waitForSync();
      expectEqualData('a.img', 'c.img');
    },
  },
  remove: {
    'ends the export and releases the legs': async () => {
      await create();
      await write(7, 0, 1);
      await ok('remove data');
      await expect(expectPattern(7, 0, 1)).rejects.toThrow();
      await ok('assemble a.img b.img');
      await expectPattern(7, 0, 1);
    },
  },
  // Attaching and detaching need the kernel's nbd driver.
  attach: 'see test/system/vm',
  detach: 'see test/system/vm',
  'leave-peers': 'see test/system/vm',
  'zero-superblock': 'changes no running device',
  assemble: 'changes no running device',
  attached: 'changes no running device',
  create: 'changes no running device',
  events: 'changes no running device',
  ls: 'changes no running device',
  overview: 'changes no running device',
  owner: 'changes no running device',
  'clear-owner': 'changes no running device',
  clients: 'changes no running device',
  stats: 'changes no running device',
  status: 'changes no running device',
  'check-witness': 'changes no running device',
  version: 'changes no running device',
  wait: 'changes no running device',
};

describeOnEachEngine((engine) => {
  beforeEach(async () => {
    await start(`engine = "${engine}"\n`);
    expect(await ok('version --json')).toContain(`"engine":"${engine}"`);
  });

  for (const [command, scenarios] of Object.entries(COMMANDS)) {
    if (typeof scenarios === 'string') continue;
    it.each(Object.entries(scenarios))(`${command} %s`, (_, expectEffect) => expectEffect());
  }
});
