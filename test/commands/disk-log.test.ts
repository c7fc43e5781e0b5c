// A mirror with the kernel's dirty log on a file of its own: what the log says, what is refused, and
// what a killed daemon settles.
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

const REGION = 512 * 1024;
const REGIONS = 32;
const BITMAP_OFFSET = 1024;

const CREATE_COMMAND = 'create data --mirror a.img b.img --size 16M --log';

async function startMirror(): Promise<string> {
  await start();
  const output = await ok(CREATE_COMMAND, 'disk=log');
  await waitForSync();
  return output;
}

/** Regions whose bit is not clean. */
function readDirtyRegions(log = 'log'): number[] {
  const bytes = readFileSync(log);
  expect(bytes.subarray(0, 8).toString('hex')).toBe('7252694d02000000');
  expect(bytes.readBigUInt64LE(8)).toBe(BigInt(REGIONS));
  const regions = Array.from({ length: REGIONS }, (_, i) => i);
  return regions.filter((r) => (((bytes[BITMAP_OFFSET + (r >> 3)] ?? 0) >> (r & 7)) & 1) === 0);
}

/** A log as the kernel leaves it, made by hand. */
function makeKernelLog(bits: string, regions = REGIONS): Buffer {
  const log = Buffer.alloc(4096);
  Buffer.from('7252694d02000000', 'hex').copy(log);
  log.writeBigUInt64LE(BigInt(regions), 8);
  Buffer.from(bits, 'hex').copy(log, BITMAP_OFFSET);
  return log;
}

describe('a mirror with a disk log', () => {
  it('marks regions before data goes out, cleans them at a stop, and comes back without a resync', async () => {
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

  it('equal legs by the word of the user: in sync at once, and the line may be given to dm-mirror as it is', async () => {
    for (const leg of ['a.img', 'b.img']) writeFileSync(leg, Buffer.alloc(16 * MIB, 5));
    await start();
    await ok(CREATE_COMMAND, 'disk=log', '--assume-clean');
    expect((await status('data')).state).toBe('in-sync');
    // The kernel would believe nosync after a crash, too.
    expect(await ok('table')).toContain(` mirror disk 2 ${path('log')} 1024 2 `);
    await waitUntil(() => readDirtyRegions().length === 0);
    await stop();

    await start();
    expect((await status('data')).state).toBe('in-sync');
    expect(readDirtyRegions()).toEqual([]);
    await expectIo('data', 'read -P 5 0 16M');
  });

  it('settles exactly the regions that are not clean after kill -9', async () => {
    await startMirror();
    await expectIo('data', 'write -P 1 0 16M');
    await stop();

    await start();
    await expectIo('data', 'write -P 2 2M 64k', 'write -P 3 9M 64k');
    await kill();
    // A burst of marks takes the neighbours along; the first one does not.
    expect(readDirtyRegions()).toEqual(expect.arrayContaining([4, 18]));
    expect(readDirtyRegions()).not.toContain(10);
    // What only a second leg holds is looked at where the log is not clean, and nowhere else.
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

  it('keeps what a leg that is out lacks not clean, and never believes the leg by a clean log', async () => {
    await startMirror();
    await expectIo('data', 'write -P 1 0 16M', 'flush');
    await ok('leg fail data 0');
    await expectIo('data', 'write -P 2 0 64k');
    await stop();
    expect(readDirtyRegions()).toEqual([0]);

    // As if somebody had cleaned it.
    writeFileSync('log', makeKernelLog('ffffffff'));
    await start();
    expect(await legStates()).toEqual(['a.img stale', 'b.img in-sync']);
    await expectIo('data', 'read -P 2 0 64k');
    await ok('leg re-add data 0 --force');
    await waitForSync();
    await stop();
    expectEqualData('a.img', 'b.img');
    expect(readDirtyRegions()).toEqual([]);
  });

  it('takes a set over from dm-mirror by the word of its table line', async () => {
    const bytes = Buffer.alloc(16 * MIB, 1);
    writeFileSync('a.img', bytes);
    bytes.fill(2, 3 * REGION, 4 * REGION);
    bytes.fill(3, 5 * REGION, 6 * REGION);
    writeFileSync('b.img', bytes);
    // Region 3 is not clean. Region 5 is, so nobody compares it.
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

  it('moves from the core log to a disk log and back by reload, while it serves', async () => {
    await start();
    await ok('create data --mirror a.img b.img --size 16M --log core');
    await expectIo('data', 'write -P 4 0 1M');
    writeFileSync('log', Buffer.alloc(4096));
    const table = (log: string): string =>
      `0 32768 mirror ${log} 2 ${path('a.img')} 0 ${path('b.img')} 0 1 handle_errors`;
    await ok('reload data --table', table(`disk 2 ${path('log')} 1024`));
    await ok('resume data');
    expect(await ok('status data --dm')).toContain(`3 disk ${path('log')} A`);
    await expectIo('data', 'write -P 5 8M 64k');
    expect(readDirtyRegions()).toEqual(expect.arrayContaining([16]));
    await ok('reload data --table', table('core 1 1024'));
    await ok('resume data');
    expect(await ok('status data --dm')).toMatch(/1 AA 1 core/);
    await expectIo('data', 'read -P 5 8M 64k', 'read -P 4 0 1M');
  });
});

describe('a log file that is not there, or empty', () => {
  it('is made for legs that are, as long as they need it; nothing of it stays of a mirror that is refused', async () => {
    for (const leg of ['a.img', 'b.img']) writeFileSync(leg, Buffer.alloc(16 * MIB));
    writeFileSync('b.img', 'QFI\xfb', { encoding: 'latin1', flag: 'r+' });
    writeFileSync('empty', '');
    await start();
    const createCommand = 'create data --mirror a.img b.img --region-size 1K --log';
    await expectRefused(5, /./, createCommand, 'disk=log');
    expect(existsSync('log')).toBe(false);
    await expectRefused(5, /./, createCommand, 'disk=empty');
    expect(statSync('empty').size).toBe(0);
    writeFileSync('b.img', Buffer.alloc(4), { flag: 'r+' });
    // Other tests may run beside this one.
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

describe('a log that is not one', () => {
  it('is refused in one line', async () => {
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

  it('keeps a device on record from starting until there is one, also after a start that the legs refused', async () => {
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

  it('finds in the log who is in sync, and settles what is not clean', async () => {
    await serve(`${legs} --size 16M --create`);
    await expectIo('data', 'write -P 1 0 1M');
    await ok('leg fail data 0');
    await expectIo('data', 'write -P 2 0 64k');
    await kill();
    // Region 1 lacks nothing anywhere: some seconds after its write it is clean.
    expect([[0], [0, 1]]).toContainEqual(readDirtyRegions());
    // The leg that was failed is the first: the kernel would copy it over the other.
    await serve(`${legs} --size 16M`);
    expect(await legStates()).toEqual(['a.img stale', 'b.img in-sync']);
    await expectIo('data', 'read -P 2 0 64k', 'read -P 1 64k 900k');
  });

  it.each([
    ['fewer', 16, '1M'],
    ['as many, for it has grown', 32, '128K'],
  ])(
    'settles everything when its regions have another size than those in the log: %s',
    async (_, mib, region) => {
      await serve(`${legs} --create --size 16M --region-size 64K`);
      await expectIo('data', 'write -P 1 15M 64k');
      await kill();
      // As if the second leg had not got what was under way.
      writeFileSync('b.img', readFileSync('b.img').fill(2, 15 * MIB, 15 * MIB + 4096));
      for (const leg of ['a.img', 'b.img']) truncateSync(leg, mib * MIB);
      await serve(`${legs} --region-size ${region}`);
      await waitForSync();
      await stop();
      expectEqualData('a.img', 'b.img');
    },
  );
});
