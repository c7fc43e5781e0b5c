// Tests TRIM and zeroing on disks with a real daemon. The disks are loop devices, which can both discard and
// zero. Bind mounts over their files in sysfs therefore deny those abilities. A private mount namespace
// would keep the filesystems of concurrent tests mounted.
import { readFileSync, statSync, writeFileSync } from 'node:fs';
import { basename, join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { needs } from '../support/capabilities.ts';
import { mountExport, mountSmallTmpfs } from '../support/process/faulty-leg.ts';
import { createNbdkit, type ServerProcess } from '../support/process/nbd-servers.ts';
import { describeOnEachEngine, dmio } from '../support/process/programs.ts';
import { runProgram, runSync } from '../support/process/run.ts';
import { shareDaemon } from '../support/process/shared-daemon.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

needs('loop devices', 'mounts');

const MIB = 2 ** 20;
const DISK_BYTES = 16 * MIB;
const DATA_BYTES = 12 * MIB;

interface Disk {
  readonly path: string;
  /** The file that holds the content. */
  readonly image: string;
  /** The files in the disk's queue directory that the daemon reads as 0. */
  readonly deniedLimits: readonly string[];
}

let dir = '';
const loops: string[] = [];
const mounts: string[] = [];
const servers: ServerProcess[] = [];

beforeEach(() => {
  dir = createTempDir();
});

afterEach(async () => {
  for (const path of mounts.splice(0)) runProgram('umount', path);
  for (const path of loops.splice(0)) runProgram('losetup', '-d', path);
  for (const server of servers.splice(0)) await server.kill();
});

function createUsedImage(name: string): string {
  writeFileSync(join(dir, name), Buffer.alloc(DISK_BYTES, 9));
  return join(dir, name);
}

function attachSsd(image: string, backingFile = image): Disk {
  const path = runProgram('losetup', '--find', '--show', backingFile);
  loops.push(path);
  return { path, image, deniedLimits: ['write_zeroes_max_bytes'] };
}

function createSsd(name: string): Disk {
  return attachSsd(createUsedImage(name));
}

function createHardDisk(name: string): Disk {
  return { ...createSsd(name), deniedLimits: ['write_zeroes_max_bytes', 'discard_max_bytes'] };
}

/** Returns an SSD whose discards succeed, but change nothing. Needs 'FUSE'. */
async function createSsdThatKeepsData(name: string): Promise<Disk> {
  const image = createUsedImage(name);
  const server = createNbdkit(
    dir,
    name,
    'eval',
    `get_size=echo ${DISK_BYTES}`,
    `pread=dd if=${image} bs=1M skip=$4 count=$3 iflag=skip_bytes,count_bytes status=none`,
    `pwrite=dd of=${image} bs=1M seek=$4 oflag=seek_bytes conv=notrunc status=none`,
    'flush=exit 0',
    'trim=exit 0',
  );
  servers.push(await server.start());
  return attachSsd(image, await mountExport(`${image}.sock`, `${image}.d`));
}

function expectDmio(...args: readonly string[]): string {
  const result = dmio(dir, ...args);
  expect(result).toMatchObject({ code: 0 });
  return result.stdout;
}

/** Creates the mirror "data" on `disks`, in a daemon with the given engine. */
async function createMirror(
  engine: string,
  disks: readonly Disk[],
  ...options: string[]
): Promise<void> {
  writeFileSync(join(dir, 'zero'), '0\n');
  for (const { path, deniedLimits } of disks)
    for (const name of deniedLimits) {
      const limit = `/sys/block/${basename(path)}/queue/${name}`;
      runProgram('mount', '--bind', join(dir, 'zero'), limit);
      mounts.push(limit);
    }
  await shareDaemon(dir, '--engine', engine);
  const legs = disks.map(({ path }) => path);
  const layout = ['--size', `${DATA_BYTES}`, '--snapshot-space', '0'];
  expectDmio('create', 'data', '--mirror', ...legs, '--force', ...layout, ...options);
  await call(join(dir, 'control.sock'), 'wait', { name: 'data' });
}

function expectIo(...commands: readonly string[]): void {
  const args = [
    '-f',
    'raw',
    '-t',
    'writeback',
    '-d',
    'unmap',
    ...commands.flatMap((command) => ['-c', command]),
  ];
  const result = runSync(dir, 'qemu-io', ...args, `nbd+unix:///data?socket=${dir}/nbd.sock`);
  expect(result).toMatchObject({ code: 0 });
}

async function listMissingDiscards(): Promise<unknown> {
  const { devices } = await call(join(dir, 'control.sock'), 'status', { name: 'data' });
  return devices[0]?.legs.map(({ noDiscards }) => noDiscards);
}

function getAllocatedBytes({ image }: Disk): number {
  return statSync(image).blocks * 512;
}

/** Returns field 14 of Documentation/block/stat.rst. */
function readDiscardedSectors({ path }: Disk): number {
  return Number(
    readFileSync(`/sys/block/${basename(path)}/stat`, 'ascii')
      .trim()
      .split(/\s+/)[13],
  );
}

/** Checks that each disk holds the byte 7, except for zeros in the bytes [start, end) after `offset`. */
function expectZerosOnlyIn(disks: readonly Disk[], start: number, end: number, offset = MIB): void {
  const expected = Buffer.alloc(DATA_BYTES, 7).fill(0, start, end);
  for (const { image } of disks)
    expect(
      readFileSync(image)
        .subarray(offset, offset + DATA_BYTES)
        .equals(expected),
    ).toBe(true);
}

describeOnEachEngine((engine) => {
  it('frees space on two SSDs, and does not discard it again', async () => {
    const disks = [createSsd('a'), createSsd('b')];
    await createMirror(engine, disks);
    expectIo(`write -P 7 0 ${DATA_BYTES}`, 'discard 1536 10M');
    for (const disk of disks) expect(getAllocatedBytes(disk)).toBeLessThan(DISK_BYTES - 9 * MIB);
    expectZerosOnlyIn(disks, 1536, 1536 + 10 * MIB);
    expect(await listMissingDiscards()).toEqual([undefined, undefined]);
    const discardedSectors = disks.map(readDiscardedSectors);
    expectIo('discard 1M 8M');
    expect(disks.map(readDiscardedSectors)).toEqual(discardedSectors);
  });

  it("writes a client's zeros instead of discarding their range", async () => {
    const disks = [createSsd('a'), createSsd('b')];
    await createMirror(engine, disks);
    const discardedSectors = disks.map(readDiscardedSectors);
    expectIo(`write -P 7 0 ${DATA_BYTES}`, 'write -z -u -f 1536 10M');
    expectZerosOnlyIn(disks, 1536, 1536 + 10 * MIB);
    expect(disks.map(readDiscardedSectors)).toEqual(discardedSectors);
  });

  it('sends a discard, and not a zeroing command, to disks that have both', async () => {
    const disks = ['a', 'b'].map((name) => ({ ...createSsd(name), deniedLimits: [] }));
    await createMirror(engine, disks);
    const expected = disks.map((disk) => readDiscardedSectors(disk) + (10 * MIB) / 512);
    expectIo(`write -P 7 0 ${DATA_BYTES}`, 'discard 1M 10M');
    expect(disks.map(readDiscardedSectors)).toEqual(expected);
    expectZerosOnlyIn(disks, MIB, 11 * MIB);
  });

  it('discards and zeroes ranges that are dirty in the page cache', async () => {
    const disks = [{ ...createSsd('a'), deniedLimits: [] }, createSsd('b')];
    await createMirror(engine, disks, '--cache', 'writeback');
    expectIo(`write -P 7 0 ${DATA_BYTES}`, 'discard 1536 4M', `write -z ${4 * MIB + 1536} 1M`);
    expect(await listMissingDiscards()).toEqual([undefined, undefined]);
    expectDmio('status', 'data', '--check');
    expectDmio('remove', 'data');
    for (const disk of disks) expect(getAllocatedBytes(disk)).toBeLessThan(DISK_BYTES - 3 * MIB);
    expectZerosOnlyIn(disks, 1536, 1536 + 5 * MIB);
  });

  it('zeroes without a resync if one filesystem refuses FALLOC_FL_ZERO_RANGE', async () => {
    const paths = [join(mountSmallTmpfs(dir, 32), 'a'), join(dir, 'b')];
    await createMirror(
      engine,
      paths.map((path) => ({ path, image: path, deniedLimits: [] })),
    );
    expectIo(`write -P 7 0 ${DATA_BYTES}`, 'write -z 1M 1M', 'write -z 2M 1M', 'read -P 0 1M 2M');
    expect(expectDmio('events', 'data', '--json')).not.toContain('resync-started');
  });

  it('sends no discards to an SSD beside a hard disk, and says so', async () => {
    const ssd = createSsd('a');
    const disks = [ssd, createHardDisk('b')];
    await createMirror(engine, disks);
    const discardedSectors = readDiscardedSectors(ssd);
    expectIo(`write -P 7 0 ${DATA_BYTES}`, 'discard 0 4M', 'write -z -u 5M 2M');
    expectZerosOnlyIn(disks, 5 * MIB, 7 * MIB);
    expect(readDiscardedSectors(ssd)).toBe(discardedSectors);
    expect(await listMissingDiscards()).toEqual(['other-leg', 'unsupported']);
    expect(expectDmio('status', 'data')).toMatch(
      /gets no discards because of another leg\n.*gets no discards\n/,
    );
  });

  it('mentions only in the verbose status that two hard disks get no discards', async () => {
    await createMirror(engine, [createHardDisk('a'), createHardDisk('b')]);
    expect(expectDmio('status', 'data')).not.toContain('discards');
    expect(expectDmio('status', 'data', '--verbose')).toContain('gets no discards');
  });

  describe('with an SSD that returns old data after a discard', () => {
    needs('FUSE');

    it('keeps the legs identical, and then ends the discards', async () => {
      const disks = [createSsd('a'), await createSsdThatKeepsData('b')];
      // With equal content, creation needs no zeroing, which would already end the discards. The disks stay plain.
      for (const { image } of disks)
        writeFileSync(image, Buffer.alloc(DISK_BYTES, 7), { flag: 'r+' });
      await createMirror(engine, disks, '--assume-clean');
      expect(await listMissingDiscards()).toEqual([undefined, undefined]);
      expectIo('discard 512 10M');
      expectZerosOnlyIn(disks, 512, 512 + 10 * MIB, 0);
      expect(await listMissingDiscards()).toEqual(['other-leg', 'unsupported']);
      expectIo('discard 11M 1M');
      expectZerosOnlyIn(disks, 512, 512 + 10 * MIB, 0);
    });
  });
});
