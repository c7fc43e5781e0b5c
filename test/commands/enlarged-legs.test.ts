// Tests legs that were enlarged without `dmio resize`, so that their superblocks are no longer at the
// end. The scenario "old" in test/system/vm-extra/host.test.ts covers the boot of a host with such disks.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdirSync, truncateSync } from 'node:fs';

import {
  MIB,
  createSparseFile,
  expectPattern,
  kill,
  ok,
  overwrite,
  path,
  start,
  status,
  stop,
  waitForSync,
  write,
} from '../support/daemon/in-process.ts';
import { needs } from '../support/capabilities.ts';
import { runProgram } from '../support/process/run.ts';

const IMAGES = ['a.img', 'b.img'];

/** Enlarges an image. The added space is not blank, so that no search can find the superblock. */
function enlarge(image: string, bytes: number): void {
  truncateSync(path(image), bytes);
  overwrite(image, bytes - 4096, 'old data');
}

async function countModifiedLegs(): Promise<number> {
  return (await ok('events --json')).split('"leg-modified"').length - 1;
}

describe('disks that are enlarged while the host is off', () => {
  needs('loop devices');

  let disks: string[] = [];
  /** Connects the images to new loop devices, whose write counters are new as after a reboot. */
  function connectDisks(): void {
    disks = IMAGES.map((image) => runProgram('losetup', '--find', '--show', path(image)));
    IMAGES.forEach((image, i) => runProgram('ln', '-sf', disks[i] ?? '', path(`${image}.disk`)));
  }
  const disconnectDisks = () => runProgram('losetup', '--detach', ...disks);
  afterEach(async () => {
    await stop();
    disconnectDisks();
  });

  /** Creates a mirror with 7 in its first MiB, ends the daemon with `end`, and enlarges the disks. */
  async function createAndEnlarge(options: string, end = stop): Promise<void> {
    for (const image of IMAGES) createSparseFile(image, 8 * MIB);
    mkdirSync(path('meta'));
    connectDisks();
    await start();
    await ok(`create data --assume-clean --mirror a.img.disk b.img.disk ${options}`.trim());
    await write(7, 0, 1);
    // The restart leaves the region clean, so that its checksums are valid after a crash.
    await stop();
    await start();
    await end();
    disconnectDisks();
    for (const image of IMAGES) enlarge(image, 16 * MIB);
    connectDisks();
  }

  function writeOutside(offset: number): void {
    const range = ['bs=4k', `seek=${offset / 4096}`, 'count=1', 'conv=fsync'];
    runProgram('dd', 'if=/dev/urandom', `of=${disks[1]}`, ...range);
  }

  async function expectEqualLegs(): Promise<void> {
    await waitForSync();
    await expectPattern(7, 0, 1);
    await ok('scrub data');
  }

  it('start without a resync, and can be resized', async () => {
    await createAndEnlarge('');
    await start();
    expect(await countModifiedLegs()).toBe(0);
    await ok('resize data');
    expect((await status()).sizeBytes).toBeGreaterThan(15 * MIB);
    await expectEqualLegs();
  });

  it.each([
    ['a stop', '', stop],
    ['a crash', '', kill],
    ['a stop, without checksums', '--checksums off', stop],
  ])('are resynced if written after %s', async (_, options, end) => {
    await createAndEnlarge(options, end);
    writeOutside(4096);
    await start();
    expect(await countModifiedLegs()).toBe(1);
    await expectEqualLegs();
  });

  it('are resynced if written before an assembly', async () => {
    await createAndEnlarge('');
    for (const image of IMAGES) runProgram('mv', path(`${image}.disk`), path(`${image}.hidden`));
    await start();
    writeOutside(4096);
    for (const image of IMAGES) runProgram('mv', path(`${image}.hidden`), path(`${image}.disk`));
    await ok('assemble a.img.disk b.img.disk');
    await expectEqualLegs();
  });

  it('are resynced if written before a re-add', async () => {
    await createAndEnlarge('');
    runProgram('mv', path('b.img.disk'), path('hidden'));
    await start();
    writeOutside(4096);
    runProgram('mv', path('hidden'), path('b.img.disk'));
    await ok('leg re-add data 1');
    await expectEqualLegs();
  });

  it('are resynced if they had failed, and have no checksums to compare with', async () => {
    await createAndEnlarge('--checksums off', async () => {
      await ok('leg fail data 1');
      await stop();
    });
    writeOutside(4 * MIB);
    await start();
    await ok('leg re-add data 1');
    await expectEqualLegs();
  });

  it('are resynced if another program has held them, wherever it has written', async () => {
    await createAndEnlarge('');
    const hold = `sysopen(F, "${disks[1]}", O_RDONLY | O_EXCL) or die; $| = 1; print "held"; <STDIN>`;
    const holder = spawn('perl', ['-MFcntl', '-e', hold]);
    await once(holder.stdout, 'data');
    await start();
    writeOutside(4 * MIB);
    holder.stdin.end();
    await once(holder, 'close');
    await ok('leg re-add data 1');
    await expectEqualLegs();
  });
});
