// Tests ext4 and XFS on a mirror without a virtual machine or the nbd kernel driver. nbdfuse
// presents the export as a file, and the host kernel mounts that file through a loop device.
//
// A mirror is a RAID 1 device, and its legs are the files that hold the copies.
import { closeSync, constants, mkdirSync, openSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { spawn } from 'node:child_process';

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

afterEach(() => {
  for (const step of cleanups.splice(0).reverse()) step();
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
async function mountWithNbdfuse(daemon: TestProcess, name: string): Promise<string> {
  const dir = sandbox.path(`${name}-fuse`);
  mkdirSync(dir);
  const fuse = spawn('nbdfuse', [join(dir, 'nbd'), sandbox.exportUri(name)], { stdio: 'ignore' });
  cleanups.push(() => {
    runSync(sandbox.dir, 'umount', '-l', dir);
    fuse.kill();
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
      const file = await mountWithNbdfuse(daemon, 'data');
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
      expectSuccess(['umount', sandbox.path('data-fuse')]);

      expect(await daemon.stop()).toBe(0);
      expectSuccess(['cmp', '-n', String(400 * 2 ** 20), 'a.img', 'b.img']);
      expectSuccess([check[0] ?? '', ...check.slice(1), 'b.img']);
    },
  );

  it('receives no backup of the mirror, not even through an overlay or another mirror', async () => {
    const daemon = await startDaemon(sandbox.dir);
    const create = (name: string, size: string, ...legs: string[]) =>
      expect(dmio(sandbox.dir, 'create', name, '--mirror', ...legs, '--size', size).code).toBe(0);
    const mountExt4 = async (name: string): Promise<string> => {
      const file = await mountWithNbdfuse(daemon, name);
      expectSuccess(['mkfs.ext4', '-q', file]);
      const dir = sandbox.path(`${name}-mount`);
      expectSuccess(['mount', '--mkdir', '-o', 'loop', file, dir], ['umount', '-l', dir]);
      return dir;
    };
    const backUp = (dir: string) =>
      dmio(sandbox.dir, 'backup', 'create', 'data', join(dir, 'backup'), '--dry-run');
    const refusal = { code: 2, stderr: expect.stringContaining('is on data itself') as string };

    create('data', '64M', 'a.img', 'b.img');
    const data = await mountExt4('data');
    expectSuccess(['mkdir', 'lower', 'merged', `${data}/up per`, `${data}/work`]);
    const layers = `lowerdir=lower,upperdir=${data}/up per,workdir=${data}/work`;
    expectSuccess(
      ['mount', '-t', 'overlay', '-o', layers, 'overlay', 'merged'],
      ['umount', '-l', 'merged'],
    );
    expect(backUp('merged')).toMatchObject(refusal);

    create('stacked', '8M', `${data}/a.img`, `${data}/b.img`);
    expect(backUp(await mountExt4('stacked'))).toMatchObject(refusal);

    create('half', '8M', `${data}/c.img`, 'd.img');
    expect(backUp(await mountExt4('half'))).toMatchObject({ code: 0 });
  });
});
