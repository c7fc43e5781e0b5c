// Tests how legs are recognized without the daemon, and how writes to a single leg are detected
// when no timestamp is available. test/system/vm-extra/host.test.ts covers the same on a host
// with udev, and with real reboots.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import {
  mkdirSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs';
import { join } from 'node:path';

import type { EventStatus } from '../../../core/control/status.ts';
import { needs } from '../../support/capabilities.ts';
import {
  MIB,
  createSparseFile,
  expectEqualData,
  expectPattern,
  kill,
  legStates,
  status,
  ok,
  overwrite,
  path,
  start,
  stop,
  waitForSync,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';
import { runProgram } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

/** Creates the mirror "data" with superblocks on a.img and b.img, and fills its first MiB with 7. */
async function startFilledMirror(): Promise<void> {
  await start();
  await ok('create data --mirror a.img b.img --size 16M');
  await write(7, 0, 1);
}

async function listModifiedLegs(): Promise<readonly (string | null)[]> {
  const lines = (await ok('events --json')).trim().split('\n');
  const events = lines.map((line) => JSON.parse(line) as EventStatus);
  return events.filter(({ kind }) => kind === 'leg-modified').map(({ leg }) => leg);
}

describe('the udev probe', () => {
  /** Returns the properties of the leg in an image file, or null if the probe finds no leg. */
  function probe(file: string): string | null {
    const args = [path(file), String(statSync(path(file)).size / 512)];
    const program = join(ROOT, 'systemd/udev/dmiod-probe');
    return runProgram(program, ...args).replace(/^DMIOD_PROBED=1\n?/, '') || null;
  }

  it('prints the UUIDs of a leg, as long as one superblock copy remains', async () => {
    await startFilledMirror();
    await stop();
    const output = probe('a.img') ?? '';
    const [, mirror, leg] =
      /^DMIOD_MIRROR_UUID=(.{36})\nDMIOD_LEG_UUID=(.{36})$/.exec(output) ?? [];
    const examined = await ok('examine a.img');
    for (const uuid of [mirror, leg]) expect(examined).toContain(uuid);
    const { size } = statSync(path('a.img'));
    overwrite('a.img', size - 8192, 'damaged');
    expect(probe('a.img')).toBe(output);
    overwrite('a.img', size - 16384, 'damaged');
    expect(probe('a.img')).toBeNull();
  });

  it('recognizes a removed leg until its superblock is erased', async () => {
    await startFilledMirror();
    await ok('leg remove data b.img');
    expect(probe('b.img')).toMatch(/^DMIOD_LEG_REMOVED=1\nDMIOD_MIRROR_UUID=.*\nDMIOD_LEG_UUID=/);
    await ok('zero-superblock b.img');
    expect(probe('b.img')).toBeNull();
  });

  it('rejects a tiny disk, and a disk whose last partition is a leg', async () => {
    await startFilledMirror();
    await stop();
    createSparseFile('tiny', 4096);
    writeFileSync(path('disk'), Buffer.concat([Buffer.alloc(MIB), readFileSync(path('a.img'))]));
    expect(['tiny', 'disk'].map(probe)).toEqual([null, null]);
  });
});

describe('a leg that was written on its own', () => {
  it('is detected by its checksums after a crash', async () => {
    await startFilledMirror();
    await stop();
    await start();
    await kill();
    overwrite('a.img', 1024, 'stray');
    await start();
    expect(await listModifiedLegs()).toEqual([path('a.img')]);
    await ok('leg re-add data a.img');
    await waitForSync();
    await expectPattern(7, 0, 1);
    expectEqualData('a.img', 'b.img');
  });

  it('raises an event when the daemon refuses to re-add it', async () => {
    await startFilledMirror();
    await stop();
    renameSync('b.img', 'away');
    await start('re-add-delay = 0.1');
    overwrite('away', 4 * MIB, 'stray');
    renameSync('away', 'b.img');
    await waitUntil(async () => (await listModifiedLegs()).length > 0);
    expect(await listModifiedLegs()).toEqual([path('b.img')]);
  });
});

describe('a leg whose holder cannot be identified', () => {
  const releases: (() => Promise<unknown>)[] = [];
  const releaseLegs = () => Promise.all(releases.splice(0).map((release) => release()));
  afterEach(releaseLegs);

  /** Locks a leg. /proc/locks then shows only the PID of flock(1), which has exited. */
  async function hold(leg: string): Promise<void> {
    const holder = spawn('sh', ['-c', `exec 3< ${path(leg)}; flock 3; echo locked; exec cat`]);
    await once(holder.stdout, 'data');
    releases.push(() => {
      holder.stdin.end();
      return once(holder, 'close');
    });
  }

  it.each([
    ['stop', stop],
    ['crash', kill],
  ])('is treated as missing after a %s', async (_, end) => {
    await startFilledMirror();
    await end();
    await hold('a.img');
    await start();
    expect(await legStates('data')).toEqual(['a.img missing', 'b.img in-sync']);
    await expectPattern(7, 0, 1);
    await write(8, 0, 1);
    await releaseLegs();
    await ok('leg re-add data a.img');
    await waitForSync();
    expectEqualData('a.img', 'b.img');
  });

  it('prevents the start if another daemon has started the mirror from that leg', async () => {
    await startFilledMirror();
    await stop();
    renameSync(path('state'), path('own-state'));
    await start();
    await ok('assemble a.img --degraded');
    // A read waits for the first superblock update. The daemon needs no write to be detected.
    await expectPattern(7, 0, 1);
    await kill();
    rmSync(path('state'), { recursive: true });
    renameSync(path('own-state'), path('state'));
    await hold('a.img');
    await start();
    const { state, reason } = await status();
    expect(state).toBe('failed');
    expect(reason).toContain('a.img is in use by another process');
  });
});

describe('disks whose kernel names have changed', () => {
  needs('loop devices');

  const images = ['a.img', 'b.img', 'c.img', 'd.img'];
  const links: string[] = [];
  let disks: string[] = [];
  afterEach(async () => {
    await stop();
    for (const link of links.splice(0)) rmSync(link);
    runProgram('losetup', '--detach', ...disks);
  });

  /**
   * Creates the mirrors "data" on a.img and b.img, and "other" on c.img and d.img. Then restarts the
   * daemon with the given images behind the four disks, and with the links that udev would create.
   * The contents are exchanged, because other tests could take a detached loop device.
   */
  async function restartWith(...order: readonly string[]): Promise<void> {
    for (const image of [...images, 'blank']) createSparseFile(image, 8 * MIB);
    disks = images.map((image) => runProgram('losetup', '--find', '--show', path(image)));
    await start();
    await ok('create data --assume-clean --mirror', ...disks.slice(0, 2));
    await ok('create other --assume-clean --mirror', ...disks.slice(2));
    await write(7, 0, 1);
    await stop();
    mkdirSync('/dev/disk/by-id', { recursive: true });
    for (const [i, content] of order.map((image) => readFileSync(path(image))).entries()) {
      const disk = disks[i] ?? '';
      writeFileSync(path(images[i] ?? ''), content, { flag: 'r+' });
      runProgram('blockdev', '--flushbufs', disk);
      const probed = runProgram(join(ROOT, 'systemd/udev/dmiod-probe'), disk, '16384');
      const [, uuid] = /DMIOD_LEG_UUID=(.*)/.exec(probed) ?? [];
      if (uuid === undefined) continue;
      links.push(`/dev/disk/by-id/dmiod-leg-${uuid}`);
      symlinkSync(disk, `/dev/disk/by-id/dmiod-leg-${uuid}`);
    }
    await start();
  }

  async function listInSyncDisks(name: string): Promise<readonly number[]> {
    const { legs } = await status(name);
    return legs.filter(({ state }) => state === 'in-sync').map(({ leg }) => disks.indexOf(leg));
  }

  it('are found if two mirrors have exchanged their names', async () => {
    await restartWith('c.img', 'd.img', 'a.img', 'b.img');
    expect(await listInSyncDisks('data')).toEqual([2, 3]);
    expect(await listInSyncDisks('other')).toEqual([0, 1]);
    await expectPattern(7, 0, 1);
  });

  it('degrade only the mirror that has lost a disk', async () => {
    await restartWith('a.img', 'c.img', 'd.img', 'blank');
    expect(await listInSyncDisks('data')).toEqual([0]);
    expect(await listInSyncDisks('other')).toEqual([1, 2]);
    await expectPattern(7, 0, 1);
  });
});

describe('plain disks without checksums', () => {
  needs('loop devices');

  const images = ['a.img', 'b.img'];
  let disks: string[] = [];
  /** Connects each image to a loop device, whose stable name is the link IMAGE.disk. */
  const connectDisks = (): void => {
    disks = images.map((image) => runProgram('losetup', '--find', '--show', path(image)));
    images.forEach((image, i) => runProgram('ln', '-sf', disks[i] ?? '', path(`${image}.disk`)));
  };

  afterEach(() => runProgram('losetup', '--detach', ...disks));

  it.each([[[]], [[0]], [[1]]])('are left out only if written: %j', async (written: number[]) => {
    for (const image of images) {
      createSparseFile(image, 8 * MIB);
      // A disk whose data is kept gets no label.
      overwrite(image, 0, 'data');
    }
    connectDisks();
    await start();
    await ok('create data --assume-clean --checksums off --mirror a.img.disk b.img.disk');
    await write(7, 0, 1);
    // Start without one leg, and give that leg a full resync in an incarnation without writes.
    await stop();
    runProgram('mv', path('b.img.disk'), path('hidden'));
    await start();
    runProgram(
      'dd',
      'if=/dev/urandom',
      `of=${path('hidden')}`,
      'bs=4k',
      'seek=9',
      'count=1',
      'conv=fsync',
    );
    runProgram('mv', path('hidden'), path('b.img.disk'));
    await ok('leg re-add data 1');
    await waitForSync();
    await stop();
    runProgram('losetup', '--detach', ...disks);
    for (const i of written) overwrite(images[i] ?? '', 1024, 'stray');
    connectDisks();
    await start();
    expect(await listModifiedLegs()).toEqual(written.map((i) => path(`${images[i]}.disk`)));
    for (const i of written) await ok(`leg re-add data ${i}`);
    await waitForSync();
    await expectPattern(7, 0, 1);
    await ok('scrub data --dry-run');
  });
});
