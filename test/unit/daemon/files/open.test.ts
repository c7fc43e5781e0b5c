/*
 * Tests openFileDevice on real files: which paths it refuses and how it creates leg files. Also
 * tests `abandon`, which closes a device and undoes the creation or extension of its file.
 */

import fs from 'node:fs';
import { join } from 'node:path';
import { ERRNO } from '../../../../core/base/errno.ts';
import { openFileDevice, type OpenFileOptions } from '../../../../daemon/host/files/open-file.ts';
import { deleteLegPath, openLegPath } from '../../../../daemon/host/files/leg-path.ts';
import { OpenError } from '../../../../daemon/host/files/open-error.ts';
import { resolveTrustedPath } from '../../../../daemon/host/files/trusted-path.ts';
import { createNodeLoop } from '../../../../daemon/host/os/timing.ts';
import { LOCK, systemCalls } from '../../../../daemon/host/os/syscalls.ts';
import { needs, OTHER_UID, withEnforcedFileModes } from '../../../support/capabilities.ts';
import { runProgram } from '../../../support/process/run.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';

const MIB = 1048576;
const directory = createTempDir();
const loop = createNodeLoop();
const WRITE: OpenFileOptions = { loop, readOnly: false, exclusive: true };
const CREATE: OpenFileOptions = { ...WRITE, create: { sizeBytes: MIB } };

function tempPath(name: string): string {
  return join(directory, name);
}

/** Creates a file of `bytes` bytes with the value 7 in the test directory, and returns its path. */
function makeFile(name: string, bytes = MIB): string {
  fs.writeFileSync(tempPath(name), Buffer.alloc(bytes, 7));
  return tempPath(name);
}

/** Asserts that opening `path` fails with an OpenError that has exactly this code and message. */
async function expectRefused(
  code: string,
  message: string,
  path: string,
  options = WRITE,
): Promise<void> {
  const error = await openFileDevice(path, options).then(
    () => undefined,
    (reason: unknown) => reason,
  );
  expect(error).toBeInstanceOf(OpenError);
  expect(error).toMatchObject({ code, message });
}

// test/commands/bad-input covers paths that are not files and files of the wrong size.
// test/commands/restart covers files that another process has locked.
describe('openFileDevice', () => {
  it.each([
    ['/dev', '/dev'],
    ['/dev/shm', '/dev'],
    ['/run', '/run'],
    [tempPath('lib'), '/dev'],
  ])('refuses to create a file under the memory-backed directory %s', async (parent, dir) => {
    const path = join(parent, `dmio-test-${process.pid}.img`);
    fs.symlinkSync('/dev/shm', tempPath('lib'));
    const hint = 'Check the path, or create the file yourself first';
    const message = `${path} does not exist, and dmiod does not create leg files under ${dir}. ${hint}`;
    try {
      await expectRefused('missing', message, path, CREATE);
      expect(fs.existsSync(path)).toBe(false);
    } finally {
      // A file that was wrongly created would make every later run fail.
      for (const created of [path, tempPath('lib')]) fs.rmSync(created, { force: true });
    }
  });

  it.each(['10.0.0.5:10809', 'backup:10809', '[::1]:10809', 'nbd:localhost:10809'])(
    'refuses to create a file named %s, which looks like a server address',
    async (name) => {
      const hint = 'For an NBD server, use nbd://HOST:PORT/NAME';
      const message = `${tempPath(name)} does not exist, and dmiod does not create a file whose name looks like HOST:PORT. ${hint}`;
      await expectRefused('missing', message, tempPath(name), CREATE);
      await (await openFileDevice(makeFile(name), CREATE)).close();
    },
  );

  describe('with files of other users', () => {
    needs('chown');

    it('refuses to follow a symbolic link that another user owns', async () => {
      fs.mkdirSync(tempPath('real'));
      makeFile('real/leg.img');
      fs.symlinkSync('real', tempPath('linked'));
      const path = tempPath('linked/leg.img');
      fs.lchownSync(tempPath('linked'), OTHER_UID, OTHER_UID);
      const message =
        `${path} cannot be opened safely: ${tempPath('linked')} is a symbolic link owned by ` +
        `another user (uid ${OTHER_UID}). Specify the target of the link instead`;
      await expectRefused('permission', message, path);
      expect(await resolveTrustedPath(path, OTHER_UID)).toBe(tempPath('real/leg.img'));
      await expect(deleteLegPath(path)).rejects.toThrow('owned by another user');
      expect(fs.existsSync(path)).toBe(true);
    });
  });

  it('refuses a hard link only in a directory to which others can write', async () => {
    fs.mkdirSync(tempPath('shared'), 0o700);
    const path = tempPath('shared/leg.img');
    fs.linkSync(makeFile('victim'), path);
    await (await openFileDevice(path, WRITE)).close();
    fs.chmodSync(tempPath('shared'), 0o777);
    await expect(openFileDevice(path, WRITE)).rejects.toThrow('it has 2 hard links');
  });

  it('is not blocked by a FIFO that has replaced the file after the first check', async () => {
    runProgram('mkfifo', tempPath('fifo'));
    await expect(openLegPath(tempPath('fifo'), fs.constants.O_RDONLY)).rejects.toThrow('is a FIFO');
  });

  it('refuses to create a file in read-only mode or through a dangling symbolic link', async () => {
    const readOnly = { ...CREATE, readOnly: true };
    await expectRefused(
      'missing',
      `${tempPath('unread')} does not exist`,
      tempPath('unread'),
      readOnly,
    );
    fs.symlinkSync(tempPath('nothing'), tempPath('dangling'));
    const message = 'is a dangling symbolic link, or was just created by another process';
    await expectRefused(
      'failed',
      `${tempPath('dangling')} ${message}`,
      tempPath('dangling'),
      CREATE,
    );
    expect([tempPath('unread'), tempPath('nothing')].map((path) => fs.existsSync(path))).toEqual([
      false,
      false,
    ]);
  });

  describe('with a file of mode 0', () => {
    needs('enforced file modes');

    it('refuses a file that it has no permission to open', async () => {
      const path = makeFile('private');
      fs.chmodSync(path, 0);
      const message = `${path} cannot be opened: permission denied`;
      await withEnforcedFileModes(() => expectRefused('permission', message, path));
    });
  });

  it('retries a lock that is released shortly afterward', async () => {
    const path = makeFile('in-a-moment');
    // A separate open file description stands for another process. It releases the lock after the
    // first conflict.
    const calls = systemCalls();
    const fd = fs.openSync(path, 'r+');
    expect(calls.flock(fd, LOCK.EX | LOCK.NB)).toBe(0);
    let lockFailures = 0;
    const flockAsync = async (lockFd: number, operation: number): Promise<number> => {
      const errno = await calls.flockAsync(lockFd, operation);
      if (errno !== 0 && lockFailures === 0) fs.closeSync(fd);
      if (errno !== 0) lockFailures += 1;
      return errno;
    };
    await (await openFileDevice(path, { ...WRITE, syscalls: { ...calls, flockAsync } })).close();
    expect(lockFailures).toBe(1);
  });

  it('takes a shared lock for reading, which is all that NFS allows, and still excludes writers', async () => {
    const path = makeFile('read');
    const device = await openFileDevice(path, { ...WRITE, readOnly: true });
    const fd = fs.openSync(path, 'r+');
    const tryLock = (operation: number): number => systemCalls().flock(fd, operation | LOCK.NB);
    expect([tryLock(LOCK.EX), tryLock(LOCK.SH)]).toEqual([ERRNO.EAGAIN, ERRNO.OK]);
    fs.closeSync(fd);
    await device.close();
  });

  it('refuses a file that it already has open, under any name', async () => {
    const path = makeFile('once');
    fs.symlinkSync(path, tempPath('symbolic'));
    fs.linkSync(path, tempPath('hard'));
    const device = await openFileDevice(path, WRITE);
    await expectRefused('busy', `${path} is already in use by this daemon`, path);
    for (const name of ['symbolic', 'hard']) {
      const message = `${tempPath(name)} is already in use by this daemon as ${path}`;
      await expectRefused('busy', message, tempPath(name), CREATE);
    }
    await device.close();
    const again = await openFileDevice(tempPath('hard'), WRITE);
    expect(again.identity).toBe(device.identity);
    await again.close();
    expect(fs.statSync(path).size).toBe(MIB);
  });
});

describe('file creation in openFileDevice', () => {
  it('creates a sparse file of the requested size with mode 0600', async () => {
    const device = await openFileDevice(tempPath('new'), CREATE);
    expect(device.sectors).toBe(2048);
    const { size, blocks, mode } = fs.statSync(tempPath('new'));
    expect(size).toEqual(MIB);
    expect(blocks).toBe(0);
    expect(mode & 0o777).toBe(0o600);
    await device.close();
  });

  it('leaves an existing file unchanged', async () => {
    const device = await openFileDevice(makeFile('old', 4096), CREATE);
    expect(device.sectors).toBe(8);
    await device.abandon();
    expect(fs.readFileSync(tempPath('old'))).toEqual(Buffer.alloc(4096, 7));
  });

  it('extends an empty file, and truncates it again when the device is abandoned', async () => {
    const path = makeFile('was-empty', 0);
    const device = await openFileDevice(path, CREATE);
    expect(fs.statSync(path).size).toBe(MIB);
    await device.abandon();
    expect(fs.statSync(path).size).toBe(0);
  });

  it('deletes a new file when the device is abandoned', async () => {
    const device = await openFileDevice(tempPath('brief'), CREATE);
    await device.abandon();
    expect(fs.existsSync(tempPath('brief'))).toBe(false);
  });

  it('does not leak the descriptor or the lock after a refusal', async () => {
    const path = makeFile('odd', 1000);
    await expect(openFileDevice(path, WRITE)).rejects.toThrow(OpenError);
    fs.truncateSync(path, 4096);
    await (await openFileDevice(path, WRITE)).close();
  });
});

describe('a read-only filesystem', () => {
  needs('mounts');

  it('allows legs to be read, but not written or created', async () => {
    const mount = tempPath('mount');
    const [path, other] = [join(mount, 'leg.img'), join(mount, 'other.img')];
    fs.mkdirSync(mount);
    runProgram('mount', '-t', 'tmpfs', 'none', mount);
    try {
      fs.writeFileSync(path, Buffer.alloc(4096));
      runProgram('mount', '-o', 'remount,bind,ro', mount);
      const suffix = 'is read-only, or on a read-only filesystem';
      await expectRefused('read-only', `${path} ${suffix}`, path);
      await expectRefused('read-only', `${other} ${suffix}`, other, CREATE);
      const device = await openFileDevice(path, { ...WRITE, readOnly: true });
      expect(device.limits.readOnly).toBe(true);
      await device.close();
    } finally {
      runProgram('umount', mount);
    }
  });
});
