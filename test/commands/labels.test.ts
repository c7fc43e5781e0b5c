// Tests the label in front of the data of a disk (core/mirror/format.md), on loop devices.
import { readdirSync, readFileSync, rmSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { isWriteOp } from '../../core/block/op.ts';
import { LABEL_SECTORS } from '../../core/mirror/format/layout.ts';
import { FileDevice } from '../../daemon/host/files/file-device.ts';
import { needs } from '../support/capabilities.ts';
import { captureDirectory, FileImage } from '../support/daemon/file-image.ts';
import {
  MIB,
  createSparseFile,
  dmio,
  examine,
  expectIo,
  expectPattern,
  expectRefused,
  exportUri,
  followRefusal,
  ok,
  overwrite,
  path,
  readLegData,
  restart,
  start,
  status,
  stop,
  waitForSync,
  write,
} from '../support/daemon/in-process.ts';
import { serveWithBadSector } from '../support/process/bad-sector.ts';
import { runOrThrow, runProgram, runSync } from '../support/process/run.ts';

const RECORD_OFFSETS = [4096, MIB / 2];
/** Only the node engine sends every write through a `FileDevice` of this thread, where a test can intercept it. */
const OBSERVABLE_WRITES = 'engine = "node"';

const loops: string[] = [];
afterEach(async () => {
  await stop();
  if (loops.length > 0) runProgram('losetup', '--detach', ...loops.splice(0).reverse());
});

function attach(file: string, ...options: readonly string[]): string {
  const loop = runProgram('losetup', '--find', '--show', ...options, file);
  loops.push(loop);
  return loop;
}

function createDisk(name: string, mib = 8, ...options: readonly string[]): string {
  createSparseFile(name, mib * MIB);
  return attach(path(name), ...options);
}

/** Reads past the page cache of the loop device, which the daemon bypasses too. */
function readMib(disk: string, mib: number): Buffer {
  const range = ['bs=1M', `skip=${mib}`, 'count=1'];
  runProgram('dd', `if=${disk}`, `of=${path('mib')}`, ...range, 'iflag=direct');
  return readFileSync('mib');
}

function expectMib(disk: string, mib: number, byte: number): void {
  expect(readMib(disk, mib).equals(Buffer.alloc(MIB, byte))).toBe(true);
}

function probe(disk: string): string {
  return runSync('.', 'blkid', '-p', disk).stdout.replace(`${disk}:`, '').trim();
}

const listLabels = async () => (await status()).legs.map(({ label }) => label);
const listStates = async () => (await status()).legs.map(({ state }) => state);

/** Creates the mirror `data` on two new disks, and fills its first MiB with 7. */
async function createMirror(config = '', mib = 8): Promise<[string, string]> {
  const [a, b] = [createDisk('a', mib), createDisk('b', mib)];
  await start(config);
  await ok(`create data --mirror ${a} ${b} --snapshot-space 0`);
  await write(7, 0, 1);
  return [a, b];
}

/** Like `createMirror`, but the first disk keeps its data, and is therefore plain. */
async function createFromPlainDisk(more = ''): Promise<[string, string]> {
  const [a, b] = [createDisk('a'), createDisk('b')];
  writeFileSync(a, Buffer.alloc(2 * MIB, 7));
  await start();
  await ok(`create data --mirror ${a} ${b} --from ${a} ${more}`);
  await waitForSync();
  return [a, b];
}

/** Runs the one command that the status gives for the plain disks. */
async function followLabelAdvice(): Promise<void> {
  await ok((await status()).labelAdvice?.command?.replace('dmio ', '') ?? 'no command');
  await waitForSync();
}

describe('a new disk', () => {
  needs('loop devices');

  it.each(['node', 'auto'])('holds its data behind a label (engine %s)', async (engine) => {
    const [a, b] = await createMirror(`engine = "${engine}"`);
    const c = createDisk('c');
    await ok(`leg add data ${c}`);
    await waitForSync();
    await restart();
    await expectPattern(7, 0, 1);
    await ok('scrub data --dry-run');
    expect(await listLabels()).toEqual(['present', 'present', 'present']);
    expect((await status()).labelAdvice).toBeUndefined();
    await ok('remove data');
    for (const disk of [a, b, c]) {
      expect(probe(disk)).toBe('PTTYPE="PMBR"');
      expectMib(attach(disk, '--read-only', '--offset', '1M'), 0, 7);
      expect((await examine(disk)).superblock?.dataOffsetBytes).toBe(MIB);
      expect(await ok(`verify ${disk}`)).toContain('1 MiB');
    }
    await ok(`assemble --scan ${a} ${b} ${c}`);
    expect(await listStates()).toEqual(['in-sync', 'in-sync', 'in-sync']);
    await expectPattern(7, 0, 1);
  });

  it('can have 4 KiB sectors', async () => {
    const disks = ['a', 'b'].map((name) => createDisk(name, 8, '--sector-size', '4096'));
    await start();
    await ok('create data --mirror', ...disks);
    await write(7, 0, 1);
    await restart();
    expect(await listStates()).toEqual(['in-sync', 'in-sync']);
    for (const disk of disks) expectMib(disk, 1, 7);
  });

  it('gets a bitmap resync when it returns', async () => {
    const [, b] = await createMirror();
    await ok(`leg fail data ${b}`);
    await write(8, 2, 1);
    const report = JSON.parse(await ok(`leg re-add data ${b} --json`)) as object;
    expect(report).toHaveProperty('outOfSyncBytes', expect.any(Number));
    expect(Reflect.get(report, 'outOfSyncBytes')).toBeLessThan(4 * MIB);
    await waitForSync();
    expectMib(b, 3, 8);
  });

  it.each(['dos', 'gpt'])('becomes an ordinary partition at 1 MiB (%s)', async (table) => {
    const [a] = await createMirror();
    const sectors = Number((await status()).sizeBytes) / 512;
    await ok('remove data');
    await ok(`zero-superblock ${a}`);
    expect(probe(a)).toBe('');
    runProgram(
      'sh',
      '-c',
      `echo 2048,${sectors} | sfdisk --no-reread --no-tell-kernel -X ${table} ${a}`,
    );
    const [first = '', size = ''] = runProgram('partx', '-rgo', 'START,SIZE', '-b', a).split(' ');
    expect(Number(size)).toBe(sectors * 512);
    expectMib(attach(a, '--offset', String(Number(first) * 512)), 0, 7);
  });

  it('hides its filesystem, which a new mirror can keep even after zero-superblock', async () => {
    const [a, b] = await createMirror();
    await ok('remove data');
    runProgram('mkfs.ext4', '-qF', '-E', `offset=${MIB}`, a, '4M');
    expect(probe(a)).toBe('PTTYPE="PMBR"');
    for (const disk of [a, b]) await ok(`zero-superblock ${disk}`);
    const content = readMib(a, 1);
    await expectRefused(5, /contains a filesystem \(ext4\)/, `create data --mirror ${a}`);
    await ok(`create data --mirror ${a} ${b} --from ${a} --force`);
    await waitForSync();
    expect(await listLabels()).toEqual(['present', 'present']);
    expect(readMib(b, 1).equals(content)).toBe(true);
  });

  it('names a loop device in the advice for content that is too large', async () => {
    const [a] = await createMirror();
    await ok('remove data');
    runProgram('mkfs.ext4', '-qF', '-E', `offset=${MIB}`, a, '6M');
    await ok(`zero-superblock ${a}`);
    const advice = /resize2fs LOOP 4096K. LOOP is the output of: losetup .* -o 1M /;
    await expectRefused(5, advice, `create data --mirror ${a} --from ${a} --size 4M`);
  });

  it('is assembled from an image in a file', async () => {
    await createMirror();
    await ok('remove data');
    await ok('assemble a b');
    await write(8, 1, 1);
    await restart();
    await expectIo('data', 'read -P 7 0 1M', 'read -P 8 1M 1M');
    expect(readFileSync('b')[2 * MIB]).toBe(8);
  });

  it('gets a label through the dmiod that exports it, whereas a file does not', async () => {
    const disk = createDisk('a');
    createSparseFile('b', 8 * MIB);
    await start();
    await ok(`create disk --linear ${disk}`);
    await ok('create file --linear b');
    await ok(`create data --mirror ${exportUri('disk')} ${exportUri('file')}`);
    await write(7, 0, 1);
    await ok('scrub data --dry-run');
    expect(await listLabels()).toEqual(['present', undefined]);
    expectMib(disk, 1, 7);
    expect(readFileSync('b')[0]).toBe(7);
  });
});

describe('an enlarged disk', () => {
  needs('loop devices');

  /** Fills the added space, so that only the label can say where the disk used to end. */
  function enlarge(name: string, disk: string, mib: number): void {
    truncateSync(name, mib * MIB);
    overwrite(name, mib * MIB - 4096, 'old data');
    runProgram('losetup', '--set-capacity', disk);
  }

  it('is assembled without a record, before and after a growth', async () => {
    const [a, b] = await createMirror();
    for (const mib of [12, 16]) {
      enlarge('a', a, mib);
      enlarge('b', b, mib);
      await ok('remove data');
      await ok(`assemble ${a} ${b}`);
      expect(await listStates()).toEqual(['in-sync', 'in-sync']);
      await ok('resize data');
      expect(Number((await status()).sizeBytes)).toBeGreaterThan((mib - 2) * MIB);
      await expectIo('data', 'read -P 7 0 1M', `read -P 0 1M ${mib - 3}M`);
    }
    await ok('scrub data --dry-run');
  });

  it('is assembled without a record after a power cut that follows the update of its label', async () => {
    const [a, b] = await createMirror(OBSERVABLE_WRITES);
    enlarge('a', a, 12);
    enlarge('b', b, 12);
    let labelWrites = 0;
    let image: Buffer | undefined;
    const { submit } = FileDevice.prototype;
    FileDevice.prototype.submit = function (bio) {
      if (isWriteOp(bio.op) && this.name === a) {
        if (bio.sector < LABEL_SECTORS) labelWrites += 1;
        else if (labelWrites > 0) image ??= readFileSync('a');
      }
      submit.call(this, bio);
    };
    await ok('resize data').finally(() => (FileDevice.prototype.submit = submit));
    await ok('remove data');
    writeFileSync('cut', image ?? '');
    await ok(`assemble ${attach(path('cut'))} --read-only --degraded`);
    await expectPattern(7, 0, 1);
  });
});

describe('a damaged label', () => {
  needs('loop devices');

  it.each(RECORD_OFFSETS)('is repaired if the record at byte %d is invalid', async (offset) => {
    const [a, b] = await createMirror();
    await ok('remove data');
    const label = readMib(a, 0);
    overwrite(a, offset + 30, 'x');
    await ok(`assemble ${a} ${b}`);
    await write(8, 1, 1);
    expect(await listStates()).toEqual(['in-sync', 'in-sync']);
    expect(readMib(a, 0).equals(label)).toBe(true);
  });

  it.each([0, 8, 100])('is repaired if sector %d cannot be read', async (sector) => {
    await createMirror();
    await ok('remove data');
    const server = await serveWithBadSector(path('a'), sector);
    server.damage();
    await ok(`assemble ${server.uri} b`);
    await write(8, 1, 1);
    expect(await listStates()).toEqual(['in-sync', 'in-sync']);
    expect(server.isDamaged()).toBe(false);
  });
});

describe('a replacement disk that is too small', () => {
  needs('loop devices');

  it('gets a label after the commands that the refusal prints', async () => {
    const [a, b, c] = [createDisk('a', 64), createDisk('b', 64), createDisk('c', 61)];
    await start();
    await ok(`create data --mirror ${a} ${b} --snapshot-space 16M`);
    await followRefusal(`leg replace data ${b} ${c}`);
    expect(probe(c)).toBe('PTTYPE="PMBR"');
  });
});

describe('an overwritten label', () => {
  needs('loop devices');

  const REUSES = {
    'mkfs.ext4': 'mkfs.ext4 -qF -E nodiscard DISK 4M',
    mkswap: 'mkswap -f DISK 4096',
    wipefs: 'wipefs -a DISK',
    sfdisk: 'echo 2048,2048 | sfdisk --no-reread --no-tell-kernel -X dos DISK',
  };

  /** Runs a program on the disk, and returns what the disk holds then. */
  function reuse(disk: string, program: keyof typeof REUSES): FileImage {
    runProgram('sh', '-c', `${REUSES[program].replace('DISK', disk)} && sync ${disk}`);
    return new FileImage(disk);
  }

  it.each(Object.keys(REUSES) as (keyof typeof REUSES)[])(
    'keeps the daemon from writing to the disk after %s',
    async (program) => {
      const [a] = await createMirror();
      await stop();
      const content = reuse(a, program);
      await start();
      await write(8, 1, 1);
      await expectRefused(5, /--force/, `leg re-add data ${a}`);
      expect(content.matches('a')).toBe(true);
      expect((await status()).conditions[0]?.command).toBe(`dmio leg re-add data ${a} --force`);
      await ok(`leg re-add data ${a} --force`);
      await waitForSync();
      await restart();
      expect(await listStates()).toEqual(['in-sync', 'in-sync']);
      expect(probe(a)).toBe('PTTYPE="PMBR"');
      expectMib(a, 1, 7);
    },
  );

  it('is not the result of a disk ID, which Windows writes unasked', async () => {
    const [a] = await createMirror();
    await stop();
    runProgram('sh', '-c', `printf 1234 | dd of=${a} bs=1 seek=440 conv=fsync status=none`);
    await start();
    expect(await listStates()).toEqual(['in-sync', 'in-sync']);
  });

  it('on every disk leads to advice that adopts a disk with intact data', async () => {
    const [a, b] = await createMirror();
    await restart();
    await stop();
    reuse(a, 'mkfs.ext4');
    runProgram('sh', '-c', `printf x | dd of=${a} bs=1M seek=1 conv=fsync status=none`);
    reuse(b, 'wipefs');
    await start();
    expect((await status()).conditions[0]?.command).toMatch(new RegExp(`--adopt ${b}$`));
  });

  it('is left alone by zero-superblock', async () => {
    const [a] = await createMirror();
    await ok('remove data');
    reuse(a, 'sfdisk');
    const head = readMib(a, 0);
    await ok(`zero-superblock ${a}`);
    expect(readMib(a, 0).equals(head)).toBe(true);
  });

  it('protects a disk that had failed before', async () => {
    const [a] = await createMirror();
    await ok(`leg fail data ${a}`);
    await stop();
    const content = reuse(a, 'mkfs.ext4');
    await start();
    await write(8, 1, 1);
    await expectRefused(5, /has lost its label/, `leg re-add data ${a}`);
    await stop();
    expect(content.matches('a')).toBe(true);
  });

  it('on every disk leaves the data to --read-only and --adopt', async () => {
    const [a, b] = await createMirror();
    await ok('remove data');
    const contents = [reuse(a, 'wipefs'), reuse(b, 'wipefs')];
    await expectRefused(5, /--adopt/, `assemble ${a} ${b}`);
    await ok(`assemble ${a} ${b} --read-only`);
    await expectPattern(7, 0, 1);
    await ok('remove data');
    expect(contents.map((content, i) => content.matches(i ? 'b' : 'a'))).toEqual([true, true]);
    await ok(`assemble ${a} ${b} --adopt ${b}`);
    await write(8, 1, 1);
    await restart();
    await expectPattern(7, 0, 1);
    expect([probe(a), probe(b)]).toEqual(['', 'PTTYPE="PMBR"']);
  });
});

describe('a plain disk', () => {
  needs('loop devices');

  it('is healthy, and gets a label with the command that the status prints', async () => {
    const [a] = await createFromPlainDisk();
    expect(await listLabels()).toEqual(['absent', 'present']);
    expect(await ok('status')).toMatch(/^data is HEALTHY/);
    expect(await ok('status')).toContain(`dmio leg replace data ${a} ${a}\n`);
    await followLabelAdvice();
    await restart();
    expect(await listLabels()).toEqual(['present', 'present']);
    expect(probe(a)).toBe('PTTYPE="PMBR"');
    expectMib(a, 2, 7);
    expectMib(a, 3, 0);
    await ok('scrub data --dry-run');
    await expectRefused(5, /already part of/, `leg replace data ${a} ${a}`);
  });

  it('gets a label through the dmiod that exports it', async () => {
    const [a, b] = [createDisk('a'), createDisk('b')];
    writeFileSync(a, Buffer.alloc(MIB, 7));
    await start();
    await ok(`create a --linear ${a}`);
    await ok(`create b --linear ${b}`);
    const legs = `${exportUri('a')} ${exportUri('b')} --from ${exportUri('a')}`;
    await ok(`create data --mirror ${legs} --on-peer-loss wait-for-fence`);
    await waitForSync();
    await followLabelAdvice();
    expect((await status()).legs[0]?.errors.write).toBe(0);
    expect(await ok('events')).not.toContain('failed: ');
    await ok('scrub data --dry-run');
    expectMib(a, 1, 7);
  });

  it('is not rewritten while it is the only in-sync leg', async () => {
    const [a, b] = await createFromPlainDisk();
    await ok(`leg fail data ${b}`);
    const { devices } = JSON.parse(await ok('status --json')) as { devices: object[] };
    expect(devices).toMatchObject([{ labelAdvice: { command: null } }]);
    await expectRefused(5, /only up-to-date copy/, `leg replace data ${a} ${a}`);
    await expectPattern(7, 0, 2);
  });

  it('joins a mirror that leaves no room for a label', async () => {
    await createFromPlainDisk('--size 7M');
    const c = createDisk('c');
    await ok(`leg add data ${c}`);
    await waitForSync();
    expect(await listLabels()).toEqual(['no-room', 'no-room', 'no-room']);
    expect(await ok('status')).toMatch(/no room for a label on /);
    expectMib(c, 0, 7);
  });

  it('stays plain when a client writes a labeled leg into it', async () => {
    const [a] = await createFromPlainDisk();
    await ok(`create inner --mirror ${createDisk('inner', 3)} --snapshot-space 0`);
    await ok('remove inner');
    await copyToMirror('inner');
    await ok('remove data');
    truncateSync('a', 12 * MIB);
    runProgram('losetup', '--set-capacity', a);
    await ok(`assemble ${a} --degraded`);
    expect((await status()).legs[0]).toMatchObject({ state: 'in-sync', label: 'absent' });
  });

  async function copyToMirror(file: string): Promise<void> {
    await runOrThrow('nbdcopy', ['--flush', path(file), exportUri('data')]);
  }

  it('survives a power cut at each write of its conversion', async () => {
    const [a, b] = await createFromPlainDisk();
    // A cut can fall after the other disk has recorded the re-add, but before the first one has a superblock.
    // With automatic re-adds, the status gives the command for that only after the first attempt has been refused.
    await restart(`${OBSERVABLE_WRITES}\nauto-re-add = false`);
    await write(8, 2, 1);
    const plain = new FileImage('a', 3 * MIB);
    const cuts: FileImage[][] = [];
    const { submit } = FileDevice.prototype;
    FileDevice.prototype.submit = function (bio) {
      if (isWriteOp(bio.op) && [a, b].includes(this.name)) cuts.push(captureDirectory('.'));
      submit.call(this, bio);
    };
    await followLabelAdvice().finally(() => (FileDevice.prototype.submit = submit));

    let state: string | undefined;
    for (const [cut, images] of cuts.entries()) {
      await stop();
      restoreHost(images);
      // Writes that are submitted together see the same state, which needs only one check.
      const next = cuts[cut + 1];
      if (next?.length === images.length && next.every((image) => image.matches())) continue;
      // Other programs find either the label or the whole plain image.
      if (readLegData('a', 1)[0] === 7) expect(plain.matches()).toBe(true);
      await start('auto-re-add = false');
      await expectIo('data', 'read -P 7 0 2M', 'read -P 8 2M 1M');
      [state] = await listStates();
      if (state !== 'in-sync' && state !== 'resyncing') await followLegAdvice();
      await waitForSync();
      if ((await listLabels())[0] !== 'present') await followLabelAdvice();
      const data = (file: string): Buffer => readLegData(file, 5 * MIB).subarray(MIB);
      expect({ cut, isEqual: data('a').equals(data('b')) }).toEqual({ cut, isEqual: true });
      // The rest is an ordinary resync.
      if (state === 'resyncing') break;
    }
    expect(state).toBe('resyncing');
  }, 120_000);

  /** Runs the command for the inactive leg, and repeats it with `--force` if it asks for that. */
  async function followLegAdvice(): Promise<void> {
    const command =
      (await status()).conditions[0]?.command?.replace('dmio ', '') ?? 'wait data --in-sync';
    const { code, stderr } = await dmio(command);
    if (code === 0) return;
    expect(stderr).toContain('--force');
    await ok(command, '--force');
  }

  /** Returns the disks and the state directory to the moment of a cut. */
  function restoreHost(cut: readonly FileImage[]): void {
    for (const entry of readdirSync('state', { recursive: true, withFileTypes: true }))
      if (entry.isFile()) rmSync(join(entry.parentPath, entry.name));
    for (const image of cut) image.restore();
  }
});
