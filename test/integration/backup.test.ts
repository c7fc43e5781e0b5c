// Tests `dmio backup` against a real daemon process, where a test needs kills, signals, mounts or a
// large device. commands/backup.test.ts covers the rest.
import { execFileSync } from 'node:child_process';
import {
  chownSync,
  copyFileSync,
  existsSync,
  lchownSync,
  mkdirSync,
  symlinkSync,
  readdirSync,
  readFileSync,
  rmSync,
  statfsSync,
  statSync,
  writeFileSync,
} from 'node:fs';
import { join } from 'node:path';

import { needs } from '../support/capabilities.ts';
import {
  backUpHere,
  listImages,
  readWorkState,
  startSlowBackup,
} from '../support/daemon/backups.ts';
import { runQemuIo } from '../support/daemon/generations.ts';
import { mountLoopFilesystem, mountSmallTmpfs } from '../support/process/faulty-leg.ts';
import { dmio, startDaemon, startProgram } from '../support/process/programs.ts';
import { runAsync, runOrThrow, runProgram } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { shareDaemon } from '../support/process/shared-daemon.ts';
import { DMIO, pauseProcess, type TestProcess } from '../support/process/test-process.ts';
import { pollUntil } from '../support/util/poll.ts';

const MIB = 2 ** 20;
const sandbox = new Sandbox();

const io = (...commands: readonly string[]): Promise<void> => runQemuIo(sandbox, commands);
const getLegs = (): string[] => [sandbox.path('a.img'), sandbox.path('b.img')];

/** Creates "data" with the byte 1 in its first 4 MiB, and returns a path for its backups. */
async function addMirror(sizeMib = 16, storeMib = 16): Promise<string> {
  const sizes = { sizeBytes: sizeMib * MIB, snapshotSpaceBytes: storeMib * MIB };
  await sandbox.call('create', { name: 'data', mirror: getLegs(), ...sizes });
  await io('write -q -P 1 0 4M');
  return sandbox.path('backups');
}

/** Like `addMirror`, for a test that needs no daemon of its own. */
async function createMirror(sizeMib?: number, storeMib?: number): Promise<string> {
  await shareDaemon(sandbox.dir);
  return addMirror(sizeMib, storeMib);
}

/** Changes a block without changing the modification time, as a failing disk would. */
function corrupt(image: string): void {
  const script =
    'touch -r "$0" time && echo corrupt | dd of="$0" conv=notrunc status=none && touch -r time "$0"';
  execFileSync('sh', ['-c', script, image], { cwd: sandbox.dir });
}

async function countSnapshots(): Promise<number | undefined> {
  return (await sandbox.call('status', {})).devices[0]?.snapshots?.count;
}

/** Returns how much this process has written to files and sockets. */
function countWrittenBytes(): number {
  return Number(/^wchar: (\d+)/m.exec(readFileSync('/proc/self/io', 'utf8'))?.[1]);
}

async function expectCurrent(image: string): Promise<void> {
  expect(statSync(image).size).toBe((await sandbox.queryStatus('data')).sizeBytes);
  const formats = ['-f', 'raw', '-F', 'raw'];
  await runOrThrow('qemu-img', ['compare', ...formats, image, sandbox.exportUri('data')]);
}

const readError = ({ stderr }: TestProcess): unknown =>
  (JSON.parse(stderr) as { error: unknown }).error;

it('leaves no snapshot after SIGKILL, refuses a concurrent run, and resumes', async () => {
  const directory = await createMirror();
  const running = await startSlowBackup(sandbox, directory);
  await expect(backUpHere(sandbox, directory)).rejects.toMatchObject({ code: 'busy' });
  expect(await countSnapshots()).toBe(1);
  await running.stop('SIGKILL');
  await pollUntil(async () => (await countSnapshots()) === 0);
  expect((await sandbox.queryStatus('data')).conditions).toMatchObject([{ code: 'job-failed' }]);
  expect(listImages(directory)).toEqual([]);
  const doneBytes = readWorkState(directory)?.ranges[0]?.endBytes ?? 0;
  const report = await backUpHere(sandbox, directory);
  expect(report).toMatchObject({ resumed: true, readBytes: 4 * MIB - doneBytes });
  await expectCurrent(report.image);
});

it('reports a lost connection, and leaves no snapshot after a kill of the daemon', async () => {
  const daemon = await startDaemon(sandbox.dir);
  const running = await startSlowBackup(sandbox, await addMirror());
  await daemon.stop('SIGKILL');
  expect(await running.exited).toBe(1);
  const message = expect.stringMatching(/lost the connection.*next run resumes/) as string;
  expect(readError(running)).toMatchObject({ code: 'io', message });
  await startDaemon(sandbox.dir);
  expect(await countSnapshots()).toBe(0);
});

it('serves writes while the backup is stopped, and resumes after its snapshot was dropped', async () => {
  const directory = await createMirror(100, 1);
  const running = await startSlowBackup(sandbox, directory);
  pauseProcess(running.pid);
  await io('write -q -P 2 1M 3M', 'flush');
  running.signal('SIGCONT');
  expect(await running.exited).toBe(1);
  const message = expect.stringMatching(/store is full.*--snapshot-space/) as string;
  expect(readError(running)).toMatchObject({ code: 'no-space', message });
  const report = await backUpHere(sandbox, directory);
  expect(report.readBytes).toBeLessThan(4 * MIB);
  await expectCurrent(report.image);
});

it('does not keep fragments of a snapshot that the legs have forgotten', async () => {
  const directory = await createMirror();
  await backUpHere(sandbox, directory, { keep: 1 });
  await sandbox.call('remove', { name: 'data' });
  for (const leg of getLegs()) copyFileSync(leg, `${leg}.old`);
  await sandbox.call('assemble', { legs: getLegs() });
  await io('write -q -P 2 1M 1M');
  await (await startSlowBackup(sandbox, directory)).stop('SIGKILL');
  // Imitate a kill before the first progress was saved, when only `copyingId` reveals the writes.
  const file = join(directory, 'next.part.json');
  const work = JSON.parse(readFileSync(file, 'utf8')) as { state: { ranges: unknown[] } };
  work.state.ranges.shift();
  writeFileSync(file, JSON.stringify(work));
  await sandbox.call('remove', { name: 'data', force: true });
  await sandbox.call('assemble', { legs: getLegs().map((leg) => `${leg}.old`), force: true });
  await io('read -q -P 1 1M 1M');
  await expectCurrent((await backUpHere(sandbox, directory)).image);
});

it('reads at most 2% of a 5 GiB device after 1% has changed', async () => {
  const directory = await createMirror(5120);
  // A full backup has to read more than 2%.
  await io('write -q -P 1 0 64M');
  await backUpHere(sandbox, directory);
  await io(...Array.from({ length: 52 }, (_, i) => `write -q -P 2 ${66 + i * 98}M 1M`));
  const countReadBytes = async (): Promise<number> =>
    ((await sandbox.call('stats', { name: 'data' })).devices[0]?.legs ?? []).reduce(
      (sum, leg) => sum + leg.io.read.bytes,
      0,
    );
  const before = await countReadBytes();
  const { readBytes, image } = await backUpHere(sandbox, directory);
  expect(readBytes).toBe(52 * MIB);
  const legBytes = (await countReadBytes()) - before;
  expect(legBytes).toBeGreaterThanOrEqual(readBytes);
  expect(legBytes).toBeLessThanOrEqual(0.02 * 5120 * MIB);
  expect(statSync(image).blocks * 512).toBeLessThan(120 * MIB);
  await expectCurrent(image);
});

describe('on a separate filesystem', () => {
  needs('mounts', 'loop devices', 'mount namespaces', 'chown', 'immutable files');

  it('refuses to write underneath an unmounted disk, but accepts another disk', async () => {
    await createMirror();
    const mount = mountSmallTmpfs(sandbox.dir, 14);
    const directory = join(mount, 'data');
    const args = ['--control', sandbox.path('control.sock'), 'backup', 'data', directory];
    const backUp = (...flags: string[]) => runOrThrow(process.execPath, [DMIO, ...args, ...flags]);
    await backUp();
    runProgram('umount', mount);
    await expect(backUp()).rejects.toThrow('not mounted');
    expect(listImages(directory)).toEqual([]);
    expect((await sandbox.call('status', {})).devices[0]?.transfers?.[0]?.error).toMatch(
      'not mounted',
    );
    runProgram('mount', '-t', 'tmpfs', 'tmpfs', mount);
    await backUp();
    runProgram('umount', mount);
    await backUp('--forget');
    await backUp();
    expect(listImages(directory)).toHaveLength(1);
  });

  it('leaves a reserve on the filesystem, and no unfinished image if that is too small', async () => {
    await createMirror();
    const directory = mountSmallTmpfs(sandbox.dir, 14);
    await io('write -q -P 2 0 13M');
    await expect(backUpHere(sandbox, directory)).rejects.toMatchObject({ code: 'no-space' });
    expect(existsSync(join(directory, 'next.part'))).toBe(false);
  });

  it.each(['the first', 'a later'])(
    'refuses %s backup before it writes, if it cannot fit',
    async (which) => {
      await createMirror(256);
      const directory = mountSmallTmpfs(sandbox.dir, 64);
      if (which === 'a later') await backUpHere(sandbox, directory);
      await io('write -q -P 2 4M 100M');
      const writtenBytes = countWrittenBytes();
      const message = expect.stringMatching(/needs at least (9\d|10[0-4])(\.\d+)? MiB/) as string;
      await expect(backUpHere(sandbox, directory)).rejects.toMatchObject({
        code: 'no-space',
        message,
      });
      expect(countWrittenBytes() - writtenBytes).toBeLessThan(MIB);
    },
  );

  it('accepts a backup that fits only because most of the data is zeros', async () => {
    await createMirror(128);
    await io('write -q -P 0 4M 100M');
    const { image, readBytes } = await backUpHere(sandbox, mountSmallTmpfs(sandbox.dir, 14));
    expect(readBytes).toBe(104 * MIB);
    await expectCurrent(image);
  });

  it.each([
    ['ext4', /takes another 4 MiB, because .* no reflinks.* space for \d+ more images.* XFS/, 4],
    ['xfs', /takes only the space of the changes/, 0],
  ] as const)(
    'on %s, says in the first backup what the next costs',
    async (type, forecast, mib) => {
      await createMirror();
      const directory = mountLoopFilesystem(sandbox.dir, type);
      const backUp = () => sandbox.ok('backup', 'data', directory);
      const getFreeMib = (): number =>
        (statfsSync(directory).bfree * statfsSync(directory).bsize) / MIB;
      expect(backUp()).toMatch(forecast);
      const freeMib = getFreeMib();
      expect(backUp()).not.toContain('each further image');
      expect(Math.abs(freeMib - getFreeMib() - mib)).toBeLessThan(1);
    },
  );

  it('on XFS, repairs a corrupt block that a damaged image shares with the others', async () => {
    await createMirror();
    const directory = mountLoopFilesystem(sandbox.dir, 'xfs');
    corrupt((await backUpHere(sandbox, directory)).image);
    const { image } = await backUpHere(sandbox, directory);
    await io('write -q -P 2 8M 4M');
    await (await startSlowBackup(sandbox, directory)).stop('SIGKILL');
    expect(dmio(sandbox.dir, 'verify', image).code).toBe(13);
    const report = await backUpHere(sandbox, directory, { keep: 1 });
    expect(report).toMatchObject({ resumed: true, mismatchedBytes: 4096, removed: [] });
    await expectCurrent(report.image);
  });

  it('keeps the last intact image when it makes space, although that is the oldest', async () => {
    await createMirror();
    const directory = mountSmallTmpfs(sandbox.dir, 16);
    for (let i = 0; i < 3; i += 1) await backUpHere(sandbox, directory);
    const [intact = '', unverified = '', newest = ''] = listImages(directory);
    for (const image of [unverified, newest]) corrupt(image);
    expect(dmio(sandbox.dir, 'verify', newest).code).toBe(13);
    await io('write -q -P 2 4M 10M');
    await expect(backUpHere(sandbox, directory, { keep: 1 })).rejects.toMatchObject({
      code: 'no-space',
    });
    expect(listImages(directory)).toEqual([intact, newest]);
  });

  it('creates no device on a filesystem that is too small for a restore or a replica', async () => {
    const directory = await createMirror();
    await io('write -q -P 2 0 8M');
    await sandbox.call('snapshot-create', { name: 'data', snapshot: 'mon' });
    const { image } = await backUpHere(sandbox, directory);
    const mount = mountSmallTmpfs(sandbox.dir, 14);
    const legs = ['c.img', 'd.img'].map((leg) => join(mount, leg));
    for (const source of [
      ['restore', image],
      ['replicate', sandbox.exportUri('data')],
    ]) {
      const args = [
        '--control',
        'control.sock',
        ...source,
        'new',
        '--snapshot-space',
        '2M',
        '--mirror',
        ...legs,
      ];
      const { code, stderr } = await runAsync(sandbox.dir, process.execPath, DMIO, ...args);
      expect([code, stderr]).toEqual([1, expect.stringMatching(/needs .* only 14 MiB free/)]);
      expect(readdirSync(mount)).toEqual([]);
    }
  });

  it('removes the new device if another program fills the filesystem during a restore', async () => {
    const { image } = await backUpHere(sandbox, await createMirror());
    const mount = mountSmallTmpfs(sandbox.dir, 14);
    const args = [
      'restore',
      image,
      'new',
      '--bandwidth-limit',
      '2M',
      '--mirror',
      join(mount, 'c.img'),
    ];
    const run = startProgram(sandbox.dir, DMIO, '--control', 'control.sock', ...args);
    await pollUntil(async () =>
      (await sandbox.call('status', {})).devices.some(
        ({ name, snapshots }) => name === 'new' && snapshots?.pending,
      ),
    );
    expect(() => writeFileSync(join(mount, 'filler'), Buffer.alloc(14 * MIB))).toThrow('ENOSPC');
    expect([await run.exited, run.stderr]).toEqual([
      1,
      expect.stringContaining('has been removed'),
    ]);
    expect(readdirSync(mount)).toEqual(['filler']);
    expect((await sandbox.call('status', {})).devices).toHaveLength(1);
  });

  it('does not reuse an expired image that is attached to a loop device', async () => {
    await createMirror();
    const directory = mountLoopFilesystem(sandbox.dir, 'ext4');
    const { image } = await backUpHere(sandbox, directory);
    const loop = execFileSync('losetup', ['--find', '--show', '--read-only', image], {
      encoding: 'utf8',
    }).trim();
    try {
      await io('write -q -P 2 0 4M');
      for (let i = 0; i < 2; i += 1) await backUpHere(sandbox, directory, { keep: 1 });
      expect(readFileSync(loop)[0]).toBe(1);
    } finally {
      runProgram('losetup', '--detach', loop);
    }
  });

  it('refuses the private /var/tmp of a systemd service', async () => {
    await createMirror();
    const backUp = `${process.execPath} ${DMIO} --control control.sock backup data tmp/data`;
    const script = `mkdir -p systemd-private-1/tmp tmp && mount --bind systemd-private-1/tmp tmp && ${backUp}`;
    const { code, stderr } = await runAsync(sandbox.dir, 'unshare', '--mount', 'sh', '-c', script);
    expect([code, stderr]).toEqual([1, expect.stringContaining('deleted when the service ends')]);
  });

  it('does not count an image whose damage was found while the daemon was stopped', async () => {
    const daemon = await startDaemon(sandbox.dir);
    const directory = await addMirror();
    const { image } = JSON.parse(sandbox.ok('--json', 'backup', 'data', directory)) as {
      image: string;
    };
    await daemon.stop();
    corrupt(image);
    const verify = `${process.execPath} ${DMIO} --control control.sock verify ${directory}`;
    const script = `mount -t tmpfs tmpfs /var/lib && ln -s "$PWD/state" /var/lib/dmiod && ${verify}`;
    const { code, stderr } = await runAsync(sandbox.dir, 'unshare', '--mount', 'sh', '-c', script);
    expect([code, stderr]).toEqual([13, expect.not.stringContaining('warning')]);
    await startDaemon(sandbox.dir);
    expect(sandbox.getStatus('data')).toMatchObject({
      transfers: [{ dataTimeMs: null, errorCode: 'bad-image' }],
      conditions: [{ code: 'job-failed' }],
    });
  });

  it("neither follows another user's link to the directory, nor writes to that user's file", async () => {
    const directory = await createMirror();
    symlinkSync(sandbox.dir, sandbox.path('link'));
    lchownSync(sandbox.path('link'), 65534, 65534);
    await expect(backUpHere(sandbox, sandbox.path('link/x'))).rejects.toThrow('another user');
    await (await startSlowBackup(sandbox, directory)).stop('SIGKILL');
    chownSync(join(directory, 'next.part'), 65534, 65534);
    expect(statSync((await backUpHere(sandbox, directory)).image).uid).toBe(0);
  });

  it.each(['ext4', 'xfs'] as const)(
    'on %s, never reuses an image that was mounted and modified, and passes over protected ones',
    async (type) => {
      await createMirror();
      const directory = mountLoopFilesystem(sandbox.dir, type);
      runProgram('mke2fs', '-q', '-t', 'ext4', sandbox.path('fs'), '4M');
      await runOrThrow('nbdcopy', [sandbox.path('fs'), sandbox.exportUri('data')]);
      const backUp = async () => {
        const report = await backUpHere(sandbox, directory, { keep: 2 });
        await expectCurrent(report.image);
        return report;
      };
      const mount = sandbox.path('old');
      mkdirSync(mount);
      const modify = (image: string) =>
        runProgram(
          'sh',
          '-c',
          'mount -o loop "$0" "$1" && { echo x > "$1/x"; umount "$1"; }',
          image,
          mount,
        );
      // The first image is modified just before it expires, and the third while it is the base.
      const [first, second] = [await backUp(), await backUp()];
      modify(first.image);
      modify((await backUp()).image);
      runProgram('chattr', '+i', second.image);
      // A modified image does not displace an intact one, so the second image expires one run later.
      expect((await backUp()).warnings).toEqual([expect.stringContaining('has been modified')]);
      const { image, warnings } = await backUp();
      expect(warnings).toEqual([expect.stringContaining('cannot remove the expired image')]);
      runProgram('sh', '-c', 'chmod a-w "$0"*', image);
      const args = [DMIO, '--control', sandbox.path('control.sock'), 'backup', 'data', directory];
      runProgram('setpriv', '--bounding-set=-all', process.execPath, ...args, '--keep', '1');
      const [kept, newest = '', ...others] = listImages(directory);
      expect([kept, others]).toEqual([second.image, []]);
      await expectCurrent(newest);
    },
  );

  it('keeps every image if the target is full or read-only, and continues afterward', async () => {
    await createMirror();
    // Two images take 12 MiB, and the reserve is a tenth. Each write of 1 MiB needs that much beyond the reserve even
    // if it only overwrites data, and such a write can come last.
    const mount = mountSmallTmpfs(sandbox.dir, 15);
    const directory = join(mount, 'data');
    await backUpHere(sandbox, directory, { keep: 1 });
    const { image } = await backUpHere(sandbox, directory, { keep: 1 });
    const content = readFileSync(image);
    await io('write -q -P 2 2M 6M');
    writeFileSync(join(mount, 'filler'), Buffer.alloc(4 * MIB));
    const backUp = () => backUpHere(sandbox, directory, { keep: 1 });
    const message = expect.stringMatching(
      /no space left.*intact.*next to the existing one.*larger/,
    ) as string;
    await expect(backUp()).rejects.toMatchObject({ code: 'no-space', message });
    rmSync(join(mount, 'filler'));
    runProgram('mount', '-o', 'remount,ro', mount);
    await expect(backUp()).rejects.toThrow('read-only file system');
    runProgram('mount', '-o', 'remount,rw', mount);
    expect(listImages(directory)).toEqual([image]);
    expect(readFileSync(image).equals(content)).toBe(true);
    expect(await countSnapshots()).toBe(0);
    await expectCurrent((await backUp()).image);
  });

  it('prunes a full target to the retention policy, and then makes the backup', async () => {
    await createMirror();
    const mount = mountSmallTmpfs(sandbox.dir, 32);
    const directory = join(mount, 'data');
    const images: string[] = [];
    for (let i = 0; i < 3; i += 1) images.push((await backUpHere(sandbox, directory)).image);
    runProgram('sh', '-c', 'cat /dev/zero > "$0" || true', join(mount, 'filler'));
    const refused = backUpHere(sandbox, directory, { keep: 3 });
    await expect(refused).rejects.toMatchObject({ code: 'no-space' });
    expect(listImages(directory)).toEqual(images);
    const { image, removed } = await backUpHere(sandbox, directory, { keep: 1 });
    expect([removed, listImages(directory)]).toEqual([images, [image]]);
    await expectCurrent(image);
  });

  it('shares unchanged blocks on XFS, and repairs inherited corruption with --compare', async () => {
    await createMirror();
    const directory = mountLoopFilesystem(sandbox.dir, 'xfs');
    const getFreeBytes = (): number => statfsSync(directory).bfree * statfsSync(directory).bsize;
    await io('write -q -P 1 0 16M');
    const first = await backUpHere(sandbox, directory);
    // Corrupt the image without changing its modification time, as a failing disk would.
    const corrupt =
      'touch -r "$0" "$0.t" && echo bad | dd of="$0" conv=notrunc && touch -r "$0.t" "$0"';
    runProgram('sh', '-c', corrupt, first.image);
    const freeBytes = getFreeBytes();
    await io('write -q -P 2 1M 64k');
    await backUpHere(sandbox, directory);
    const report = await backUpHere(sandbox, directory, { compare: true, keep: 1 });
    expect(report).toMatchObject({
      mismatchedBytes: 4096,
      removed: [],
      damage: { code: 'bad-image' },
    });
    await expectCurrent(report.image);
    expect(freeBytes - getFreeBytes()).toBeLessThan(8 * MIB);
  });
});
