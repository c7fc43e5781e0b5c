// Tests legs that were enlarged without `dmio resize`, so that their superblocks are no longer at the
// end. The scenario "old" in test/system/vm-extra/host.test.ts covers the boot of a host with such disks.
import { truncateSync } from 'node:fs';

import {
  MIB,
  createSparseFile,
  expectPattern,
  kill,
  legStates,
  ok,
  overwrite,
  path,
  start,
  status,
  stop,
  waitForSync,
  write,
} from '../../support/daemon/in-process.ts';
import { needs } from '../../support/capabilities.ts';
import { runProgram } from '../../support/process/run.ts';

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
  /** Connects the images to new loop devices, as after a reboot. */
  function connectDisks(): void {
    disks = IMAGES.map((image) => runProgram('losetup', '--find', '--show', path(image)));
    IMAGES.forEach((image, i) => runProgram('ln', '-sf', disks[i] ?? '', path(`${image}.disk`)));
  }
  const disconnectDisks = () => runProgram('losetup', '--detach', ...disks);
  afterEach(async () => {
    await stop();
    disconnectDisks();
  });

  /**
   * Creates a mirror of a plain and a labeled disk with 7 in its first MiB, ends the daemon with `end`, and
   * enlarges the disks.
   */
  async function createAndEnlarge(end = stop): Promise<void> {
    for (const image of IMAGES) createSparseFile(image, 8 * MIB);
    connectDisks();
    await start();
    await ok('create data --mirror a.img.disk b.img.disk --from a.img.disk');
    await waitForSync();
    await write(7, 0, 1);
    // The restart leaves the region clean, so that its checksums are valid after a crash.
    await stop();
    await start();
    await end();
    disconnectDisks();
    for (const image of IMAGES) enlarge(image, 16 * MIB);
    connectDisks();
  }

  async function expectEqualLegs(): Promise<void> {
    await waitForSync();
    await expectPattern(7, 0, 1);
    await ok('scrub data --dry-run');
  }

  it('start without a resync, and can be resized', async () => {
    await createAndEnlarge();
    await start();
    expect(await legStates()).toEqual(['a.img.disk in-sync', 'b.img.disk in-sync']);
    await ok('resize data');
    expect((await status()).sizeBytes).toBeGreaterThan(14 * MIB);
    await expectEqualLegs();
  });

  it.each([
    ['a stop', stop],
    ['a crash', kill],
  ])('start without a plain disk that was written after %s', async (_, end) => {
    await createAndEnlarge(end);
    runProgram(
      'dd',
      'if=/dev/urandom',
      `of=${disks[0]}`,
      'bs=4k',
      'seek=1',
      'count=1',
      'conv=fsync',
    );
    await start();
    expect(await countModifiedLegs()).toBe(1);
    expect((await status()).state).toBe('degraded');
    await ok('leg re-add data 0');
    await expectEqualLegs();
  });
});
