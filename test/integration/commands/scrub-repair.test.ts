// Tests how `dmio scrub --repair` uses the checksums of 4 KiB blocks to choose which leg (copy) of
// a mirror is the source of a repair. Exit code 13 means that the legs still differ.
//
// `--from LEG` names the source explicitly.
import { statSync } from 'node:fs';

import {
  create,
  createSparseFile,
  dmio,
  expectEqualData,
  expectPattern,
  expectRefused,
  MIB,
  ok,
  overwrite,
  path,
  readLegData,
  restart,
  start,
  stop,
  status,
  write,
} from '../../support/daemon/in-process.ts';
import { serveWithBadSector } from '../../support/process/bad-sector.ts';

/** Removes the test's directory from every path in `text`. */
const stripDir = (text: string): string => text.replaceAll(path('/'), '');

/** Returns the byte at `offset` on a.img and on b.img. */
const readBytes = (offset: number): (number | undefined)[] =>
  ['a.img', 'b.img'].map((leg) => readLegData(leg)[offset]);

/** The byte with which the tests corrupt a leg. The correct data is the byte 7. */
const CHANGED = 'x'.charCodeAt(0);

/**
 * Starts a daemon and a mirror with checksums, and fills the first MiB with the byte 7. Then
 * corrupts the first byte of block 0 on a.img, and the first byte of block 2 on b.img.
 */
async function startCorruptMirror(): Promise<void> {
  await start();
  await create('--checksums', 'on');
  await write(7, 0, 1);
  overwrite('a.img', 0, 'x');
  overwrite('b.img', 8192, 'x');
}

it('repairs with checksums that have not been written to the legs yet', async () => {
  await start();
  await create('--checksums', 'off');
  await write(7, 0, 1);
  await ok('set data --checksums on');
  await ok('scrub data --dry-run');
  overwrite('a.img', 0, 'x');
  expect(stripDir(await ok('scrub data --repair'))).toContain('b.img is correct, repaired');
  expect(readBytes(0)).toEqual([7, 7]);
});

describe('--from', () => {
  it('leaves a block unchanged if its checksum shows that another leg is correct', async () => {
    await startCorruptMirror();
    const { code, stdout, stderr } = await dmio('scrub data --repair --from a.img');
    expect(readBytes(0)).toEqual([CHANGED, 7]);
    expect(readBytes(8192)).toEqual([7, 7]);
    expect(code).toBe(13);
    expect(stripDir(stdout)).toMatch(
      /1 sector not repaired.*\n.*b\.img is correct\n.*a\.img is correct, repaired\n$/,
    );
    expect(stderr).toMatch(/run: dmio scrub data\n$/);

    await ok('scrub data --repair');
    expectEqualData('a.img', 'b.img');
    await expectPattern(7, 0, 1);
  });

  it('accepts only the blocks without a correct copy with --accept-data-loss', async () => {
    await startCorruptMirror();
    overwrite('a.img', 8192 + 512, 'x');
    expect((await dmio('scrub data --repair --from a.img --accept-data-loss')).code).toBe(13);
    expect(readBytes(0)).toEqual([CHANGED, 7]);
    expect(readBytes(8192 + 512)).toEqual([CHANGED, CHANGED]);
    await ok('scrub data --repair');
    expect(readBytes(0)).toEqual([7, 7]);
  });

  it('needs no --accept-data-loss for any leg that has the correct copy', async () => {
    await start();
    await ok('create data --mirror a.img b.img c.img --size 16M --checksums on');
    await write(7, 0, 1);
    overwrite('b.img', 0, 'x');
    await ok('scrub data --repair --from c.img');
    expectEqualData('a.img', 'b.img', 'c.img');
    expect((await status()).legs.map(({ healedBlocks }) => healedBlocks)).toEqual([0, 1, 0]);
  });

  it('is required for --accept-data-loss', async () => {
    await start();
    await expectRefused(
      2,
      '--accept-data-loss requires --from',
      'scrub data --repair --accept-data-loss',
    );
  });
});

it('restores the checksums of a leg that was zeroed completely', async () => {
  await start();
  await create('--checksums', 'on');
  await write(7, 0, 1);
  await restart();
  overwrite('a.img', 0, '\0'.repeat(statSync('a.img').size));
  await ok('scrub data --repair');
  await stop();
  expect(JSON.parse(await ok('verify a.img --json'))).toMatchObject({ checkedBytes: 16 * MIB });
});

it('does not pass if no leg can read a sector, even with --accept-data-loss', async () => {
  await start();
  createSparseFile('a', 2 * MIB);
  const leg = await serveWithBadSector(path('a'), 9);
  await ok(`create data --mirror ${leg.uri} --size 1M --checksums on`);
  await write(7, 0, 1);
  leg.damage();
  expect((await dmio('scrub data --repair --from 0 --accept-data-loss')).code).toBe(13);
  expect((await status()).badBlocks).toEqual([{ firstSector: 8, sectors: 8 }]);
  await stop();
});

it.each(['scrub data', 'scrub --due'])(
  '"%s" repairs what a dry run has only reported',
  async (command) => {
    await startCorruptMirror();
    expect((await dmio('scrub data --dry-run')).code).toBe(13);
    expect([...readBytes(0), ...readBytes(8192)]).toEqual([CHANGED, 7, 7, CHANGED]);
    expect(await ok(command)).toContain('2 mismatches in 2 sectors, all repaired');
    expect([...readBytes(0), ...readBytes(8192)]).toEqual([7, 7, 7, 7]);
    expect(await ok('scrub --due')).toBe('');
  },
);
