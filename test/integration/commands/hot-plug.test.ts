// Tests disks that vanish, return, appear late or are reused. The disks are loop devices, and the
// tests create the links that udev would. test/system/vm-extra/disks.test.ts does the same with udev and SCSI.
import { execFile } from 'node:child_process';
import { copyFileSync, mkdirSync, rmSync, statSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';
import { promisify } from 'node:util';

import { needs } from '../../support/capabilities.ts';
import { FileImage } from '../../support/daemon/file-image.ts';
import {
  MIB,
  createSparseFile,
  dmio,
  expectPattern,
  expectRefused,
  kill,
  ok,
  path,
  runIo,
  start,
  status,
  stop,
  waitForSync,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';
import { runProgram } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

/** The connected disks, by the names of their image files. */
const disks = new Map<string, { node: string; link: string | null }>();
/** Loop devices are detached only at the end, because other tests could take their names. */
const nodes: string[] = [];

/** Returns the leg UUID that udev's probe reports for a disk, or undefined for an ordinary disk. */
function probe(node: string): string | undefined {
  const sectors = runProgram('blockdev', '--flushbufs', '--getsz', node);
  const output = runProgram(join(ROOT, 'systemd/udev/dmiod-probe'), node, sectors);
  return /DMIOD_LEG_UUID=(.*)/.exec(output)?.[1];
}

/** Connects an image under a new kernel name, and returns that name. Creates a missing image. */
function plug(image: string): string {
  if (statSync(path(image), { throwIfNoEntry: false }) === undefined)
    createSparseFile(image, 16 * MIB);
  const node = runProgram('losetup', '--find', '--show', path(image));
  nodes.push(node);
  const uuid = probe(node);
  const link = uuid === undefined ? null : `/dev/disk/by-id/dmiod-leg-${uuid}`;
  mkdirSync('/dev/disk/by-id', { recursive: true });
  if (link !== null) symlinkSync(node, link);
  disks.set(image, { node, link });
  return node;
}

/**
 * Moves the offset of a loop device beyond the end of its file, with LOOP_GET_STATUS64 and
 * LOOP_SET_STATUS64, which losetup does not offer. Truncating the file instead would race with the
 * daemon's background writes, which extend the file again. A write that is already in flight uses the new
 * offset, so that offset exceeds ext4's largest file size, and the write fails.
 */
const EMPTY_LOOP_DEVICE = `
import fcntl, os, struct, sys
fd, info = os.open(sys.argv[1], os.O_RDWR), bytearray(232)
fcntl.ioctl(fd, 0x4C05, info)
struct.pack_into('Q', info, 24, 2 ** 62)
fcntl.ioctl(fd, 0x4C04, info)`;

/** Makes a disk vanish like a SCSI disk, whose size becomes 0. The image keeps the content. */
function unplug(image: string): void {
  const { node, link } = disks.get(image) ?? { node: '', link: null };
  disks.delete(image);
  if (link !== null) rmSync(link);
  runProgram('python3', '-IS', '-c', EMPTY_LOOP_DEVICE, node);
}

/** Creates the mirror "data" on the disks a and b, and fills its ninth MiB with 7. */
async function createOnDisks(
  options = '--checksums on',
  config = '',
): Promise<readonly [string, string]> {
  const legs = [plug('a'), plug('b')] as const;
  await start(config);
  await ok(`create data --assume-clean --region-size 64K ${options} --mirror`, ...legs);
  await write(7, 8, 1);
  return legs;
}

/** Writes an ext4 filesystem with a new UUID to the start of the mirror. */
async function formatMirror(): Promise<void> {
  runProgram('mkfs.ext4', '-qF', path('fs.img'), '2M');
  await copyToMirror();
}

async function copyToMirror(): Promise<void> {
  const uri = `nbd+unix:///data?socket=${path('nbd.sock')}`;
  await promisify(execFile)('nbdcopy', ['--flush', path('fs.img'), uri]);
}

function reuse(disk: string): void {
  runProgram('mkfs.ext4', '-qF', '-E', 'nodiscard', disk, '4M');
}

const readHead = (image: string): FileImage => new FileImage(path(image), 10 * MIB);
const listLegs = async (): Promise<readonly string[]> =>
  (await status()).legs.map(({ leg, state }) => `${leg} ${state}`);
const waitForState = (state: string): Promise<void> =>
  waitUntil(async () => (await status()).state === state);

afterEach(async () => {
  await stop();
  for (const { link } of disks.values()) if (link !== null) rmSync(link);
  disks.clear();
  if (nodes.length > 0) runProgram('losetup', '--detach', ...nodes.splice(0));
});

describe('a disk that is disconnected', () => {
  needs('loop devices', 'device nodes');

  it.each(['node', 'auto'])(
    'is failed while idle, and re-added under its new name (%s engine)',
    async (engine) => {
      const [a] = await createOnDisks(undefined, `engine = "${engine}"\nre-add-delay = 3600`);
      unplug('b');
      await waitUntil(async () => (await status()).legs[1]?.recovery?.code === 'retrying');
      await write(8, 9, 1);
      const [, gone] = (await status()).legs;
      expect(gone?.cause).toEqual({ code: 'disk-removed' });
      expect(gone?.outOfSyncBytes).toBeLessThan(8 * MIB);
      const b = plug('b');
      await waitForSync();
      expect(await listLegs()).toEqual([`${a} in-sync`, `${b} in-sync`]);
      expect(readHead('a').matches('b')).toBe(true);
    },
  );

  it('is found by a re-add that gives its old name', async () => {
    const [a, old] = await createOnDisks();
    await ok('leg fail data', old);
    unplug('b');
    const b = plug('b');
    await ok('leg re-add data', old);
    await waitForSync();
    expect(await listLegs()).toEqual([`${a} in-sync`, `${b} in-sync`]);
  });

  it('is replaced by a blank disk of the same name, which starts without errors', async () => {
    const slot = path('slot');
    symlinkSync(plug('b'), slot);
    await start('re-add-delay = 0.1');
    await ok('create data --assume-clean --mirror', plug('a'), slot);
    const command = `leg replace data ${slot} ${slot}`;
    await expectRefused(5, /already part of data/, command);
    unplug('b');
    await write(7, 8, 1);
    await waitForState('degraded');
    rmSync(slot);
    symlinkSync(plug('c'), slot);
    await waitUntil(async () => /is\s+blank/.test(await ok('status data')));
    expect(await ok('status data')).toContain(`dmio ${command}`);
    await ok(command);
    await waitForSync();
    expect((await status()).legs[1]?.errors).toMatchObject({ read: 0, write: 0, flush: 0 });
    expect(readHead('a').matches('c')).toBe(true);
  });

  it('leaves a returning disk alone while the only in-sync disk is gone', async () => {
    await createOnDisks();
    unplug('a');
    await write(9, 0, 1);
    unplug('b');
    const a = plug('a');
    await expectRefused(5, /every in-sync disk has been disconnected/, `leg re-add data ${a}`);
    expect(probe(a)).toBeDefined();
  });

  it('restarts the mirror if all disks had gone', async () => {
    await createOnDisks();
    unplug('a');
    unplug('b');
    expect(await runIo('data', 'write -P 9 0 4k')).toHaveLength(1);
    await waitUntil(async () => (await status()).reason?.includes('disconnected') === true);
    expect(await ok('status data')).toMatch(/^data is FAILED\.\n.* disconnected.* \/dev\/loop/);
    const [b, a] = [plug('b'), plug('a')];
    await waitUntil(async () => (await dmio('status data --check')).code === 0);
    expect(await listLegs()).toEqual([`${a} in-sync`, `${b} in-sync`]);
    await expectPattern(7, 8, 1);
  });
});

describe('disks that appear after the daemon has started', () => {
  needs('loop devices', 'device nodes');

  async function restartWithoutDisks(config: string): Promise<void> {
    await stop();
    unplug('a');
    unplug('b');
    await start(config);
    expect((await status()).state).toBe('failed');
  }

  it('start the mirror without a resync, even if they appear one after another', async () => {
    await createOnDisks();
    await restartWithoutDisks('re-add-delay = 3600');
    plug('b');
    await expectRefused(1, /timed out/, 'wait data --started --timeout 1.2');
    plug('a');
    await ok('wait data --started --timeout 60');
    expect(await ok('events --json')).not.toContain('leg-failed');
    await expectPattern(7, 8, 1);
  });

  it('start the mirror degraded, but never from a stale disk', async () => {
    const [, b] = await createOnDisks();
    await ok('leg fail data', b);
    await write(8, 8, 1);
    await restartWithoutDisks('re-add-delay = 0.1');
    plug('b');
    await waitUntil(async () => (await status()).reason?.includes('no leg is available') === false);
    expect((await status()).state).toBe('failed');
    unplug('b');
    plug('a');
    await waitForState('degraded');
    await expectPattern(8, 8, 1);
  });
});

describe('a disk that the daemon has given up', () => {
  needs('loop devices', 'device nodes');

  it.each([['remove data'], ['leg remove data 1']])(
    'is hidden after %s until it is wiped',
    async (command) => {
      const [, b] = await createOnDisks();
      await formatMirror();
      await ok(command);
      expect(probe(b)).toBeDefined();
      await ok('examine', b);
      runProgram('wipefs', '--all', b);
      expect(probe(b)).toBeUndefined();
    },
  );

  it('is not assembled on its own after a reuse', async () => {
    const [a] = await createOnDisks();
    await ok('remove data');
    reuse(a);
    await expectRefused(5, /was changed outside dmiod/, 'assemble --degraded', a);
  });
});

describe('a reused disk', () => {
  needs('loop devices', 'device nodes');

  /**
   * Waits until `dmio status` reports that `disk` (by default, any disk) contains other data, and
   * returns that output. Do not run the command again for the message: if a disk appears during a
   * re-add attempt, the daemon examines the disk a second time and omits the message meanwhile.
   */
  async function waitForOtherData(disk = ''): Promise<string> {
    let text = '';
    await waitUntil(async () => {
      text = await ok('status data');
      return text.includes(`${disk} contains other data`);
    });
    return text;
  }

  async function expectLeftAlone(index: number, image: string, content: FileImage): Promise<void> {
    await waitForOtherData();
    await expectPattern(7, 8, 1);
    expect(content.matches(image)).toBe(true);
    await ok(`leg re-add data ${index} --force`);
    await waitForSync();
    await ok('scrub data --dry-run');
  }

  it('is left out of an assembly', async () => {
    const legs = await createOnDisks('--checksums off', 're-add-delay = 0.2');
    await ok('remove data');
    reuse(legs[0]);
    const content = readHead('a');
    await ok('assemble', ...legs);
    await expectLeftAlone(0, 'a', content);
  });

  it('is left out of a start after a crash', async () => {
    const [a] = await createOnDisks('--checksums off');
    await kill();
    reuse(a);
    const content = readHead('a');
    await start('re-add-delay = 0.2');
    await expectLeftAlone(0, 'a', content);
  });

  it('is overwritten only under its own name', async () => {
    const [, old] = await createOnDisks('--checksums off');
    await ok('leg fail data', old);
    unplug('b');
    reuse(plug('b'));
    const content = readHead('b');
    const link = disks.get('b')?.link ?? '';
    await expectRefused(5, `name the disk as ${link}`, 'leg re-add data --force', old);
    expect(content.matches('b')).toBe(true);
    await ok('leg re-add data --force', link);
    await waitForSync();
    expect(readHead('a').matches('b')).toBe(true);
  });

  it('does not start the mirror, which waits for the good disk', async () => {
    const [a] = await createOnDisks();
    await stop();
    reuse(a);
    const content = readHead('a');
    unplug('b');
    await start('re-add-delay = 0.2');
    expect((await status()).reason).toMatch(`(${a}) was changed outside dmiod`);
    plug('b');
    await waitForState('degraded');
    await expectLeftAlone(0, 'a', content);
  });

  it('is not confused with a stale leg of a mirror that was formatted since', async () => {
    const [, b] = await createOnDisks();
    await formatMirror();
    await ok('leg fail data', b);
    await formatMirror();
    await stop();
    await start();
    await ok('leg re-add data', b);
    await waitForSync();
    expect(readHead('a').matches('b')).toBe(true);
  });
});

describe('an older clone of a leg', () => {
  needs('loop devices', 'device nodes');

  it('is left alone if it has the old name of a leg that is connected too', async () => {
    const [a, old] = await createOnDisks();
    copyFileSync(path('b'), path('clone'));
    await stop();
    copyFileSync(path('b'), path('moved'));
    runProgram('dd', `if=${path('clone')}`, `of=${old}`, 'bs=1M', 'conv=fsync', 'status=none');
    const moved = plug('moved');
    await start();
    expect(await listLegs()).toEqual([`${a} in-sync`, `${moved} in-sync`]);
  });
});
