import fs from 'node:fs';
import { join } from 'node:path';
import { openFileDevice, type OpenFileOptions } from '../../../../daemon/fsio/open-file.ts';
import { OpenError } from '../../../../daemon/fsio/open-error.ts';
import { placeOf } from '../../../../daemon/fsio/trusted-path.ts';
import { createNodeLoop } from '../../../../daemon/os/node-loop.ts';
import { LOCK, systemCalls } from '../../../../daemon/os/syscalls.ts';
import { describeAsRoot, isRoot, runProgram } from '../../../support/process/root-only.ts';
import { tempDirectory } from '../../../support/util/temp-dir.ts';

const MIB = 1048576;
const directory = tempDirectory();
const loop = createNodeLoop();
const WRITE: OpenFileOptions = { loop, readOnly: false, exclusive: true };
const CREATE: OpenFileOptions = { ...WRITE, create: { sizeBytes: MIB } };

function at(name: string): string {
  return join(directory, name);
}

function makeFile(name: string, bytes = MIB): string {
  fs.writeFileSync(at(name), Buffer.alloc(bytes, 7));
  return at(name);
}

async function expectRefused(
  code: string,
  sentence: string,
  path: string,
  options = WRITE,
): Promise<void> {
  const error = await openFileDevice(path, options).then(
    () => undefined,
    (reason: unknown) => reason,
  );
  expect(error).toBeInstanceOf(OpenError);
  expect(error).toMatchObject({ code, message: sentence });
}

// What is no file, or a file of a wrong size, is refused in words by test/commands/bad-input; what another process
// has locked, by test/commands/restart.
describe('openFileDevice refuses', () => {
  it.each([
    ['/dev', '/dev'],
    ['/dev/shm', '/dev'],
    ['/var/run', '/run'],
    [at('lib'), '/dev'],
  ])('a new file below a folder that is in memory: %s', async (where, folder) => {
    const path = join(where, `dmio-test-${process.pid}.img`);
    fs.symlinkSync('/dev/shm', at('lib'));
    const how = 'Check the path, or create the file yourself first';
    const sentence = `${path} does not exist, and dmiod does not create leg files under ${folder}. ${how}`;
    try {
      await expectRefused('missing', sentence, path, CREATE);
      expect(fs.existsSync(path)).toBe(false);
    } finally {
      // One that was made after all would stand in the way of every later run.
      for (const made of [path, at('lib')]) fs.rmSync(made, { force: true });
    }
  });

  it.each(['10.0.0.5:10809', 'backup:10809', '[::1]:10809', 'nbd:localhost:10809'])(
    'a new file called %s, which was to be a server',
    async (name) => {
      const how = 'For an NBD server, use nbd://HOST:PORT/NAME';
      const sentence = `${at(name)} does not exist, and dmiod does not create a file whose name looks like HOST:PORT. ${how}`;
      await expectRefused('missing', sentence, at(name), CREATE);
      await (await openFileDevice(makeFile(name), CREATE)).close();
    },
  );

  it('what the symbolic link of another user leads to', async () => {
    fs.mkdirSync(at('real'));
    makeFile('real/leg.img');
    fs.symlinkSync('real', at('linked'));
    const { uid } = fs.lstatSync(at('linked'));
    if (isRoot) fs.lchownSync(at('linked'), 4711, 4711);
    const [path, theirs] = [at('linked/leg.img'), isRoot ? 4711 : uid];
    const sentence =
      `${path} cannot be opened safely: ${at('linked')} is a symbolic link owned by ` +
      `another user (uid ${theirs}). Specify the target of the link instead`;
    const refusal = { code: 'permission', message: sentence };
    await expect(placeOf(path, theirs + 1)).rejects.toMatchObject(refusal);
    // Only root can give a link to somebody else.
    if (isRoot) await expectRefused('permission', sentence, path);
    expect(await placeOf(path, theirs)).toBe(at('real/leg.img'));
  });

  it('a new file to be read only, and one where a symbolic link is in the way', async () => {
    const readOnly = { ...CREATE, readOnly: true };
    await expectRefused('missing', `${at('unread')} does not exist`, at('unread'), readOnly);
    fs.symlinkSync(at('nothing'), at('dangling'));
    const sentence = 'is a dangling symbolic link, or was just created by another process';
    await expectRefused('failed', `${at('dangling')} ${sentence}`, at('dangling'), CREATE);
    expect([at('unread'), at('nothing')].map((path) => fs.existsSync(path))).toEqual([
      false,
      false,
    ]);
  });

  it('a file of another user', async () => {
    const path = makeFile('private');
    fs.chmodSync(path, 0);
    const sentence = `${path} cannot be opened: permission denied`;
    if (isRoot) process.seteuid?.(65534);
    try {
      await expectRefused('permission', sentence, path);
    } finally {
      if (isRoot) process.seteuid?.(0);
    }
  });

  it('no file that is let go in a moment', async () => {
    const path = makeFile('in-a-moment');
    // A description of its own, as another process has: this one lets go when it has been in the way once.
    const calls = systemCalls();
    const fd = fs.openSync(path, 'r+');
    expect(calls.flock(fd, LOCK.EX | LOCK.NB)).toBe(0);
    let refused = 0;
    const flock = (own: number, how: number): number => {
      const errno = calls.flock(own, how);
      if (errno !== 0 && refused === 0) fs.closeSync(fd);
      if (errno !== 0) refused += 1;
      return errno;
    };
    await (await openFileDevice(path, { ...WRITE, syscalls: { ...calls, flock } })).close();
    expect(refused).toBe(1);
  });

  it('a file it has open already, by whatever name', async () => {
    const path = makeFile('once');
    fs.symlinkSync(path, at('symbolic'));
    fs.linkSync(path, at('hard'));
    const device = await openFileDevice(path, WRITE);
    await expectRefused('busy', `${path} is already in use by this daemon`, path);
    for (const name of ['symbolic', 'hard']) {
      const sentence = `${at(name)} is already in use by this daemon as ${path}`;
      await expectRefused('busy', sentence, at(name), CREATE);
    }
    await device.close();
    const again = await openFileDevice(at('hard'), WRITE);
    expect(again.identity).toBe(device.identity);
    await again.close();
    expect(fs.statSync(path).size).toBe(MIB);
  });
});

describe('openFileDevice makes', () => {
  it('a sparse file of the wanted size, its owner alone may read', async () => {
    const device = await openFileDevice(at('new'), CREATE);
    expect(device.sectors).toBe(2048);
    const { size, blocks, mode } = fs.statSync(at('new'));
    expect([size, blocks, mode & 0o777]).toEqual([MIB, 0, 0o600]);
    await device.close();
  });

  it('nothing of a file that is there', async () => {
    const device = await openFileDevice(makeFile('old', 4096), CREATE);
    expect(device.sectors).toBe(8);
    await device.abandon();
    expect(fs.readFileSync(at('old'))).toEqual(Buffer.alloc(4096, 7));
  });

  it('an empty file full, and empty again when it is abandoned', async () => {
    const path = makeFile('was-empty', 0);
    const device = await openFileDevice(path, CREATE);
    expect(fs.statSync(path).size).toBe(MIB);
    await device.abandon();
    expect(fs.statSync(path).size).toBe(0);
  });

  it('a file that is gone when it is abandoned', async () => {
    const device = await openFileDevice(at('brief'), CREATE);
    await device.abandon();
    expect(fs.existsSync(at('brief'))).toBe(false);
  });

  it('no descriptor that stays open after a refusal, and with it the lock', async () => {
    const path = makeFile('odd', 1000);
    await expect(openFileDevice(path, WRITE)).rejects.toThrow(OpenError);
    fs.truncateSync(path, 4096);
    await (await openFileDevice(path, WRITE)).close();
  });
});

describeAsRoot('a read-only file system', () => {
  it('has legs to be read, and none to be written or made', async () => {
    const mount = at('mount');
    const [path, other] = [join(mount, 'leg.img'), join(mount, 'other.img')];
    fs.mkdirSync(mount);
    runProgram('mount', '-t', 'tmpfs', 'none', mount);
    try {
      fs.writeFileSync(path, Buffer.alloc(4096));
      runProgram('mount', '-o', 'remount,ro', mount);
      const words = 'is read-only, or on a read-only filesystem';
      await expectRefused('read-only', `${path} ${words}`, path);
      await expectRefused('read-only', `${other} ${words}`, other, CREATE);
      const device = await openFileDevice(path, { ...WRITE, readOnly: true });
      expect(device.limits.readOnly).toBe(true);
      await device.close();
    } finally {
      runProgram('umount', mount);
    }
  });
});
