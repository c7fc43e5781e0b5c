// Tests how legs are recognized without the daemon, and how writes to a single leg are detected
// when no timestamp or write counter is available. test/vm/host.test.ts covers the same on a host
// with udev, and with real reboots.
import { readFileSync, statSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import type { EventStatus } from '../../core/control/status.ts';
import {
  MIB,
  createSparseFile,
  expectEqualData,
  expectPattern,
  kill,
  ok,
  overwrite,
  path,
  start,
  stop,
  waitForSync,
  write,
} from '../support/daemon/in-process.ts';
import { describeAsRoot, runProgram } from '../support/process/root-only.ts';
import { ROOT } from '../support/root.ts';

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

  it('rejects a removed leg, a tiny disk, and a disk whose last partition is a leg', async () => {
    await startFilledMirror();
    await ok('leg remove data b.img');
    await stop();
    createSparseFile('tiny', 4096);
    writeFileSync(path('disk'), Buffer.concat([Buffer.alloc(MIB), readFileSync(path('a.img'))]));
    expect(['b.img', 'tiny', 'disk'].map(probe)).toEqual([null, null, null]);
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
    await waitForSync();
    await expectPattern(7, 0, 1);
    expectEqualData('a.img', 'b.img');
  });

  it('raises an event when it is re-added', async () => {
    await startFilledMirror();
    await ok('leg fail data b.img');
    overwrite('b.img', 4 * MIB, 'stray');
    await ok('leg re-add data b.img');
    expect(await listModifiedLegs()).toEqual([path('b.img')]);
  });
});

describeAsRoot('disks without checksums whose write counters were reset', () => {
  const images = ['a.img', 'b.img'];
  let disks: string[] = [];
  /** Connects each image to a loop device, whose stable name is the link IMAGE.disk. */
  const connectDisks = (): void => {
    disks = images.map((image) => runProgram('losetup', '--find', '--show', path(image)));
    images.forEach((image, i) => runProgram('ln', '-sf', disks[i] ?? '', path(`${image}.disk`)));
  };

  afterEach(() => runProgram('losetup', '--detach', ...disks));

  it.each([[[]], [[0]], [[1]]])('are resynced only if written: %j', async (written: number[]) => {
    for (const image of images) createSparseFile(image, 8 * MIB);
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
    // A new loop device has a new disk sequence number, like a disk after a reboot.
    runProgram('losetup', '--detach', ...disks);
    for (const i of written) overwrite(images[i] ?? '', 1024, 'stray');
    connectDisks();
    await start();
    expect((await listModifiedLegs()).slice(1)).toEqual(
      written.map((i) => path(`${images[i]}.disk`)),
    );
    await waitForSync();
    await expectPattern(7, 0, 1);
    await ok('scrub data');
  });
});
