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
  refused,
  inSync,
  status,
  states,
  until,
  io,
  blank,
  expectEqualData,
} from '../support/daemon/in-process.ts';

const REGION = 512 * 1024;
const REGIONS = 32;
const BITS_AT = 1024;

const make = 'create data --mirror a.img b.img --size 16M --log';

async function startMirror(): Promise<string> {
  await start();
  const told = await ok(make, 'disk=log');
  await inSync();
  return told;
}

/** Regions whose bit is not clean. */
function unclean(log = 'log'): number[] {
  const bytes = readFileSync(log);
  expect(bytes.subarray(0, 8).toString('hex')).toBe('7252694d02000000');
  expect(bytes.readBigUInt64LE(8)).toBe(BigInt(REGIONS));
  const regions = Array.from({ length: REGIONS }, (_, i) => i);
  return regions.filter((r) => (((bytes[BITS_AT + (r >> 3)] ?? 0) >> (r & 7)) & 1) === 0);
}

/** A log as the kernel leaves it, made by hand. */
function kernelLog(bits: string, regions = REGIONS): Buffer {
  const log = Buffer.alloc(4096);
  Buffer.from('7252694d02000000', 'hex').copy(log);
  log.writeBigUInt64LE(BigInt(regions), 8);
  Buffer.from(bits, 'hex').copy(log, BITS_AT);
  return log;
}

describe('a mirror with a disk log', () => {
  it('marks regions before data goes out, cleans them at a stop, and comes back without a resync', async () => {
    expect(await startMirror()).toContain(`created ${path('log')}`);
    const line = `data: 0 32768 mirror disk 2 ${path('log')} 1024 2 ${path('a.img')} 0 ${path('b.img')} 0 1 handle_errors\n`;
    expect(await ok('table')).toBe(line);
    expect(await ok('status data --dm')).toContain(` 32/32 1 AA 3 disk ${path('log')} A`);
    expect(await ok('deps data')).toContain(path('log'));
    await until(() => unclean().length === 0);
    await io('data', 'write -P 7 3M 64k', 'write -P 8 15M 64k');
    expect(unclean()).toEqual(expect.arrayContaining([6, 30]));
    expect(unclean()).not.toContain(0);
    await stop();
    expect(unclean()).toEqual([]);

    await start();
    expect((await status('data')).state).toBe('in-sync');
    expect(await ok('table')).toBe(line);
    await io('data', 'read -P 7 3M 64k');
  });

  it('equal legs by the word of the user: in sync at once, and the line may be given to dm-mirror as it is', async () => {
    for (const leg of ['a.img', 'b.img']) writeFileSync(leg, Buffer.alloc(16 * MIB, 5));
    await start();
    await ok(make, 'disk=log', '--assume-clean');
    expect((await status('data')).state).toBe('in-sync');
    // The kernel would believe nosync after a crash, too.
    expect(await ok('table')).toContain(` mirror disk 2 ${path('log')} 1024 2 `);
    await until(() => unclean().length === 0);
    await stop();

    await start();
    expect((await status('data')).state).toBe('in-sync');
    expect(unclean()).toEqual([]);
    await io('data', 'read -P 5 0 16M');
  });

  it('settles exactly the regions that are not clean after kill -9', async () => {
    await startMirror();
    await io('data', 'write -P 1 0 16M');
    await stop();

    await start();
    await io('data', 'write -P 2 2M 64k', 'write -P 3 9M 64k');
    await kill();
    // A burst of marks takes the neighbours along; the first one does not.
    expect(unclean()).toEqual(expect.arrayContaining([4, 18]));
    expect(unclean()).not.toContain(10);
    // What only a second leg holds is looked at where the log is not clean, and nowhere else.
    const b = readFileSync('b.img');
    b.fill(0x55, 4 * REGION, 4 * REGION + 4096);
    b.fill(0x66, 10 * REGION, 10 * REGION + 4096);
    writeFileSync('b.img', b);

    await start();
    await inSync();
    await io('data', 'read -P 2 2M 64k', 'read -P 3 9M 64k');
    const [a, settled] = [readFileSync('a.img'), readFileSync('b.img')];
    expect(
      settled.subarray(4 * REGION, 5 * REGION).equals(a.subarray(4 * REGION, 5 * REGION)),
    ).toBe(true);
    expect(settled[10 * REGION]).toBe(0x66);
  });

  it('keeps what a leg that is out lacks not clean, and never believes the leg by a clean log', async () => {
    await startMirror();
    await io('data', 'write -P 1 0 16M', 'flush');
    await ok('leg fail data 0');
    await io('data', 'write -P 2 0 64k');
    await stop();
    expect(unclean()).toEqual([0]);

    // As if somebody had cleaned it.
    writeFileSync('log', kernelLog('ffffffff'));
    await start();
    expect(await states()).toEqual(['a.img stale', 'b.img in-sync']);
    await io('data', 'read -P 2 0 64k');
    await ok('leg re-add data 0 --force');
    await inSync();
    await stop();
    expectEqualData('a.img', 'b.img');
    expect(unclean()).toEqual([]);
  });

  it('takes a set over from dm-mirror by the word of its table line', async () => {
    const bytes = Buffer.alloc(16 * MIB, 1);
    writeFileSync('a.img', bytes);
    bytes.fill(2, 3 * REGION, 4 * REGION);
    bytes.fill(3, 5 * REGION, 6 * REGION);
    writeFileSync('b.img', bytes);
    // Region 3 is not clean. Region 5 is, so nobody compares it.
    writeFileSync('log', kernelLog('f7ffffff'));
    await start();
    await ok(
      'create data --table',
      '0 32768 mirror disk 2 log 1024 2 a.img 0 b.img 0 1 handle_errors',
    );
    await inSync();
    const b = readFileSync('b.img');
    expect(b[3 * REGION]).toBe(1);
    expect(b[5 * REGION]).toBe(3);
    await stop();
    expect(unclean()).toEqual([]);
  });

  it('moves from the core log to a disk log and back by reload, while it serves', async () => {
    await start();
    await ok('create data --mirror a.img b.img --size 16M --log core');
    await io('data', 'write -P 4 0 1M');
    writeFileSync('log', Buffer.alloc(4096));
    const table = (log: string): string =>
      `0 32768 mirror ${log} 2 ${path('a.img')} 0 ${path('b.img')} 0 1 handle_errors`;
    await ok('reload data --table', table(`disk 2 ${path('log')} 1024`));
    await ok('resume data');
    expect(await ok('status data --dm')).toContain(`3 disk ${path('log')} A`);
    await io('data', 'write -P 5 8M 64k');
    expect(unclean()).toEqual(expect.arrayContaining([16]));
    await ok('reload data --table', table('core 1 1024'));
    await ok('resume data');
    expect(await ok('status data --dm')).toMatch(/1 AA 1 core/);
    await io('data', 'read -P 5 8M 64k', 'read -P 4 0 1M');
  });
});

describe('a log file that is not there, or empty', () => {
  it('is made for legs that are, as long as they need it; nothing of it stays of a mirror that is refused', async () => {
    for (const leg of ['a.img', 'b.img']) writeFileSync(leg, Buffer.alloc(16 * MIB));
    writeFileSync('b.img', 'QFI\xfb', { encoding: 'latin1', flag: 'r+' });
    writeFileSync('empty', '');
    await start();
    const small = 'create data --mirror a.img b.img --region-size 1K --log';
    await refused(5, /./, small, 'disk=log');
    expect(existsSync('log')).toBe(false);
    await refused(5, /./, small, 'disk=empty');
    expect(statSync('empty').size).toBe(0);
    writeFileSync('b.img', Buffer.alloc(4), { flag: 'r+' });
    // Other tests may run beside this one.
    const none = `/dev/no-disk-${process.pid}`;
    await refused(
      4,
      `log ${none} does not exist, and dmiod does not create leg files under /dev`,
      small,
      `disk=${none}`,
    );
    for (const log of ['log', 'empty']) {
      await ok(small, `disk=${log}`);
      expect(statSync(log).size).toBe(20480);
      await ok('remove data');
    }
  });
});

describe('a log that is not one', () => {
  it('is refused in one line', async () => {
    await start();
    await refused(2, /./, make, 'disk=');
    writeFileSync('small', Buffer.alloc(1024));
    await refused(
      1,
      `dmio: log ${path('small')} is too small: it has 1024 bytes, but 32 regions need 1536`,
      make,
      'disk=small',
    );
    writeFileSync('other', kernelLog('ff', 8));
    await refused(
      5,
      `dmio: log ${path('other')} is the dirty log of another mirror (8 regions). To overwrite it, use --force`,
      make,
      'disk=other',
    );
    writeFileSync('noise', Buffer.alloc(4096, 0x41));
    await refused(
      5,
      `dmio: log ${path('noise')} contains unknown data (it starts with ` +
        '0x41414141) instead of a dirty log. To overwrite it, use --force',
      make,
      'disk=noise',
    );
    expect(await ok('status --json')).toContain('"devices":[]');
    await ok(make, 'disk=noise', '--force');
    await inSync();
    await stop();
    expect(unclean('noise')).toEqual([]);
  });

  it('keeps a device on record from starting until there is one, also after a start that the legs refused', async () => {
    await startMirror();
    await io('data', 'write -P 1 0 1M');
    await ok('leg fail data 0');
    await stop();
    rmSync('log');
    await start();
    expect(await status('data')).toMatchObject({
      state: 'failed',
      reason: `log ${path('log')} does not exist; if the log is lost, create an empty one: truncate -s 20480 ${path('log')}. To retry, run: dmio resume data`,
    });
    blank('log', 4096);
    renameSync('b.img', 'away');
    await refused(1, 'no in-sync leg is available', 'resume data');
    renameSync('away', 'b.img');
    await ok('resume data');
    expect(await states()).toEqual(['a.img stale', 'b.img in-sync']);
    await io('data', 'read -P 1 0 1M');
  });
});

describe('serve without a state directory', () => {
  const legs = '--mirror a.img b.img --log disk=log';

  it('finds in the log who is in sync, and settles what is not clean', async () => {
    await serve(`${legs} --size 16M --create`);
    await io('data', 'write -P 1 0 1M');
    await ok('leg fail data 0');
    await io('data', 'write -P 2 0 64k');
    await kill();
    // Region 1 lacks nothing anywhere: some seconds after its write it is clean.
    expect([[0], [0, 1]]).toContainEqual(unclean());
    // The leg that was failed is the first: the kernel would copy it over the other.
    await serve(`${legs} --size 16M`);
    expect(await states()).toEqual(['a.img stale', 'b.img in-sync']);
    await io('data', 'read -P 2 0 64k', 'read -P 1 64k 900k');
  });

  it.each([
    ['fewer', 16, '1M'],
    ['as many, for it has grown', 32, '128K'],
  ])(
    'settles everything when its regions have another size than those in the log: %s',
    async (_, mib, region) => {
      await serve(`${legs} --create --size 16M --region-size 64K`);
      await io('data', 'write -P 1 15M 64k');
      await kill();
      // As if the second leg had not got what was under way.
      writeFileSync('b.img', readFileSync('b.img').fill(2, 15 * MIB, 15 * MIB + 4096));
      for (const leg of ['a.img', 'b.img']) truncateSync(leg, mib * MIB);
      await serve(`${legs} --region-size ${region}`);
      await inSync();
      await stop();
      expectEqualData('a.img', 'b.img');
    },
  );
});
