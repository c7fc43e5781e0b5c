// Tests ext4 and XFS on a mirror without a virtual machine or the nbd kernel driver. nbdfuse
// presents the export as a file, and the host kernel mounts that file through a loop device.
//
// A mirror is a RAID 1 device, and its legs are the files that hold the copies.
import { closeSync, constants, mkdirSync, openSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';

import { needs } from '../support/capabilities.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { runProgram, runSync } from '../support/process/run.ts';
import type { TestProcess } from '../support/process/test-process.ts';
import { pollUntil } from '../support/util/poll.ts';

const sandbox = new Sandbox();

const FILE_SYSTEMS = [
  { name: 'ext4', make: ['mkfs.ext4', '-q'], check: ['e2fsck', '-fn'] },
  { name: 'xfs', make: ['mkfs.xfs', '-q'], check: ['xfs_repair', '-n'] },
];

/** The fio workload: random writes of mixed sizes to a 24 MiB file. */
const FIO = ['--name=x', '--size=24M', '--bsrange=512-128k', '--rw=randwrite', '--ioengine=psync'];
const VERIFY = ['--direct=1', '--end_fsync=1', '--verify=crc32c', '--verify_fatal=1'];

/** Cleanup steps, which run in reverse order after each test, even a failed one. */
const cleanups: (() => void)[] = [];
let fuse: ChildProcess | undefined;

afterEach(() => {
  for (const step of cleanups.splice(0).reverse()) step();
  fuse = undefined;
});

/**
 * Runs `command`, checks that it succeeds, and returns its trimmed stdout. If `undoCommand` is
 * given, registers it as a cleanup step. A failure of that step is ignored, because the test may
 * have undone the command already.
 */
function expectSuccess(
  command: readonly [string, ...string[]],
  undoCommand?: readonly [string, ...string[]],
): string {
  const [program, ...args] = command;
  const result = runSync(sandbox.dir, program, ...args);
  // The command and its stderr are included so that a failure shows them.
  const context = { command: command.join(' '), stderr: result.stderr };
  expect({ ...context, code: result.code }).toEqual({ ...context, code: 0 });
  if (undoCommand !== undefined) {
    const [undoProgram, ...undoArgs] = undoCommand;
    cleanups.push(() => void runSync(sandbox.dir, undoProgram, ...undoArgs));
  }
  return result.stdout.trim();
}

/**
 * Mounts the export with nbdfuse, which opens several connections. Waits for the mount, registers a
 * cleanup step that unmounts it, and returns the path of the file that represents the export.
 */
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

/** Returns true if the block device has an exclusive user, such as a mounted filesystem. */
function isClaimed(device: string): boolean {
  try {
    closeSync(openSync(device, constants.O_RDONLY | constants.O_EXCL));
    return false;
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === 'EBUSY') return true;
    throw error;
  }
}

describe('a filesystem mounted on a mirror', () => {
  needs('mounts', 'loop devices', 'FUSE');

  it.each(FILE_SYSTEMS)(
    '$name passes fio verification and fsck, and leaves identical legs',
    async ({ make, check }) => {
      const daemon = await startDaemon(sandbox.dir);
      sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '400M');
      const file = await mountWithNbdfuse(daemon, sandbox.exportUri('data'));
      const loop = runProgram('losetup', '-f', '--show', '--direct-io=on', file);
      // Detach the loop device only once, because another test may reuse it immediately afterwards.
      let isAttached = true;
      cleanups.push(() => {
        if (isAttached) runSync(sandbox.dir, 'losetup', '-d', loop);
      });
      const mount = sandbox.path('mnt');
      mkdirSync(mount);

      expectSuccess([make[0] ?? '', ...make.slice(1), loop]);
      expectSuccess(['mount', loop, mount], ['umount', '-l', mount]);
      const backup = dmio(sandbox.dir, 'backup', 'create', 'data', join(mount, 'backup'));
      expect(backup.stderr).toContain('is on data itself');
      expectSuccess(['fio', ...FIO, ...VERIFY, `--directory=${mount}`]);
      expectSuccess(['cp', '-r', sandbox.path('state'), join(mount, 'tree')]);
      expectSuccess(['umount', mount]);
      expectSuccess(['mount', loop, mount]);
      const record = 'devices/data.json';
      expect(readFileSync(join(mount, 'tree', record))).toEqual(
        readFileSync(sandbox.path(`state/${record}`)),
      );
      expectSuccess(['umount', mount]);
      // A mount namespace that another test has created meanwhile keeps the filesystem mounted.
      await pollUntil(() => !isClaimed(loop), { timeoutMs: 200_000, intervalMs: 100 });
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
