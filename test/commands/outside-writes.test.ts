// Tests what the daemon makes of a leg file whose data or modification time has changed outside the mirror.
import { copyFileSync, renameSync, rmSync, utimesSync } from 'node:fs';

import { openFileDevice } from '../../daemon/host/files/open-file.ts';
import { createNodeLoop } from '../../daemon/host/os/timing.ts';
import { readOneLegMetadata } from '../../daemon/legs/inspect/superblocks.ts';
import { withdrawChecksums } from '../../daemon/legs/metadata-io.ts';
import { FileImage } from '../support/daemon/file-image.ts';
import {
  expectEqualData,
  expectPattern,
  kill,
  legStates,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  start,
  startMirror,
  status,
  stop,
  waitForSync,
  waitUntil,
  write,
} from '../support/daemon/in-process.ts';

const LEGS = ['a.img', 'b.img'];
const FAST_RE_ADD = 're-add-delay = 0.1';
const WRITTEN_MIB = 4;
/** Written data beyond the head of 2 MiB, whose hash would reveal a change by itself. */
const CLEAN_MIB = 3;
const DIRTY_MIB = 10;
const UNWRITTEN_MIB = 13;

function touchLater(leg: string): void {
  const later = new Date(Date.now() + 5 * 60_000);
  utimesSync(leg, later, later);
}

function changeLater(leg: string, offsetMib: number): void {
  overwrite(leg, offsetMib * MIB, 'stray');
  touchLater(leg);
}

/** Checks that the daemon refuses to re-add a.img, and that the printed command then restores the mirror. */
async function expectLeftOut(content: FileImage): Promise<void> {
  await waitUntil(async () => (await status()).legs[0]?.note?.includes('attempt') === true);
  expect(await legStates()).toEqual(['a.img missing', 'b.img in-sync']);
  expect(content.matches('a.img')).toBe(true);
  expect(await ok('events')).toContain('a.img was modified');
  const [condition] = (await status()).conditions;
  expect(condition?.command).toMatch(/^dmio leg re-add data \S+a\.img$/);
  await ok(condition?.command?.slice('dmio '.length) ?? '');
  await waitForSync();
  expectEqualData(...LEGS);
  await expectPattern(7, 0, WRITTEN_MIB);
  await expectPattern(8, DIRTY_MIB, 1);
}

async function expectNoSuspicion(): Promise<void> {
  expect(await legStates()).toEqual(['a.img in-sync', 'b.img in-sync']);
  await waitForSync();
  expect(await ok('events')).not.toContain('modified');
}

describe.each(['on', 'off'])('with checksums %s', (checksums) => {
  beforeEach(async () => {
    await startMirror('--checksums', checksums);
    await write(7, 0, WRITTEN_MIB);
    await restart();
    await write(8, DIRTY_MIB, 1);
  });

  describe.each([
    ['a stop', stop],
    ['a crash', kill],
  ])('after %s', (_, end) => {
    it.each([CLEAN_MIB, DIRTY_MIB, UNWRITTEN_MIB])('keeps a write at %d MiB', async (offsetMib) => {
      await end();
      changeLater('a.img', offsetMib);
      const content = new FileImage('a.img');
      await start();
      // The other leg can no longer show the write, because the mirror has run since.
      await restart(FAST_RE_ADD);
      await expectLeftOut(content);
    });

    it('keeps a file in sync of which only the time has changed', async () => {
      await end();
      touchLater('a.img');
      await start();
      await expectNoSuspicion();
    });
  });

  it.each([
    ['the clock has jumped', LEGS, []],
    ['one file was copied', ['b.img'], ['b.img']],
  ])('suspects no leg after an interrupted write if %s', async (_, touched, copied) => {
    await kill();
    overwrite('b.img', DIRTY_MIB * MIB, 'interrupted');
    for (const leg of copied) {
      copyFileSync(leg, 'copy');
      renameSync('copy', leg);
    }
    touched.forEach(touchLater);
    await start();
    await expectNoSuspicion();
    expectEqualData(...LEGS);
  });
});

describe('a leg that was absent after a crash', () => {
  beforeEach(async () => {
    await startMirror();
    await write(7, 0, WRITTEN_MIB);
    await restart();
    await write(8, DIRTY_MIB, 1);
    await kill();
    renameSync('a.img', 'away');
    await start(FAST_RE_ADD);
  });

  it.each([
    ['in its head', () => overwrite('away', MIB, 'stray')],
    ['elsewhere, at a later time', () => changeLater('away', CLEAN_MIB)],
  ])('is left out if it was written %s', async (_, change) => {
    change();
    const content = new FileImage('away');
    renameSync('away', 'a.img');
    await expectLeftOut(content);
  });

  it('is re-added if it differs only by an interrupted write, whatever its time', async () => {
    changeLater('away', DIRTY_MIB);
    renameSync('away', 'a.img');
    await waitForSync();
    expectEqualData(...LEGS);
  });
});

it('does not suspect a file whose re-add a crash has interrupted at its first write', async () => {
  await startMirror();
  await write(7, 0, WRITTEN_MIB);
  await ok('leg fail data a.img');
  await stop();
  const options = { loop: createNodeLoop(), readOnly: false, exclusive: true };
  const device = await openFileDevice(path('a.img'), options);
  // An automatic re-add comes 10 seconds after the failure.
  await withdrawChecksums(device, await readOneLegMetadata(device), Date.now() + 10_000);
  await device.close();
  await start();
  expect(await legStates()).toEqual(['a.img stale', 'b.img in-sync']);
  expect(await ok('events')).not.toContain('modified');
});

it('gives a modified leg a full resync even if the state directory has been lost since', async () => {
  await startMirror();
  await write(7, 0, WRITTEN_MIB);
  await stop();
  overwrite('a.img', CLEAN_MIB * MIB, 'stray');
  await start();
  await stop();
  rmSync('state', { recursive: true });
  await start();
  await ok('assemble a.img b.img');
  await ok('leg re-add data a.img');
  await waitForSync();
  expectEqualData(...LEGS);
});
