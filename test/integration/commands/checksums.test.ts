// Tests a mirror's checksums, one per 4 KiB block, through the CLI. A scrub uses them to identify
// the correct leg (copy), client reads are checked against them, and `dmio verify`
// checks a single leg. Exit code 13 means that corruption was found.
//
// A scrub reads and compares all legs.
import { execFileSync } from 'node:child_process';
import { copyFileSync, readFileSync, truncateSync, writeFileSync } from 'node:fs';

import type { ScrubReport } from '../../../core/control/status.ts';
import {
  create,
  readLegData,
  dmio,
  expectPattern,
  waitForSync,
  runIo,
  kill,
  MIB,
  ok,
  overwrite,
  path,
  expectRefused,
  restart,
  start,
  status,
  stop,
  waitUntil,
  write,
  createLinear,
} from '../../support/daemon/in-process.ts';

/** Corrupts one 4 KiB block by writing directly to the leg file. */
function corruptBlock(leg: string, block: number): void {
  overwrite(leg, block * 4096 + 100, 'rot');
}

/** Removes the test's directory from every path in `text`. */
const stripDir = (text: string): string => text.replaceAll(path('/'), '');

/** Returns the number of repaired blocks for each leg. */
const getRepairedCounts = async (): Promise<number[]> =>
  (await status('data')).legs.map(({ healedBlocks }) => healedBlocks);

/**
 * Scrubs the mirror, which computes the missing checksums, and then waits until the checksums of
 * the first MiB are stored on a.img. The daemon stores checksums after a few seconds without
 * writes.
 */
async function waitForChecksums(): Promise<void> {
  await ok('scrub data --dry-run');
  await waitUntil(async () => (await ok('examine a.img')).includes('1 MiB of 16 MiB covered'));
}

/**
 * Starts a daemon and creates the 16 MiB mirror "data" from a.img and b.img, with `option` as an
 * additional argument of `dmio create`. Fills the first MiB with the byte 7, and calls `persist` to
 * get the checksums onto the legs. By default `persist` restarts the daemon, because a clean stop
 * writes the checksums immediately.
 */
async function startWithChecksums(
  option: string,
  persist: () => Promise<void> = restart,
): Promise<void> {
  await start();
  await ok(`create data --mirror a.img b.img --size 16M ${option}`);
  await write(7, 0, 1);
  await persist();
}

it('enables checksums on a running mirror, so that a scrub finds and repairs the corrupt leg', async () => {
  await start();
  await create('--checksums', 'off');
  await write(7, 0, 1);
  expect(await ok('examine a.img')).toMatch(/^Checksums: +none$/m);
  await ok('set data --checksums on');
  await waitForChecksums();
  corruptBlock('b.img', 3);

  const scrubResult = await dmio('scrub data --dry-run');
  expect(scrubResult.code).toBe(13);
  expect(stripDir(scrubResult.stdout)).toMatch(
    /sector 24 .*a\.img differs from b\.img; a\.img is correct/,
  );
  expect((await dmio('--json scrub data')).code).toBe(0);
  expect(readLegData('a.img').equals(readLegData('b.img'))).toBe(true);
  expect(await getRepairedCounts()).toEqual([0, 1]);
  expect(await ok('status data')).toMatch(/b\.img +1 block repaired/);

  await ok('set data --checksums off');
  corruptBlock('b.img', 3);
  const { scrub } = JSON.parse((await dmio('--json scrub data --repair')).stdout) as ScrubReport;
  expect(scrub).toMatchObject({ mismatchedSectors: 1, repairedSectors: 0 });
});

it('computes checksums for the existing data of a converted disk during the initial resync', async () => {
  await start();
  writeFileSync('a.img', Buffer.alloc(4 * MIB, 7));
  await ok('create data --mirror a.img b.img --size 4M --from a.img');
  await waitForSync();
  expect((await status()).checksumCoverage).toBe(1);
  expect(await ok('verify b.img')).toMatch(/4 MiB of 4 MiB covered by checksums, no corruption/);
  await ok('set data --checksums off');
  expect((await status()).checksumCoverage).toBeNull();
});

it('never returns corrupt data to clients by default, and repairs the blocks', async () => {
  await startWithChecksums('--read-policy round-robin');
  for (const leg of ['a.img', 'b.img']) corruptBlock(leg, leg === 'a.img' ? 3 : 9);
  // Repeat until both legs have been read, because the read policy avoids a slow leg for a while.
  while (!readLegData('a.img', MIB).equals(readLegData('b.img', MIB))) await expectPattern(7, 0, 1);
  expect(readLegData('a.img', MIB).every((byte) => byte === 7)).toBe(true);
  expect(await ok('--json events data')).toMatch(/"kind":"leg-corruption".*"sector":24,/);
  await waitForSync();
  expect(await getRepairedCounts()).toEqual([1, 1]);
});

it('returns EIO for a block that is corrupt on both legs, and counts no repair', async () => {
  await startWithChecksums('--verify-reads');
  for (const leg of ['a.img', 'b.img']) corruptBlock(leg, 3);
  const reads = ['read -P 7 0 1M', 'read -P 7 12288 4096', 'read -P 7 12288 512'];
  expect(await runIo('data', ...reads)).toEqual(reads.map((read) => `${read}: 5`));
  await waitUntil(async () => (await status()).cause?.code === 'unrecoverable-corruption');
  expect(await ok('status data')).not.toContain('--checksums off');
  expect(await ok('status data')).not.toContain('nothing to do');
  expect(await getRepairedCounts()).toEqual([0, 0]);
  expect((await status()).badBlocks).toEqual([{ firstSector: 24, sectors: 8 }]);
  await waitForSync();
});

it.each([
  ['holds the same wrong data', (leg: string) => corruptBlock(leg, 3)],
  [
    'is a hole',
    (leg: string) => execFileSync('fallocate', ['-p', '-o', '12288', '-l', '4096', leg]),
  ],
])('exits with 13 from a scrub if a block %s on both legs', async (_, corrupt) => {
  await startWithChecksums('--checksums on');
  for (const leg of ['a.img', 'b.img']) corrupt(leg);
  const { code, stdout } = await dmio('scrub data --repair');
  expect(code).toBe(13);
  expect(stdout).toContain('sectors 24-31 (byte 12288, 4 KiB): no in-sync leg matches');
  expect((await dmio('status --check')).code).toBe(13);
  expect(await ok('status data')).toMatch(/^data is INCONSISTENT\.\s+Sectors 24-31 fail/);
  await write(7, 0, 1);
  await ok('scrub data --dry-run');
  expect(await ok('status data')).toContain('checksums cover 100 % of the written data');
});

it('names the corrupt sectors and the failed leg that still holds them', async () => {
  await startWithChecksums('--checksums on');
  await ok('leg fail data b.img');
  corruptBlock('a.img', 3);
  await ok('leg add data c.img --create');
  await waitUntil(async () => (await status()).cause !== null);
  const { cause, legs } = await status();
  expect(cause).toMatchObject({
    ranges: [{ firstSector: 24, sectors: 8 }],
    inactiveLegs: [path('b.img')],
  });
  expect(legs[2]).toMatchObject({ cause: null, errors: { resync: 0 } });
  await ok('leg re-add data b.img');
  await waitForSync();
  await expectPattern(7, 0, 1);
});

it('is not safe after repeated corruption until the automatic scrub has repaired the leg', async () => {
  await start();
  await ok('create data --mirror a.img b.img --size 16M --verify-reads --read-policy prefer=0');
  await write(7, 0, 4);
  await restart();
  for (const block of [0, 128, 1000]) corruptBlock('a.img', block);
  // The rate limit keeps the scrub from finishing before the status is read.
  await ok('resync data --min-rate 64K --max-rate 64K');
  await waitUntil(async () => {
    await expectPattern(7, 0, 1);
    return (await status()).legs[0]?.needsScrub === true;
  });
  // The mirror counts as resyncing until it has rewritten the regions that the reads found corrupt.
  await waitForSync();
  expect(JSON.parse(await ok('--json status'))).toMatchObject({ safe: false });
  expect((await dmio('status --check')).code).toBe(13);
  await restart();
  await ok('resync data --max-rate 1G');
  await waitUntil(async () => (await dmio('status --check')).code === 15);
  expect(readLegData('a.img', 4 * MIB).every((byte) => byte === 7)).toBe(true);
});

it('exits with 14 from verify if written data has no checksums', async () => {
  await startWithChecksums('--checksums on');
  await stop();
  overwrite('b.img', 4 * MIB - 3, 'new');
  const { code, stdout } = await dmio('--json verify b.img');
  expect(code).toBe(14);
  expect(JSON.parse(stdout)).toMatchObject({ checkedBytes: MIB, uncheckedBytes: 4096, wrong: [] });
  await start();
  await ok('set data --checksums off');
  await expectRefused(14, 'no checksums are stored', 'verify a.img');
});

it('does not pass a leg that has data in a region that the mirror has never written', async () => {
  await startWithChecksums('--checksums on');
  await stop();
  corruptBlock('b.img', 3500);
  const { code, stdout } = await dmio('--json verify b.img');
  expect(code).toBe(14);
  expect(JSON.parse(stdout)).toMatchObject({ checkedBytes: MIB, uncheckedBytes: 4096 });
});

it('does not pass a leg whose partial last block holds data', async () => {
  await start();
  await ok(`create data --mirror a.img b.img --size ${MIB + 1536}`);
  await write(7, 0, 1);
  await restart();
  await ok('verify a.img');
  expect(await runIo('data', `write -P 7 ${MIB} 1536`)).toEqual([]);
  await stop();
  const { code, stderr } = await dmio('verify a.img');
  expect(code).toBe(14);
  expect(stderr).toMatch(/1\.50? KiB of the data .* not a multiple of 4 KiB/);
});

it('verifies dirty regions after a crash, and lists their mismatches as possibly corrupt', async () => {
  await startWithChecksums('--checksums on');
  // Writing the same data again makes the region dirty and leaves its stored checksums correct.
  await write(7, 0, 1);
  await kill();
  expect(await ok('examine a.img')).toMatch(/ [1-9]\d* dirty/);
  expect(await ok('verify a.img')).toContain('1 MiB of 16 MiB covered by checksums, no corruption');
  corruptBlock('a.img', 5);
  const { code, stdout } = await dmio('verify a.img');
  expect(code).toBe(14);
  expect(stdout).toContain('4 KiB possibly corrupt\n  byte 20480: 4 KiB, either corrupt or');
});

it('verifies a huge sparse leg without reading its holes', async () => {
  await start();
  await ok('create data --mirror a.img b.img --size 1T');
  await write(7, 700_000, 1);
  await stop();
  const getBytesRead = (): number =>
    Number(/^rchar: (\d+)/.exec(readFileSync('/proc/self/io', 'utf8'))?.[1]);
  const before = getBytesRead();
  expect(await ok('verify a.img')).toContain('1 MiB of 1 TiB covered by checksums, no corruption');
  // The checksum area alone has 1 GiB.
  expect(getBytesRead() - before).toBeLessThan(64 * MIB);
});

it('refuses --verify-reads if the regions are too small for checksums', async () => {
  await start();
  const command = 'create data --mirror a.img b.img --size 1M --region-size 2K';
  const reason = 'verify-reads: requires a region size of at least 4KiB';
  await expectRefused(2, reason, `${command} --verify-reads`);
  await ok(command);
  await expectRefused(1, reason, 'set data --verify-reads');
});

it.each([
  'resize data 32M',
  'set data --on-peer-loss wait-for-fence',
  'snapshot create data@first',
])(
  'still detects corruption in a dirty region after "%s" has restarted the mirror',
  async (command) => {
    await start();
    await ok('create data --mirror a.img b.img --size 16M --verify-reads');
    await write(7, 0, 1);
    for (const leg of ['a.img', 'b.img']) {
      corruptBlock(leg, 3);
      if (command.startsWith('resize')) truncateSync(leg, 40 * MIB);
    }
    await ok(command);
    await waitForSync();
    await waitUntil(async () => (await status()).checksumCoverage === 1);
    expect(await runIo('data', 'read -P 7 12288 4096')).toEqual(['read -P 7 12288 4096: 5']);
  },
);

it('merges a write of a few bytes into the correct copy of its sector', async () => {
  await startWithChecksums('--read-policy prefer=0');
  corruptBlock('a.img', 0);
  expect(await runIo('data', 'write -P 7 1 2', 'flush')).toEqual([]);
  expect(readLegData('b.img').subarray(0, 512)).toEqual(Buffer.alloc(512, 7));
});

it('recommends replacing a leg with recurring corruption', async () => {
  await startWithChecksums('--checksums on');
  for (let block = 0; block < 10; block += 1) corruptBlock('b.img', 2 * block);
  await ok('scrub data --repair');
  expect(await ok('status data')).toMatch(/replace the disk[^]*b\.img +10 blocks repaired/);
});

it('verifies a backup of a leg, and lists its corrupt ranges', async () => {
  await startWithChecksums('--checksums on');
  await stop();
  copyFileSync('b.img', 'backup.img');
  expect(stripDir(await ok('verify backup.img'))).toBe(
    'backup.img: 1 MiB of 16 MiB covered by checksums, no corruption found\n',
  );
  corruptBlock('backup.img', 5);
  corruptBlock('backup.img', 6);
  const { code, stdout, stderr } = await dmio('verify backup.img');
  expect(code).toBe(13);
  expect(stripDir(stdout)).toBe(
    'backup.img: 1 MiB of 16 MiB covered by checksums, 8 KiB corrupt\n  byte 20480: 8 KiB\n',
  );
  expect(stripDir(stderr)).toMatch(
    /^dmio: backup\.img contains data that does not match its checksums\./,
  );
  const report: unknown = JSON.parse((await dmio('--json verify backup.img')).stdout);
  expect(report).toMatchObject({ wrong: [{ byte: 20480, bytes: 8192 }] });
});

it('says that nothing was verified if no block of the leg has a checksum', async () => {
  await start();
  await ok('create data --mirror a.img b.img --size 16M');
  await ok('remove data');
  expect(await ok('verify a.img')).toContain(
    'a.img: 0 B of 16 MiB covered by checksums, so nothing was verified\n',
  );
});

it('verifies a leg that was removed from its mirror to serve as a backup', async () => {
  await startWithChecksums('--checksums on');
  await ok('leg remove data b.img');
  expect(await ok('examine b.img')).toMatch(/^State: +removed from its mirror$/m);
  expect(await ok('verify b.img')).toMatch(/no corruption found/);
  await expectRefused(
    1,
    /no dmiod superblock.*b\.img was removed from mirror data/,
    'assemble b.img',
  );
  corruptBlock('b.img', 5);
  expect((await dmio('verify b.img')).code).toBe(13);
  await ok('leg add data b.img --force');
  await ok('wait data --in-sync');
  expect(await ok('verify b.img')).toMatch(/1 MiB of 16 MiB covered by checksums, no corruption/);
});

it('keeps checksums across a crash, a leg replacement and a resize', async () => {
  await startWithChecksums('--checksums on', waitForChecksums);
  const waitForVerifiable = (leg: string): Promise<void> =>
    waitUntil(async () => (await dmio(`verify ${leg}`)).stdout.includes(': 1 MiB of'));
  await kill();
  await start();
  await waitForSync();
  await waitForVerifiable('a.img');
  await ok('leg replace data b.img c.img --create');
  await waitUntil(async () => (await status('data')).legs.length === 2);
  await waitForVerifiable('c.img');
  for (const leg of ['a.img', 'c.img']) truncateSync(leg, 40 * MIB);
  await ok('resize data 32M');
  for (const leg of ['a.img', 'c.img']) {
    await waitForVerifiable(leg);
    expect(await ok(`verify ${leg}`)).toMatch(
      /1 MiB of 32 MiB covered by checksums, no corruption/,
    );
  }
});

it('takes a change to a failed file for corruption if its time is the same, and repairs it in a scrub', async () => {
  await start();
  await create('--checksums', 'on');
  await write(7, 0, 3);
  await restart();
  await ok('leg fail data b.img');
  expect(await ok('verify b.img')).toMatch(/3 MiB of 16 MiB covered by checksums, no corruption/);
  // Restore the modification time, so that only the content reveals the write.
  execFileSync('touch', ['-r', 'b.img', 'then']);
  corruptBlock('b.img', 0);
  execFileSync('touch', ['-r', 'then', 'b.img']);
  expect((await dmio('verify b.img')).code).toBe(13);
  await ok('leg re-add data b.img');
  await waitForSync();
  expect(stripDir(await ok('scrub data --repair'))).toMatch(
    /a\.img differs from b\.img; a\.img is correct, repaired/,
  );
  expect(readLegData('b.img', 3 * MIB).every((byte) => byte === 7)).toBe(true);
});

it('reports a leg that has no space for checksums', async () => {
  await start();
  // 16 MiB of data, plus 56 KiB for the bitmaps and the superblocks.
  const create = `create data --size 16M --mirror a.img ${await createLinear('tight', 32880 * 512)}`;
  await expectRefused(1, /too small/, create);
  await ok(`${create} --checksums off`);
  await ok('set data --checksums on');
  await ok('leg fail data 1');
  await ok('leg re-add data 1');
  await waitForSync();
  expect((await status()).legs[1]?.cause).toEqual({ code: 'no-space-for-checksums' });
  expect(await ok('status data')).toMatch(/\/tight\?.*no space for checksums/);
});

it('stores checksums from the first write on, even on large new files', async () => {
  await start();
  await ok('create data --mirror a.img b.img --size 64G');
  await write(7, 2 ** 16 - 1, 1);
  await stop();
  expect(await ok('examine a.img')).toMatch(/^Checksums: +1 MiB of 64 GiB covered$/m);
  expect(await ok('verify b.img')).toMatch(/1 MiB of 64 GiB covered by checksums, no corruption/);
});

it('refuses checksum operations where checksums are unavailable', async () => {
  await start();
  await createLinear('plain');
  await expectRefused(1, 'requires a writable mirror', 'set plain --checksums on');
  const conflicting = 'create x --mirror c.img d.img --size 16M --checksums off --verify-reads';
  await expectRefused(2, 'verify-reads: requires checksums', conflicting);
  await expectRefused(1, 'no dmiod superblock found', 'verify plain');
});
