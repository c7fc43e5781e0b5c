// Tests `dmio backup`, `dmio verify IMAGE`, and the status and alerts of recurring transfers.
// integration/backup*.test.ts cover kills, full filesystems and reflinks.
//
// "data" is a 16 MiB mirror on a.img and b.img, whose first 4 MiB hold the byte 1.
import { execFileSync } from 'node:child_process';
import {
  chmodSync,
  closeSync,
  existsSync,
  linkSync,
  mkdirSync,
  openSync,
  readdirSync,
  readFileSync,
  readlinkSync,
  renameSync,
  rmSync,
  statSync,
  symlinkSync,
  truncateSync,
  utimesSync,
  writeFileSync,
} from 'node:fs';
import { open, type FileHandle } from 'node:fs/promises';

import { call } from '../../../cli/client/connection.ts';
import { followAlerts } from '../../../cli/monitor/alerts.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import type { SnapshotListReport } from '../../../core/control/snapshots.ts';
import type { BackupInfo, BackupReport } from '../../../core/control/transfers.ts';
import { systemCalls } from '../../../daemon/host/os/syscalls.ts';
import { BackupDirectory } from '../../../cli/local/transfer/directory.ts';
import type { Manifest } from '../../../cli/local/transfer/manifest.ts';
import { needs, withEnforcedFileModes } from '../../support/capabilities.ts';
import { listImages } from '../../support/daemon/backups.ts';
import { expectError } from '../../support/daemon/command-error.ts';
import { FileImage } from '../../support/daemon/file-image.ts';
import {
  DEVICE_BYTES,
  dmio,
  expectEqualData,
  expectIo,
  MIB,
  ok,
  overwrite,
  path,
  readLegData,
  restart,
  start,
  startMirror,
  status,
  stop,
  write,
} from '../../support/daemon/in-process.ts';

const DAY_MS = 86_400_000;

beforeEach(async () => {
  await startMirror();
  await write(1, 0, 4);
});

/** Runs a backup to the directory "bk", which must exit with `code`, and returns the report. */
async function backUp(options = '', code = 0): Promise<BackupReport & { stderr: string }> {
  const { stdout, stderr, ...result } = await dmio(`--json backup create data bk ${options}`);
  expect({ stderr, ...result }).toMatchObject({ code });
  return { ...(JSON.parse(stdout) as BackupReport), stderr };
}

/** Checks that the image equals the device and matches its checksums. */
async function expectCurrent({ image }: BackupReport): Promise<void> {
  expect(statSync(image).size).toBe(DEVICE_BYTES);
  expectEqualData('a.img', image);
  await ok('verify', image);
}

async function listCheckpoints(): Promise<SnapshotListReport['devices'][number]['checkpoints']> {
  return (await call(path('control.sock'), 'snapshot-ls', {})).devices[0]?.checkpoints ?? [];
}

/** Changes a file without changing its modification time, as a failing disk would. */
function corrupt(file: string, offset: number): void {
  execFileSync('touch', ['-r', file, 'time']);
  overwrite(file, offset, 'corrupt');
  execFileSync('touch', ['-r', 'time', file]);
}

function editManifest(image: string, edit: (manifest: Manifest) => Partial<Manifest>): void {
  const manifest = JSON.parse(readFileSync(`${image}.json`, 'utf8')) as Manifest;
  writeFileSync(`${image}.json`, JSON.stringify({ ...manifest, ...edit(manifest) }));
}

async function listBackups(): Promise<BackupInfo[]> {
  return (JSON.parse(await ok('backup ls bk --json')) as { backups: BackupInfo[] }).backups;
}

describe('retention', () => {
  it('keeps the history of earlier days, however many backups are made today', async () => {
    const images = [];
    for (const days of [30, 20, 10]) {
      const { image } = await backUp();
      const timeMs = Date.now() - days * DAY_MS;
      editManifest(image, ({ checkpoint }) => ({ checkpoint: { ...checkpoint, timeMs } }));
      images.push(image);
    }
    for (let i = 0; i < 5; i += 1) await expectCurrent(await backUp('--keep-daily 4'));
    expect(listImages(path('bk'))).toEqual(expect.arrayContaining(images.slice(1)));
    expect(listImages(path('bk'))).toHaveLength(4);
  });

  it('keeps a held image until it is released', async () => {
    const { image, snapshot } = await backUp();
    await ok('backup --hold', image);
    await backUp('--keep 1');
    const newest = await backUp('--keep 1');
    await stop();
    expect(await listBackups()).toMatchObject([
      { image, snapshot, isHeld: true, isModified: false },
      { image: newest.image, isHeld: false },
    ]);
    expect(await ok('backup --list bk')).toMatch(/^\d{4}-\d\d-\d\d [\d:]{8} +16 MiB .* held /m);
    await ok('backup --release', image);
    await start();
    expect((await backUp('--keep 1')).removed).toEqual([image, newest.image]);
    await expectError({ code: 'io', message: /does not exist/ }, 'backup --hold', image);
    for (const args of ['', 'data', 'data --list bk', '--list bk --keep 1'])
      expect((await dmio(`backup ${args}`)).code).toBe(2);
  });

  it('reports a failed system call as an I/O error', async () => {
    const { image } = await backUp();
    await expectError({ code: 'io', message: /not a directory/ }, 'backup --hold', `${image}/x`);
  });
});

describe('--dry-run', () => {
  const preview = async (options: string) =>
    (JSON.parse(await ok(`--json backup data bk --dry-run ${options}`)) as BackupReport).removed;

  it('creates no directory, no store and no record', async () => {
    expect(await preview('--keep 1')).toEqual([]);
    await expectError({ code: 'io' }, 'backup create data a.img --dry-run');
    await expectError({ code: 'bad-argument' }, 'backup create data bk --dry-run --forget');
    expect(existsSync('bk')).toBe(false);
    expect(await status()).toMatchObject({ snapshots: null, transfers: [] });
  });

  it('lists what the next backup removes', async () => {
    const [held, expired] = [await backUp(), await backUp(), await backUp()];
    await ok('backup hold', held.image);
    const before = [readdirSync('bk'), await listCheckpoints()];
    expect(await preview('--keep 2')).toEqual([expired.image]);
    expect([readdirSync('bk'), await listCheckpoints()]).toEqual(before);
    expect((await backUp('--keep 2')).removed).toEqual([expired.image]);
  });
});

describe('dmio backup remove', () => {
  it('removes nothing if an image is held, unknown or in a locked directory', async () => {
    const [{ image }, { image: held }] = [await backUp(), await backUp()];
    await ok('backup hold', held);
    await expectError({ code: 'would-lose-data' }, 'backup remove', image, held);
    await expectError({ code: 'no-snapshot' }, 'backup remove', image, `${image}.json`);
    await expectError({ code: 'no-snapshot' }, 'backup remove a.img');
    await expectError({ code: 'bad-argument' }, 'backup remove a.img', image);
    const other = await BackupDirectory.open(path('bk'));
    await expectError({ code: 'busy' }, 'backup remove', image).finally(() => other.close());
    expect(listImages(path('bk'))).toEqual([image, held]);
  });

  it('removes all files of an image without a daemon, and warns about the last one', async () => {
    const [first, second] = [await backUp(), await backUp()];
    await stop();
    writeFileSync(`${first.image}.json`, '{');
    await ok('backup remove', first.image, first.image);
    expect((await dmio('backup remove', second.image)).stderr).toMatch(/no intact backup left/);
    expect(readdirSync('bk')).toEqual(['.lock']);
    await start();
    await expectCurrent(await backUp());
  });

  it('does not make the older images trusted again', async () => {
    await ok('set data --checksums off');
    await backUp();
    for (const leg of ['a.img', 'b.img']) overwrite(leg, MIB, 'untracked');
    await ok('backup remove', (await backUp('--compare', 13)).image);
    await expectCurrent(await backUp('', 13));
  });
});

it('does not fall back to an image from before a comparison if the newest one was modified', async () => {
  await ok('set data --checksums off');
  await backUp();
  for (const leg of ['a.img', 'b.img']) overwrite(leg, MIB, 'untracked');
  utimesSync((await backUp('--compare', 13)).image, 1, 1);
  const { stdout } = await dmio('--json backup create data bk');
  await expectCurrent(JSON.parse(stdout) as BackupReport);
});

it('backs up a device that is named like a verb', async () => {
  await ok('create ls --mirror c.img d.img --size 4M --assume-clean');
  await ok('backup create ls bk');
  expect(await listBackups()).toMatchObject([{ name: 'ls' }]);
});

describe('the directory', () => {
  it('cannot redirect a write through a link, or block the backup with a FIFO', async () => {
    writeFileSync('victim', 'secret');
    mkdirSync('bk');
    for (const name of ['', '.checksums', '.json', '.json.tmp', '.probe'])
      symlinkSync(path('victim'), `bk/next.part${name}`);
    await backUp();
    const { image } = await backUp('--keep 1');
    // The work image of a filesystem without reflinks, with a second name outside the directory.
    const work = existsSync('bk/next.part') ? 'bk/next.part' : image;
    linkSync(work, 'other');
    const content = new FileImage('other');
    symlinkSync(path('victim'), 'bk/link.img');
    execFileSync('sh', ['-c', 'touch bk/link.img.json bk/fifo.img && mkfifo bk/fifo.img.json']);
    await write(2, 0, 1);
    const report = await backUp('--keep 1');
    expect(report.warnings).toHaveLength(2);
    await expectCurrent(report);
    expect(content.matches()).toBe(true);
    rmSync('bk/.lock');
    symlinkSync(path('missing'), 'bk/.lock');
    await expectError({ code: 'io', message: /not a regular file/ }, 'backup data bk');
    expect([readFileSync('victim', 'utf8'), existsSync('missing')]).toEqual(['secret', false]);
  });

  it('may reject flock and the fsync of a directory, and round timestamps', async () => {
    const isInside = (fd: number) => readlinkSync(`/proc/self/fd/${fd}`).startsWith(path('bk'));
    const file = await open('a.img');
    await file.close();
    const [calls, handles] = [systemCalls(), Object.getPrototypeOf(file) as FileHandle];
    const flock = calls.flock.bind(calls);
    const sync = Reflect.get<FileHandle, 'sync'>(handles, 'sync');
    calls.flock = (fd, operation) => (isInside(fd) ? ERRNO.EOPNOTSUPP : flock(fd, operation));
    handles.sync = async function (this: FileHandle) {
      if (!isInside(this.fd) || !(await this.stat()).isDirectory()) return sync.call(this);
      throw Object.assign(new Error(), { code: 'EINVAL' });
    };
    try {
      const { image } = await backUp();
      const seconds = Math.floor(statSync(image).mtimeMs / 2000) * 2;
      utimesSync(image, seconds, seconds);
      expect(await backUp()).toMatchObject({ incremental: true, warnings: [] });
      const other = await BackupDirectory.open(path('bk'));
      await expectError({ code: 'busy' }, 'backup data bk').finally(() => other.close());
    } finally {
      [calls.flock, handles.sync] = [flock, sync];
    }
  });
});

describe('dmio backup', () => {
  it('does not leave the image in the page cache', async () => {
    const { image } = await backUp();
    const args = ['--bytes', '--noheadings', '--output', 'RES', image];
    expect(Number(execFileSync('fincore', args, { encoding: 'utf8' }))).toBeLessThan(MIB);
  });

  it('needs no preparation, and then reads only the changes', async () => {
    const first = await backUp();
    expect(first).toMatchObject({ incremental: false, readBytes: 4 * MIB, warnings: [] });
    expect(statSync(first.image)).toMatchObject({ size: DEVICE_BYTES, mode: 0o100600 });
    await write(2, 8, 1);
    await expectIo('data', 'write -P 0 0 2M', 'flush');
    const second = await backUp();
    expect(second).toMatchObject({ incremental: true, readBytes: 3 * MIB, writtenBytes: 3 * MIB });
    await expectCurrent(second);
    expect(statSync(second.image).blocks * 512).toBeLessThan(4 * MIB);
    expect((await listCheckpoints()).map(({ kind }) => kind)).toEqual(['bookmark', 'bookmark']);
  });

  it('keeps the newest images and their bookmarks, and leaves other files alone', async () => {
    await backUp();
    writeFileSync('bk/other.img', 'not a backup');
    const reports = [];
    for (let i = 0; i < 5; i += 1) {
      await write(i + 2, i, 1);
      const report = await backUp('--keep 2');
      expect(report.readBytes).toBe(MIB);
      await expectCurrent(report);
      reports.push(report);
    }
    const kept = reports.slice(-2).map(({ image }) => image);
    expect(listImages(path('bk'))).toEqual([...kept, path('bk/other.img')]);
    // Without reflinks, the work image needs a third bookmark.
    expect(await listCheckpoints()).toHaveLength(reports.at(-1)?.reflinked === true ? 2 : 3);
  });

  it('keeps two directories incremental when they are updated at different rates', async () => {
    await backUp('--keep 1');
    for (const byte of [2, 3]) {
      await write(byte, byte, 1);
      await ok('backup data often --keep 1');
    }
    const report = await backUp('--keep 1');
    expect(report).toMatchObject({ incremental: true, readBytes: 2 * MIB });
    await expectCurrent(report);
  });

  it('does not reuse an expired image that is still open', async () => {
    const fd = openSync((await backUp()).image, 'r');
    const content = readLegData('a.img');
    await write(2, 0, 1);
    await backUp('--keep 1');
    await backUp('--keep 1');
    expect(readFileSync(fd).equals(content)).toBe(true);
    closeSync(fd);
  });

  it('takes a file that supports no lease for one that is in use', () => {
    const fd = openSync('/dev/null', 'r');
    expect(systemCalls().isOpenElsewhere(fd)).toBe(true);
    closeSync(fd);
  });

  it('does not write to an expired image that was opened just as it became the work image', async () => {
    await backUp();
    const { image } = await backUp('--keep 1');
    // A filesystem with reflinks has no work image between backups.
    const fd = openSync(existsSync('bk/next.part') ? 'bk/next.part' : image, 'r');
    await write(2, 0, 1);
    await expectCurrent(await backUp());
    expect(readFileSync(fd)[0]).toBe(1);
    closeSync(fd);
  });

  it('backs up an existing snapshot, even one that is older than the last backup', async () => {
    await ok('snapshot create data@mon');
    const content = readLegData('a.img');
    await write(2, 3, 2);
    await backUp();
    await backUp('--keep 1');
    const { stdout } = await dmio('--json backup data@mon bk');
    expect(readFileSync((JSON.parse(stdout) as BackupReport).image).equals(content)).toBe(true);
    expect(await listCheckpoints()).toContainEqual(expect.objectContaining({ kind: 'snapshot' }));
    await expectError({ code: 'no-snapshot' }, 'backup data@tue bk');
  });

  it('never removes an image in favor of one with older content', async () => {
    await ok('snapshot create data@old');
    await write(2, 0, 1);
    const { image } = await backUp();
    await expectError(
      { code: 'would-lose-data', message: /Omit --keep/ },
      'backup data@old bk --keep 1',
    );
    expect(listImages(path('bk'))).toEqual([image]);
    expect((await dmio('backup data@old bk')).code).toBe(0);
    await write(3, 1, 1);
    const newest = await backUp('--keep 2');
    expect(listImages(path('bk'))).toEqual([image, newest.image]);
    await ok('snapshot create data@new');
    await ok('backup data@new bk --keep 1');
    expect(listImages(path('bk'))).toHaveLength(1);
    await expectCurrent(await backUp('--keep 1'));
  });

  it('explains why it reads everything if the bookmark is gone, even if its name is reused', async () => {
    const { snapshot } = await backUp();
    await ok(`snapshot remove data@${snapshot.id}`);
    await write(2, 0, 1);
    await ok(`snapshot create data@${snapshot.name} --bookmark`);
    const report = await backUp();
    expect(report.incremental).toBe(false);
    expect(report.stderr).toMatch(/warning: reading the whole device/);
    await expectCurrent(report);
  });

  it('stays incremental when the mirror is assembled on a daemon that does not know it', async () => {
    await backUp();
    await ok('remove data');
    await stop();
    rmSync('state', { recursive: true });
    await start();
    await ok('assemble a.img b.img');
    expect((await status()).transfers).toMatchObject([{ kind: 'backup', peer: null }]);
    await write(2, 0, 1);
    expect(await backUp()).toMatchObject({ incremental: true, readBytes: MIB });
    expect((await status()).transfers).toMatchObject([{ peer: path('bk') }]);
  });

  it('respects the bandwidth limit', async () => {
    expect((await backUp('--bandwidth-limit 8M')).durationMs).toBeGreaterThanOrEqual(400);
  });

  it('refuses the directory of another device, even one with the same name', async () => {
    const { image } = await backUp();
    await ok('remove data');
    await ok('create data --mirror c.img d.img --size 16M');
    await expectError(
      { code: 'would-lose-data', message: /another device/ },
      'backup data bk --keep 1',
    );
    expect(listImages(path('bk'))).toEqual([image]);
    expect(await status()).toMatchObject({ snapshots: null, transfers: [{ dataTimeMs: null }] });
  });

  it('refuses a remote address instead of creating a local directory', async () => {
    const before = readdirSync('.');
    const remote = ['nas:/bk', 'me@nas:bk', 'ssh://nas/bk', '//nas.invalid/bk', '\\\\nas\\bk'];
    for (const args of [...remote.map((one) => [one]), ['nas:/bk', '--dry-run']])
      await expectError({ code: 'bad-argument', message: /remote/ }, 'backup create data', ...args);
    expect(readdirSync('.')).toEqual(before);
    await ok('backup create data ./at-12:00');
  });

  it('counts neither a damaged nor a removed image as the newest copy', async () => {
    const backUpTo = async (): Promise<BackupReport> =>
      JSON.parse(await ok('--json backup create data link')) as BackupReport;
    const getTransfer = async () => (await status()).transfers[0];
    mkdirSync('bk');
    symlinkSync('bk', 'link');
    const [first, second] = [await backUpTo(), await backUpTo()];
    overwrite(second.image, 0, 'x');
    await dmio('verify bk');
    await restart();
    expect(await getTransfer()).toMatchObject({
      dataTimeMs: first.snapshot.timeMs,
      errorCode: 'bad-image',
    });
    expect((await status()).conditions).toMatchObject([{ code: 'job-failed' }]);
    overwrite(second.image, 0, '\x01');
    await ok('verify', second.image);
    expect(await getTransfer()).toMatchObject({ dataTimeMs: second.snapshot.timeMs, error: null });
    await ok('backup remove', second.image);
    expect(await getTransfer()).toMatchObject({ dataTimeMs: first.snapshot.timeMs, error: null });
    overwrite(first.image, 0, 'x');
    await dmio('restore', first.image, 'data');
    expect(await getTransfer()).toMatchObject({ dataTimeMs: null, errorCode: 'bad-image' });
  });

  it('keeps the time of the newest copy when the older of two rotating disks is verified', async () => {
    await ok('backup create data bk');
    renameSync('bk', 'older');
    await ok('backup create data bk');
    const { transfers } = await status();
    rmSync('bk', { recursive: true });
    renameSync('older', 'bk');
    await ok('verify bk');
    expect((await status()).transfers).toMatchObject([{ dataTimeMs: transfers[0]?.dataTimeMs }]);
  });

  it('refuses bad input before it changes anything', async () => {
    await expectError({ code: 'no-device' }, 'backup nothing bk');
    await expectError({ code: 'io', message: /not a directory/ }, 'backup data a.img');
    for (const option of ['--keep 0', '--bandwidth-limit 50', '--max-age 2', '--forget'])
      await expectError({ code: 'bad-argument' }, `backup data bk ${option}`);
    await expectError({ code: 'bad-argument' }, 'snapshot create data --label dmio-backup');
    await expectError({ code: 'no-device' }, 'backup nothing bk --if-active');
    expect(existsSync('bk')).toBe(false);
    expect((await status()).snapshots).toBeNull();
  });
});

describe('damage', () => {
  it('is found by verify without a daemon, in data, in holes and as new holes', async () => {
    const { image } = await backUp();
    await stop();
    await ok('verify', image);
    overwrite(image, 4096, 'x');
    overwrite(image, 10 * MIB, 'x');
    execFileSync('fallocate', ['--punch-hole', '--offset', '1M', '--length', '8K', image]);
    const { code, stdout } = await dmio('--json verify', image);
    expect(code).toBe(13);
    expect(JSON.parse(stdout)).toMatchObject({
      wrong: [
        { byte: 4096, bytes: 4096 },
        { byte: MIB, bytes: 8192 },
        { byte: 10 * MIB, bytes: 4096 },
      ],
    });
    truncateSync(image, MIB);
    await expectError({ code: 'bad-image', message: /size/ }, 'verify', image);
    rmSync(`${image}.checksums`);
    await expectError({ code: 'bad-image', message: /checksums is missing/ }, 'verify', image);
    writeFileSync(`${image}.json`, '{');
    await expectError({ code: 'bad-image', message: /json is invalid/ }, 'verify', image);
  });

  it('is found if the data and its checksums were both zeroed, and does not spread', async () => {
    const { image } = await backUp();
    const zero = 'fallocate -p -l 4M "$0" && fallocate -p -l 4K "$0.checksums"';
    execFileSync('sh', ['-c', `touch -r "$0" time && ${zero} && touch -r time "$0"`, image]);
    await expectError({ code: 'bad-image', message: /checksums is corrupt/ }, 'verify', image);
    await expectError({ code: 'bad-image' }, 'restore', image, 'data');
    await expectCurrent(await backUp());
  });

  it.each(['verify IMAGE', 'verify bk', 'restore IMAGE data'])(
    'that %s has found is listed until the image passes again',
    async (line) => {
      const { image } = await backUp();
      execFileSync('cp', ['-a', image, 'good']);
      corrupt(image, MIB);
      await expectError({ code: 'bad-image' }, 'restore a.img data');
      expect((await dmio(line.replace('IMAGE', image))).code).toBe(13);
      expect(await ok('backup ls bk')).toContain(' damaged ');
      execFileSync('cp', ['-a', 'good', image]);
      await ok('verify', image);
      expect(await listBackups()).toMatchObject([{ isDamaged: false }]);
      expect(existsSync('.suspect')).toBe(false);
    },
  );

  it('does not survive in the work image, even if the damaged image is removed', async () => {
    await backUp();
    const { image } = await backUp('--keep 1');
    // A filesystem with reflinks has no work image between backups.
    const hasWork = existsSync('bk/next.part');
    for (const file of hasWork ? [image, 'bk/next.part'] : [image]) corrupt(file, MIB);
    expect((await dmio('verify bk')).code).toBe(13);
    expect((await dmio('backup remove', image)).code).toBe(0);
    await expectCurrent(await backUp('', hasWork ? 13 : 0));
    expect(await backUp()).toMatchObject({ comparedBytes: 0, warnings: [] });
  });

  it('keeps an image from displacing an intact one', async () => {
    const [intact, damaged] = [await backUp(), await backUp()];
    corrupt(damaged.image, MIB);
    await dmio('verify', damaged.image);
    const report = await backUp('--keep 2');
    await expectCurrent(report);
    expect(listImages(path('bk'))).toContain(intact.image);
    expect((await backUp('--keep 2')).removed).toEqual([intact.image, damaged.image]);
    expect(readdirSync('bk').join()).not.toMatch(/damaged|suspect/);
  });

  describe('in a read-only directory', () => {
    needs('enforced file modes');

    it('is reported with a warning that it cannot be recorded', async () => {
      const [intact, damaged] = [await backUp(), await backUp()];
      corrupt(damaged.image, MIB);
      execFileSync('chmod', ['-R', 'a=rX', 'bk']);
      execFileSync('chmod', ['a+x', '.', '..']);
      await withEnforcedFileModes(() => ok('verify', intact.image));
      const { code, stderr } = await withEnforcedFileModes(() => dmio('verify bk'));
      chmodSync('bk', 0o700);
      expect([code, stderr]).toEqual([13, expect.stringMatching(/cannot record.*--compare/)]);
    });
  });

  it('is found in any image of a directory', async () => {
    const [first, second, third] = [await backUp(), await backUp(), await backUp()];
    await stop();
    expect((await ok('verify bk')).match(/no corruption found/g)).toHaveLength(3);
    overwrite(first.image, 0, 'x');
    writeFileSync(`${second.image}.json`, '{');
    const { code, stdout } = await dmio('verify bk --json');
    expect(code).toBe(13);
    expect(JSON.parse(stdout)).toMatchObject({
      images: [
        { image: first.image, wrong: [{ byte: 0 }] },
        { image: second.image, error: expect.stringContaining('is invalid') as string },
        { image: third.image, wrong: [], error: null },
      ],
    });
    mkdirSync('empty');
    await expectError({ code: 'no-snapshot' }, 'verify empty');
  });

  it('in an old image does not return after a comparison, even one that a wrong clock made due', async () => {
    const { image } = await backUp('--keep 2');
    const comparedTimeMs = Date.now() + 3650 * DAY_MS;
    editManifest((await backUp('--keep 2')).image, () => ({ comparedTimeMs }));
    corrupt(image, MIB);
    expect((await backUp('--keep 2 --compare-every 30d')).comparedBytes).toBe(4 * MIB);
    for (let i = 0; i < 3; i += 1) await expectCurrent(await backUp('--keep 2'));
  });

  it('does not spread from an image that has been written', async () => {
    overwrite((await backUp()).image, 0, 'journal replay');
    const report = await backUp();
    expect(report.stderr).toMatch(/has been modified/);
    await expectCurrent(report);
  });

  it('is suspected only once in a directory that was copied without its times', async () => {
    await backUp();
    await backUp();
    execFileSync('sh', ['-c', 'mv bk old && cp -r old bk']);
    const report = await backUp();
    expect(report.warnings).toEqual([expect.stringContaining('without its modification time')]);
    await expectCurrent(report);
  });

  it('is repaired and reported by --compare, which then removes no image', async () => {
    corrupt((await backUp()).image, MIB);
    const report = await backUp('--compare --keep 1', 13);
    expect(JSON.parse(report.stderr)).toMatchObject({ error: { code: 'bad-image' } });
    expect(listImages(path('bk'))).toHaveLength(2);
    await expectCurrent(report);
  });

  it('from an untracked write is found by --compare-every, and never returns', async () => {
    await ok('set data --checksums off');
    await backUp('--keep 2');
    await backUp('--keep 2');
    for (const leg of ['a.img', 'b.img']) overwrite(leg, MIB, 'untracked');
    const { image, mismatchedBytes } = await backUp('--keep 2 --compare-every 30d');
    expect(mismatchedBytes).toBe(0);
    editManifest(image, () => ({ comparedTimeMs: Date.now() - 31 * DAY_MS }));
    const report = await backUp('--keep 2 --compare-every 30d', 13);
    expect(report.mismatchedBytes).toBe(4096);
    expect(JSON.parse(report.stderr)).toMatchObject({ error: { code: 'untracked-change' } });
    // Without reflinks, these backups reuse images from before the repair.
    for (let i = 0; i < 4; i += 1) await expectCurrent(await backUp('--keep 2'));
  });
});

describe('a recurring transfer', () => {
  const watch = () =>
    followAlerts({ call: (name, args) => call(path('control.sock'), name, args) });

  it.each(['backup', 'replication'] as const)(
    'raises alerts when a %s stops, fails and catches up',
    async (kind) => {
      const report = (outcome: Parameters<typeof call<'transfer-report'>>[2]['outcome']) =>
        call(path('control.sock'), 'transfer-report', { name: 'data', kind, peer: 'far', outcome });
      await report({ code: 'succeeded', dataTimeMs: Date.now() - 3 * DAY_MS });
      await restart();
      expect(await ok('status')).toMatch(/far is OVERDUE[^]*far: the newest copy is 3 days old/);
      const alerts = watch();
      expect((await alerts.next()).value).toMatchObject([{ kind: 'job-overdue', device: 'data' }]);
      await report({ code: 'failed', error: 'first' });
      await report({ code: 'failed', error: 'second' });
      expect((await alerts.next()).value).toMatchObject([{ kind: 'transfer-failed' }]);
      expect((await status()).transfers).toMatchObject([{ overdue: true, error: 'second' }]);
      await report({ code: 'succeeded', dataTimeMs: Date.now() });
      // Any event makes the monitor poll at once.
      await ok('snapshot create data');
      expect((await alerts.next()).value).toMatchObject([{ kind: 'safe' }]);
    },
  );

  it('is overdue if its time lies far in the future', async () => {
    const outcome = { code: 'succeeded', dataTimeMs: Date.now() + 3650 * DAY_MS } as const;
    const report = { name: 'data', kind: 'backup', peer: 'far', outcome } as const;
    await call(path('control.sock'), 'transfer-report', report);
    expect((await status()).transfers).toMatchObject([{ overdue: true }]);
  });

  it('makes the first backup of a degraded mirror', async () => {
    await ok('leg fail data b.img');
    const { snapshot } = await backUp();
    expect((await status()).transfers).toMatchObject([{ dataTimeMs: snapshot.timeMs }]);
  });

  it('remembers --max-age, records a failure, and can be forgotten', async () => {
    await backUp('--max-age 8d');
    const { snapshot } = await backUp();
    const entry = { kind: 'backup', peer: path('bk'), dataTimeMs: snapshot.timeMs, overdue: false };
    expect((await status()).transfers).toMatchObject([
      { ...entry, maxAgeSeconds: 8 * 86400, error: null },
    ]);
    rmSync('bk', { recursive: true });
    writeFileSync('bk', '');
    await expectError({ code: 'io' }, 'backup data bk --max-age off');
    const error = expect.stringMatching(/not a directory/) as string;
    expect((await status()).transfers).toMatchObject([{ ...entry, maxAgeSeconds: null, error }]);
    await ok('backup data bk --forget');
    await restart();
    expect((await status()).transfers).toEqual([]);
  });
});
