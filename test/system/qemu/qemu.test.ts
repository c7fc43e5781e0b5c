// Runs guests with the QEMU options of docs/tasks/virtual-machines.md against a real daemon.
import { spawn } from 'node:child_process';
import { existsSync } from 'node:fs';
import { join } from 'node:path';

import { dmio, startDaemon } from '../../support/process/programs.ts';
import { runOrThrow } from '../../support/process/run.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { findDocumented } from './documented.ts';
import { QemuGuest } from './guest.ts';
import { buildImage, installGuest } from './image.ts';

const RESTARTS = 20;
const READ_ONLY = /read-only|Permission denied/;
const dir = createTempDir();
const uri = `nbd+unix:///vm1?socket=${dir}/nbd.sock`;
const findArgs = (pattern: RegExp): string[] =>
  findDocumented(pattern).replaceAll('/run/dmiod', dir).split(' ');
const DRIVE = findArgs(/-drive \S+/);
let guest: QemuGuest | undefined;

afterEach(() => guest?.kill());

function ok(line: string): void {
  expect(dmio(dir, ...line.split(' '))).toMatchObject({ code: 0 });
}

it('a guest survives restarts on both engines, migrations and growth, and excludes a second guest', async () => {
  let daemon = await startDaemon(dir);
  ok('create vm1 --mirror a.img b.img --size 32M --snapshot-space 16M --exclusive');
  await installGuest(uri);
  guest = await QemuGuest.start(dir, DRIVE);
  await guest.console.waitForWrites(20);

  for (let restart = 0; restart < RESTARTS; restart += 1) {
    await daemon.stop(restart % 5 === 4 ? 'SIGKILL' : 'SIGTERM');
    daemon = await startDaemon(dir, ...(restart % 2 === 0 ? ['--engine', 'node'] : []));
    await guest.console.waitForWrites(5);
  }

  // A paused guest stands in for an idle one.
  await guest.execute('stop');
  await daemon.stop();
  await startDaemon(dir);
  expect(dmio(dir, 'clients', 'vm1').stdout).toMatch(/qemu-system-x86 .* expected/);
  await expect(QemuGuest.start(dir, DRIVE)).rejects.toThrow(READ_ONLY);
  await guest.execute('cont');

  await expect(guest.migrate(DRIVE)).rejects.toThrow(READ_ONLY);
  await guest.console.waitForWrites(5);
  ok('clients vm1 --admit-one');
  await guest.migrateAndCancel(DRIVE);
  await expect(QemuGuest.start(dir, DRIVE)).rejects.toThrow(READ_ONLY);
  ok('clients vm1 --admit-one');
  guest = await guest.migrate(DRIVE);
  await guest.console.waitForWrites(20);

  ok('wait vm1 --in-sync');
  ok('resize vm1 64M --reconnect');
  await guest.console.waitForWrites(5);
  await guest.execute('block_resize', { device: 'virtio0', size: 64 * 2 ** 20 });
  await guest.console.waitForSize(64 * 2 ** 20);
  await guest.console.waitForWrites(50);

  await guest.kill();
  guest = await QemuGuest.start(dir, [...DRIVE, '-S']);
  await runOrThrow('qemu-img', ['convert', '-O', 'raw', uri, join(dir, 'copy.img')]);
  await runOrThrow('e2fsck', ['-p', '-E', 'journal_only', join(dir, 'copy.img')]);
  await runOrThrow('e2fsck', ['-fn', join(dir, 'copy.img')]);
});

it('a guest on the documented vhost-user bridge survives a restart', async () => {
  const daemon = await startDaemon(dir);
  dmio(dir, 'remove', 'vm1');
  ok('create vm1 --mirror c.img d.img --size 32M --exclusive');
  await installGuest(uri);
  const [command = '', ...args] = findArgs(/^qemu-storage-daemon .*/m);
  const bridge = spawn(command, args, { stdio: 'inherit' });
  try {
    await pollUntil(() => existsSync(join(dir, 'vm1.vhost')));
    guest = await QemuGuest.start(dir, [
      // Under emulation, SYSLINUX fails to load from the bridge, even if the bridge serves a plain file.
      ...['-drive', `file=${await buildImage()},format=raw,if=none,id=boot,snapshot=on`],
      ...['-device', 'ide-hd,drive=boot,bootindex=0'],
      ...[
        '-object',
        'memory-backend-memfd,id=ram,size=128M,share=on',
        '-machine',
        'memory-backend=ram',
      ],
      ...[
        '-chardev',
        `socket,id=disk,path=${dir}/vm1.vhost`,
        '-device',
        'vhost-user-blk-pci,chardev=disk',
      ],
    ]);
    await guest.console.waitForWrites(20);
    await daemon.stop();
    await startDaemon(dir);
    await guest.console.waitForWrites(20);
    expect(bridge.exitCode).toBeNull();
  } finally {
    bridge.kill('SIGKILL');
  }
});
