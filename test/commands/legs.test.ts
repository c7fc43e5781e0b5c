// Tests `dmio leg add`, `fail`, `remove`, `re-add` and `replace` on a running mirror.
//
// The device record is the JSON file in the daemon's state directory that lists a device's legs and
// options. A `TaggedWriter` is a client that keeps writing, and its `WriteOracle` knows which
// contents each block may have.
import { existsSync, linkSync, mkdirSync, rmSync, rmdirSync } from 'node:fs';

import { Prng } from '../support/util/prng.ts';
import type { LegAddReport } from '../../core/control/status.ts';
import { runSync } from '../support/process/run.ts';
import { WriteOracle, TaggedWriter } from '../support/nbd/tagged-writer.ts';
import { FileImage } from '../support/daemon/file-image.ts';
import {
  MIB,
  DEVICE_BYTES,
  createSparseFile,
  blockRecordWrites,
  create,
  readLegData,
  dmio,
  expectPattern,
  expectEqualData,
  waitForSync,
  expectIo,
  kill,
  log,
  ok,
  overwrite,
  path,
  reAddLeg,
  expectRefused,
  restart,
  start,
  legStates,
  status,
  stop,
  waitUntil,
  write,
  startMirror,
  createLinear,
} from '../support/daemon/in-process.ts';
import { expectError } from '../support/daemon/command-error.ts';

/** The size of a region in bytes. A resync copies whole regions. */
const REGION = 64 * 1024;

/** Writes directly to b.img, as mounting the leg or running fsck on it would. */
const writeExternally = (): void => overwrite('b.img', 5 * MIB, 'MINE');

/** Creates the file `name` with a size of `mib` MiB, and an ext4 filesystem on it. */
function makeFilesystem(name: string, mib: number): void {
  createSparseFile(name, mib * MIB);
  expect(runSync(path('.'), 'mkfs.ext4', '-q', name)).toMatchObject({ code: 0 });
}

it('changes legs under traffic without client errors, and keeps the new legs across a restart', async () => {
  await start();
  await create('--checksums', 'off');
  const oracle = new WriteOracle(DEVICE_BYTES);
  const client = await TaggedWriter.start(path('nbd.sock'), 'data', oracle, new Prng(7));
  const added = JSON.parse(await ok('leg add data c.img --create --json')) as LegAddReport;
  expect(added).toMatchObject({ index: 2, leg: path('c.img'), isCreated: true });
  await waitForSync();
  expect(await ok('leg fail data 0')).toContain(`data: leg 0 (${path('a.img')}) is failed\n`);
  await waitUntil(async () => ((await status()).legs[0]?.outOfSyncBytes ?? 0) > 0);
  expect((await reAddLeg('a.img')).outOfSyncBytes).toBeGreaterThan(0);
  await waitForSync();
  await ok('leg replace data b.img d.img --create');
  await waitUntil(async () => !(await legStates()).includes('b.img in-sync'));
  await ok('leg remove data c.img');
  await client.stop();
  expect(client.errors).toEqual(new Map());
  expect(await legStates()).toEqual(['a.img in-sync', 'd.img in-sync']);
  // Even without checksums, a replaced leg is marked as removed. It is free for another mirror.
  expect(await ok('examine b.img')).toMatch(/^State: +removed from its mirror$/m);
  await ok('create other --mirror b.img c.img --force --assume-clean');
  await stop();
  expectEqualData('a.img', 'd.img');
  expect(oracle.findViolations(readLegData('a.img'))).toEqual([]);
  await start();
  expect(await legStates()).toEqual(['a.img in-sync', 'd.img in-sync']);
  expect((await status()).state).toBe('in-sync');
});

describe('a re-added leg', () => {
  it('receives only the regions that it missed', async () => {
    await startMirror();
    await expectIo('data', 'write -P 1 3M 1M', 'write -P 1 8M 1M', 'write -P 1 12M 1M', 'flush');
    await ok('leg fail data b.img');
    // Plant markers that show which regions get copied. Restore the modification time, so that the
    // daemon does not notice the writes.
    runSync(path('.'), 'touch', '-r', 'b.img', 'times');
    for (const mib of [8, 12]) overwrite('b.img', mib * MIB, 'MARK');
    runSync(path('.'), 'touch', '-r', 'times', 'b.img');
    await expectIo('data', 'write -P 2 8M 4k', 'write -P 2 3M 4k');
    expect((await reAddLeg('b.img')).outOfSyncBytes).toBe(2 * REGION);
    await waitForSync();
    const data = readLegData('b.img');
    expect(data[3 * MIB]).toBe(2);
    expect(data[8 * MIB]).toBe(2);
    expect(data.toString('latin1', 12 * MIB, 12 * MIB + 4)).toBe('MARK');
  });

  it('gets a full resync if another program has written to it', async () => {
    await startMirror();
    await write(1, 0, 1);
    await ok('leg fail data b.img');
    writeExternally();
    expect((await reAddLeg('b.img')).outOfSyncBytes).toBe(DEVICE_BYTES);
    await waitForSync();
    // The mirror's own writes to the leg must not count as an external modification.
    await ok('leg fail data b.img');
    await expectIo('data', 'write -P 2 0 4k');
    expect((await reAddLeg('b.img')).outOfSyncBytes).toBe(REGION);
    await waitForSync();
    expectEqualData('a.img', 'b.img');
  });

  it.each<[string, (() => unknown)[], number]>([
    // Each row has a label, the steps after the leg has failed, and the number of bytes to resync.
    ['before the daemon stopped', [writeExternally, restart, restart], DEVICE_BYTES],
    ['while the daemon was stopped', [stop, writeExternally, start], DEVICE_BYTES],
    ['never', [restart, restart], REGION],
  ])(
    'gets a full resync across restarts only after an external write (external write: %s)',
    async (_, steps, outOfSyncBytes) => {
      await startMirror();
      await ok('leg fail data b.img');
      await expectIo('data', 'write -P 2 0 4k');
      for (const step of steps) await step();
      expect((await reAddLeg('b.img')).outOfSyncBytes).toBe(outOfSyncBytes);
      await waitForSync();
      await stop();
      expectEqualData('a.img', 'b.img');
    },
  );

  it('gets a full resync if its file was replaced', async () => {
    await startMirror();
    await ok('leg fail data b.img');
    rmSync('b.img');
    createSparseFile('b.img', DEVICE_BYTES);
    expect((await reAddLeg('b.img')).outOfSyncBytes).toBe(DEVICE_BYTES);
  });
});

it('completes a leg replacement that a crash interrupted', async () => {
  // An I/O thread would finish the resync while `kill` reads the files.
  await start('engine = "node"');
  await create();
  await write(3, 0, 16);
  await ok('leg replace data 0 n.img --create');
  await kill();
  await start();
  await waitUntil(async () => (await legStates()).join() === 'b.img in-sync,n.img in-sync');
  await expectPattern(3, 0, 16);
});

describe('a leg command is refused with a one-line error and changes nothing', () => {
  it('while the device record cannot be written, and succeeds afterwards', async () => {
    await startMirror();
    await write(5, 0, 1);
    const blockingDir = await blockRecordWrites('data');
    const message = 'dmio: cannot write the device record of data: EISDIR\n';
    const before = await legStates();
    await expectRefused(1, message, 'leg add data c.img --create');
    await expectRefused(1, message, 'leg replace data b.img d.img --create');
    expect(await legStates()).toEqual(before);
    await write(5, 0, 1);
    const writeWarning = 'data.json (is a directory), so no new leg or option can be recorded';
    expect(await ok('status data')).toContain(writeWarning);
    expect(log.lines).toContain('cannot write a file in the state directory');
    rmdirSync(blockingDir);
    await ok('leg add data c.img --create');
    expect(await ok('status data')).not.toContain(writeWarning);
    expect(existsSync('d.img')).toBe(false);
  });

  it('if the device or the leg is invalid', async () => {
    await startMirror();
    await createLinear('plain');
    createSparseFile('small.img', 4 * MIB);
    makeFilesystem('fs.img', 16);
    linkSync('a.img', 'link.img');
    mkdirSync('dir');
    const before = await legStates();
    const filesystem = new FileImage('fs.img');
    await expectError({ code: 'no-device', message: /nope/ }, 'leg add nope x.img');
    for (const [leg, line] of [
      ['7', 'fail data 7'],
      [path('x.img'), 'remove data x.img'],
      [path('x.img'), 're-add data x.img'],
      ['9', 'replace data 9 x.img --create'],
    ] as const) {
      await expectError({ code: 'no-leg', refusal: { code: 'unknown-leg', leg } }, `leg ${line}`);
    }
    const refusals: readonly (readonly [number, RegExp, string])[] = [
      [1, /not a mirror/, 'add plain x.img'],
      [1, /not a mirror/, 'fail plain 0'],
      [4, /does not exist; .*--create/, 'add data x.img'],
      [5, /already part of data \(in-sync\)/, 'add data a.img'],
      [1, /same file/, 'add data link.img'],
      [1, /is a directory/, 'add data dir'],
      [1, /too small/, 'add data small.img'],
      [5, /contains a filesystem \(ext\d\); .*--force/, 'add data fs.img'],
      [5, /contains a filesystem \(ext\d\)/, 'replace data 0 fs.img'],
      [2, /missing required argument/, 'add data'],
    ];
    for (const [code, message, line] of refusals) await expectRefused(code, message, `leg ${line}`);
    expect(await legStates()).toEqual(before);
    expect(filesystem.matches()).toBe(true);
    expect(existsSync('x.img')).toBe(false);
    // The refused commands must not have left the leg locked.
    await ok('leg add data fs.img --force');
    await waitForSync();
    await ok('leg remove data fs.img');
    await ok('leg remove data a.img');
    for (const verb of ['fail', 'remove']) {
      await expectError(
        { code: 'would-lose-data', message: /only up-to-date copy/ },
        `leg ${verb} data b.img`,
      );
    }
    expect(await status()).toMatchObject({ state: 'degraded', legs: [{ state: 'in-sync' }] });
  });
});

it('keeps leg numbers stable, and reports the remaining redundancy when a leg is taken out', async () => {
  await startMirror();
  await ok('leg add data c.img --create');
  await waitForSync();
  expect(await ok('leg remove data 0')).toMatch(
    /removed\ndata is HEALTHY: all \d legs are in sync\.\n$/,
  );
  expect(await legStates()).toEqual(['b.img in-sync', 'c.img in-sync']);
  expect(await ok('leg fail data 2')).toContain(
    `data is DEGRADED: 1 of 2 legs in sync.\n  Leg ${path('c.img')} was failed manually.`,
  );
  expect(await legStates()).toEqual(['b.img in-sync', 'c.img failed']);
  expect((await dmio('leg remove data 1')).code).toBe(5);
  await ok('leg re-add data 2');
  await waitForSync();
  expect(await ok('leg remove data 1')).toContain(
    'To add a leg, run:\n    dmio leg add data NEW\n',
  );
});
