// The everyday run meets real file systems: ext4 and xfs of this machine's kernel, over a loop device, over nbdfuse.
import { mkdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';

import { startDaemon } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { describeAsRoot, runProgram } from '../support/process/root-only.ts';
import { runSync } from '../support/process/run.ts';
import type { TestProcess } from '../support/process/test-process.ts';

const sandbox = new Sandbox();

const FILE_SYSTEMS = [
  { name: 'ext4', make: ['mkfs.ext4', '-q'], check: ['e2fsck', '-fn'] },
  { name: 'xfs', make: ['mkfs.xfs', '-q'], check: ['xfs_repair', '-n'] },
];

const FIO = ['--name=x', '--size=24M', '--bsrange=512-128k', '--rw=randwrite', '--ioengine=psync'];
const VERIFY = ['--direct=1', '--end_fsync=1', '--verify=crc32c', '--verify_fatal=1'];

/** Undone in reverse after each test, whatever has happened. */
const cleanups: (() => void)[] = [];
let fuse: ChildProcess | undefined;

afterEach(() => {
  for (const step of cleanups.splice(0).reverse()) step();
  fuse = undefined;
});

/** Does `command`, and remembers what takes it back; a step that is not needed any more fails silently. */
function expectSuccess(
  command: readonly [string, ...string[]],
  undoCommand?: readonly [string, ...string[]],
): string {
  const [program, ...args] = command;
  const result = runSync(sandbox.dir, program, ...args);
  expect([command.join(' '), result.stderr.split('\n').at(-2) ?? '', result.code]).toEqual([
    command.join(' '),
    expect.any(String),
    0,
  ]);
  if (undoCommand !== undefined) {
    const [undoProgram, ...undoArgs] = undoCommand;
    cleanups.push(() => void runSync(sandbox.dir, undoProgram, ...undoArgs));
  }
  return result.stdout.trim();
}

/** The export as a file of this machine: nbdfuse, which opens several connections. */
async function mountWithNbdfuse(daemon: TestProcess, uri: string): Promise<string> {
  const dir = sandbox.path('fuse');
  mkdirSync(dir);
  fuse = spawn('nbdfuse', [join(dir, 'nbd'), uri], { stdio: 'ignore' });
  cleanups.push(() => {
    runSync(sandbox.dir, 'umount', '-l', dir);
    fuse?.kill();
  });
  await daemon.waitUntil(() => runSync(sandbox.dir, 'mountpoint', '-q', dir).code === 0);
  return join(dir, 'nbd');
}

describeAsRoot('a file system of the kernel, mounted', () => {
  it.each(FILE_SYSTEMS)(
    '$name: made, written and verified by fio, unmounted; fsck is clean, the legs are identical',
    async ({ make, check }) => {
      const daemon = await startDaemon(sandbox.dir);
      sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '400M');
      const file = await mountWithNbdfuse(daemon, sandbox.exportUri('data'));
      const loop = runProgram('losetup', '-f', '--show', '--direct-io=on', file);
      // Once only: a moment later the number may be another test's.
      let isAttached = true;
      cleanups.push(() => {
        if (isAttached) runSync(sandbox.dir, 'losetup', '-d', loop);
      });
      const mount = sandbox.path('mnt');
      mkdirSync(mount);

      expectSuccess([make[0] ?? '', ...make.slice(1), loop]);
      expectSuccess(['mount', loop, mount], ['umount', '-l', mount]);
      expectSuccess(['fio', ...FIO, ...VERIFY, `--directory=${mount}`]);
      expectSuccess(['cp', '-r', sandbox.path('state'), join(mount, 'tree')]);
      expectSuccess(['umount', mount]);
      expectSuccess(['mount', loop, mount]);
      const record = 'devices/data.json';
      expect(readFileSync(join(mount, 'tree', record))).toEqual(
        readFileSync(sandbox.path(`state/${record}`)),
      );
      expectSuccess(['umount', mount]);
      expectSuccess([check[0] ?? '', ...check.slice(1), loop]);
      expectSuccess(['losetup', '-d', loop]);
      isAttached = false;
      expectSuccess(['umount', sandbox.path('fuse')]);

      expect(await daemon.stop()).toBe(0);
      expectSuccess(['cmp', '-n', String(400 * 2 ** 20), 'a.img', 'b.img']);
      expectSuccess([check[0] ?? '', ...check.slice(1), 'b.img']);
    },
  );
});
