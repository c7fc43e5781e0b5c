// Tests mirrors with a disk log, which is the dirty log of the kernel's dm-mirror
// (drivers/md/dm-log.c) stored in a separate file. The log has one bit per region: 1 means clean,
// and 0 means that the legs (the mirror's copies) may differ. The tests cover the contents of the
// log, invalid logs, and the resync after a crash.
//
// A stale leg is present but has missed writes. The core log tracks dirty regions in memory only,
// and stores no metadata on the legs. `dmio serve` runs one device without the state directory in
// which a daemon remembers leg states.
//
// The fixture (test/support/daemon/in-process.ts) runs the daemon and the `dmio` CLI inside the
// test process, in a new directory for each test. I/O commands use the syntax of qemu-io. The first
// argument of `expectRefused` is the expected exit code: 1 (failed), 2 (invalid usage), 4 (no such
// device or leg), 5 (busy or data would be lost).
import {
  existsSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  truncateSync,
  writeFileSync,
} from 'node:fs';
import {
  MIB,
  path,
  start,
  serve,
  stop,
  kill,
  ok,
  expectRefused,
  waitForSync,
  status,
  legStates,
  waitUntil,
  expectIo,
  createSparseFile,
  expectEqualData,
} from '../support/daemon/in-process.ts';
import { expectError } from '../support/daemon/command-error.ts';

/** The size of a region in bytes. The 16 MiB mirror has 32 regions. */
const REGION = 512 * 1024;
const REGIONS = 32;
/** The byte offset of the bitmap in the log file, after the header. */
const BITMAP_OFFSET = 1024;

/** Creates the mirror "data". The caller appends the value of --log. */
const CREATE_COMMAND = 'create data --mirror a.img b.img --size 16M --log';

/**
 * Starts a daemon, creates the mirror "data" from a.img and b.img with its disk log in the file
 * "log", and waits until the mirror is in sync. Returns the output of `dmio create`.
 */
async function startMirror(): Promise<string> {
  await start();
  const output = await ok(CREATE_COMMAND, 'disk=log');
  await waitForSync();
  return output;
}

/**
 * Checks the header of a log file (magic number, version 2, region count) and returns the numbers
 * of the dirty regions.
 */
function readDirtyRegions(log = 'log'): number[] {
  const bytes = readFileSync(log);
  expect(bytes.subarray(0, 8).toString('hex')).toBe('7252694d02000000');
  expect(bytes.readBigUInt64LE(8)).toBe(BigInt(REGIONS));
  const regions = Array.from({ length: REGIONS }, (_, i) => i);
  return regions.filter((r) => (((bytes[BITMAP_OFFSET + (r >> 3)] ?? 0) >> (r & 7)) & 1) === 0);
}

/**
 * Returns the 4 KiB content of a log file in the kernel's format. `bits` is the start of the bitmap
 * as hexadecimal bytes, with region 0 in the lowest bit of the first byte. The remaining regions
 * are dirty.
 */
function makeKernelLog(bits: string, regions = REGIONS): Buffer {
  const log = Buffer.alloc(4096);
  Buffer.from('7252694d02000000', 'hex').copy(log);
  log.writeBigUInt64LE(BigInt(regions), 8);
  Buffer.from(bits, 'hex').copy(log, BITMAP_OFFSET);
  return log;
}

describe('a mirror with a disk log', () => {
  it('marks written regions dirty, cleans them at shutdown, and restarts without a resync', async () => {
    expect(await startMirror()).toContain(`created ${path('log')}`);
    const line = `data: 0 32768 mirror disk 2 ${path('log')} 1024 2 ${path('a.img')} 0 ${path('b.img')} 0 1 handle_errors\n`;
    expect(await ok('table')).toBe(line);
    expect(await ok('status data --dm')).toContain(` 32/32 1 AA 3 disk ${path('log')} A`);
    expect(await ok('deps data')).toContain(path('log'));
    await waitUntil(() => readDirtyRegions().length === 0);
    await expectIo('data', 'write -P 7 3M 64k', 'write -P 8 15M 64k');
    expect(readDirtyRegions()).toEqual(expect.arrayContaining([6, 30]));
    expect(readDirtyRegions()).not.toContain(0);
    await stop();
    expect(readDirtyRegions()).toEqual([]);

    await start();
    expect((await status('data')).state).toBe('in-sync');
    expect(await ok('table')).toBe(line);
    await expectIo('data', 'read -P 7 3M 64k');
  });

  it('is in sync immediately with --assume-clean, and prints a table that is safe for dm-mirror', async () => {
    for (const leg of ['a.img', 'b.img']) writeFileSync(leg, Buffer.alloc(16 * MIB, 5));
    await start();
    await ok(CREATE_COMMAND, 'disk=log', '--assume-clean');
    expect((await status('data')).state).toBe('in-sync');
    // The table must not contain "nosync", because the kernel would then skip the resync after a
    // crash too.
    expect(await ok('table')).toContain(` mirror disk 2 ${path('log')} 1024 2 `);
    await waitUntil(() => readDirtyRegions().length === 0);
    await stop();

    await start();
    expect((await status('data')).state).toBe('in-sync');
    expect(readDirtyRegions()).toEqual([]);
    await expectIo('data', 'read -P 5 0 16M');
  });

  it('resyncs exactly the dirty regions after a crash', async () => {
    await startMirror();
    await expectIo('data', 'write -P 1 0 16M');
    await stop();

    await start();
    await expectIo('data', 'write -P 2 2M 64k', 'write -P 3 9M 64k');
    await kill();
    // Writes in quick succession may also mark neighboring regions dirty, but an isolated write
    // does not.
    expect(readDirtyRegions()).toEqual(expect.arrayContaining([4, 18]));
    expect(readDirtyRegions()).not.toContain(10);
    // Modify b.img in dirty region 4 and in clean region 10. The resync must overwrite only region
    // 4.
    const b = readFileSync('b.img');
    b.fill(0x55, 4 * REGION, 4 * REGION + 4096);
    b.fill(0x66, 10 * REGION, 10 * REGION + 4096);
    writeFileSync('b.img', b);

    await start();
    await waitForSync();
    await expectIo('data', 'read -P 2 2M 64k', 'read -P 3 9M 64k');
    const [a, resynced] = [readFileSync('a.img'), readFileSync('b.img')];
    expect(
      resynced.subarray(4 * REGION, 5 * REGION).equals(a.subarray(4 * REGION, 5 * REGION)),
    ).toBe(true);
    expect(resynced[10 * REGION]).toBe(0x66);
  });

  it('keeps the regions that a failed leg missed dirty, and treats that leg as stale even if the log is marked clean', async () => {
    await startMirror();
    await expectIo('data', 'write -P 1 0 16M', 'flush');
    await ok('leg fail data 0');
    await expectIo('data', 'write -P 2 0 64k');
    await stop();
    expect(readDirtyRegions()).toEqual([0]);

    // Simulate another program marking all regions clean.
    writeFileSync('log', makeKernelLog('ffffffff'));
    await start();
    expect(await legStates()).toEqual(['a.img stale', 'b.img in-sync']);
    await expectIo('data', 'read -P 2 0 64k');
    await ok('remove data');
    await ok('create data --mirror b.img a.img --from b.img --log disk=log --force');
    await waitForSync();
    await stop();
    expectEqualData('a.img', 'b.img');
    expect(readDirtyRegions()).toEqual([]);
  });

  it('adopts a dm-mirror device and its log from the table line', async () => {
    const bytes = Buffer.alloc(16 * MIB, 1);
    writeFileSync('a.img', bytes);
    bytes.fill(2, 3 * REGION, 4 * REGION);
    bytes.fill(3, 5 * REGION, 6 * REGION);
    writeFileSync('b.img', bytes);
    // Only region 3 is dirty. Region 5 also differs, but is marked clean and must not be copied.
    writeFileSync('log', makeKernelLog('f7ffffff'));
    await start();
    await ok(
      'create data --table',
      '0 32768 mirror disk 2 log 1024 2 a.img 0 b.img 0 1 handle_errors',
    );
    await waitForSync();
    const b = readFileSync('b.img');
    expect(b[3 * REGION]).toBe(1);
    expect(b[5 * REGION]).toBe(3);
    await stop();
    expect(readDirtyRegions()).toEqual([]);
  });
});

describe('a missing or empty log file', () => {
  it('is sized for the legs, and is left missing or empty if the mirror is refused', async () => {
    for (const leg of ['a.img', 'b.img']) writeFileSync(leg, Buffer.alloc(16 * MIB));
    // The qcow2 magic number makes b.img look like a disk image, so the daemon refuses to overwrite
    // it with a new mirror.
    writeFileSync('b.img', 'QFI\xfb', { encoding: 'latin1', flag: 'r+' });
    writeFileSync('empty', '');
    await start();
    const createCommand = 'create data --mirror a.img b.img --region-size 1K --log';
    await expectError(
      { code: 'would-lose-data', refusal: { code: 'leg-has-data' } },
      createCommand,
      'disk=log',
    );
    expect(existsSync('log')).toBe(false);
    await expectError(
      { code: 'would-lose-data', refusal: { code: 'leg-has-data' } },
      createCommand,
      'disk=empty',
    );
    expect(statSync('empty').size).toBe(0);
    writeFileSync('b.img', Buffer.alloc(4), { flag: 'r+' });
    // The PID keeps the path unique among tests that run in parallel.
    const missingPath = `/dev/no-disk-${process.pid}`;
    await expectRefused(
      4,
      `log ${missingPath} does not exist, and dmiod does not create leg files under /dev`,
      createCommand,
      `disk=${missingPath}`,
    );
    for (const log of ['log', 'empty']) {
      await ok(createCommand, `disk=${log}`);
      expect(statSync(log).size).toBe(20480);
      await ok('remove data');
    }
  });
});

describe('an invalid log file', () => {
  it('is refused with a one-line error', async () => {
    await start();
    await expectRefused(2, /./, CREATE_COMMAND, 'disk=');
    writeFileSync('small', Buffer.alloc(1024));
    await expectRefused(
      1,
      `dmio: log ${path('small')} is too small: it has 1024 bytes, but 32 regions need 1536`,
      CREATE_COMMAND,
      'disk=small',
    );
    writeFileSync('other', makeKernelLog('ff', 8));
    await expectRefused(
      5,
      `dmio: log ${path('other')} is the dirty log of another mirror (8 regions). To overwrite it, use --force`,
      CREATE_COMMAND,
      'disk=other',
    );
    writeFileSync('noise', Buffer.alloc(4096, 0x41));
    await expectRefused(
      5,
      `dmio: log ${path('noise')} contains unknown data (it starts with ` +
        '0x41414141) instead of a dirty log. To overwrite it, use --force',
      CREATE_COMMAND,
      'disk=noise',
    );
    expect(await ok('status --json')).toContain('"devices":[]');
    await ok(CREATE_COMMAND, 'disk=noise', '--force');
    await waitForSync();
    await stop();
    expect(readDirtyRegions('noise')).toEqual([]);
  });

  it('blocks the start until the log is replaced, and leg states survive a failed retry', async () => {
    await startMirror();
    await expectIo('data', 'write -P 1 0 1M');
    await ok('leg fail data 0');
    await stop();
    rmSync('log');
    await start();
    expect(await status('data')).toMatchObject({
      state: 'failed',
      reason: `log ${path('log')} does not exist; if the log is lost, create an empty one: truncate -s 20480 ${path('log')}. To retry, run: dmio resume data`,
    });
    createSparseFile('log', 4096);
    renameSync('b.img', 'away');
    await expectRefused(1, 'no in-sync leg is available', 'resume data');
    renameSync('away', 'b.img');
    await ok('resume data');
    expect(await legStates()).toEqual(['a.img stale', 'b.img in-sync']);
    await expectIo('data', 'read -P 1 0 1M');
  });
});

describe('serve without a state directory', () => {
  const legs = '--mirror a.img b.img --log disk=log';

  it('reads the leg states from the log, and serves the in-sync leg after a crash', async () => {
    await serve(`${legs} --size 16M --create`);
    await expectIo('data', 'write -P 1 0 1M');
    await ok('leg fail data 0');
    await expectIo('data', 'write -P 2 0 64k');
    await kill();
    // Region 0 stays dirty because the failed leg missed a write to it. The only write to region 1
    // reached both legs, so region 1 becomes clean after a few seconds, which may or may not have
    // passed.
    expect([[0], [0, 1]]).toContainEqual(readDirtyRegions());
    // The failed leg is the first leg, so this restart is the dangerous case: the kernel's
    // dm-mirror would copy that stale leg over the up-to-date one.
    await serve(`${legs} --size 16M`);
    expect(await legStates()).toEqual(['a.img stale', 'b.img in-sync']);
    await expectIo('data', 'read -P 2 0 64k', 'read -P 1 64k 900k');
  });

  it.each([
    // Each row has a label, the new size of the legs in MiB, and the new region size.
    ['fewer regions', 16, '1M'],
    ['the same number of regions on a larger device', 32, '128K'],
  ])(
    'resyncs everything if the region size differs from that of the log: %s',
    async (_, mib, region) => {
      await serve(`${legs} --create --size 16M --region-size 64K`);
      await expectIo('data', 'write -P 1 15M 64k');
      await kill();
      // Simulate an in-flight write that did not reach the second leg.
      writeFileSync('b.img', readFileSync('b.img').fill(2, 15 * MIB, 15 * MIB + 4096));
      for (const leg of ['a.img', 'b.img']) truncateSync(leg, mib * MIB);
      await serve(`${legs} --region-size ${region}`);
      await waitForSync();
      await stop();
      expectEqualData('a.img', 'b.img');
    },
  );
});
