// Tests that a scrub (a comparison of all copies) uses checksums to identify and repair the corrupt
// leg (copy) of a two-leg RAID 1 mirror. Each scenario flips random bits in the data of one leg
// file. Some scenarios also flip bits in the checksums and the write-intent bitmap, which follow
// the data in that file. A round runs ten scenarios.
import { closeSync, openSync, readSync, writeSync } from 'node:fs';

import { Prng } from '../../support/util/prng.ts';
import type { ScrubReport } from '../../../core/control/status.ts';
import {
  locateBitmap,
  computeBitmapLayout,
  locateChecksums,
} from '../../../core/mirror/format/layout.ts';
import {
  readLegData,
  dmio,
  examine,
  expectIo,
  MIB,
  ok,
  start,
  waitUntil,
} from '../../support/daemon/in-process.ts';
import { IS_LONG_RUN } from '../../support/long-run.ts';

const BYTES = 4 * MIB;
/** The number of data bytes that one checksum covers. */
const BLOCK = 4096;
const BLOCKS = BYTES / BLOCK;
/** The default size of a region, the range that one bitmap entry covers: 512 KiB. */
const REGION_SECTORS = 1024;
/** Number of mirrors that one daemon runs concurrently in a round. */
const MIRRORS = 10;
const ROUNDS = IS_LONG_RUN ? 10 : 1;

/** A mirror's name, its random number generator, and the file names of its two legs. */
interface Scenario {
  readonly name: string;
  readonly prng: Prng;
  readonly goodLeg: string;
  readonly corruptLeg: string;
}

/** Inverts one bit of the byte at `offset` in a leg file. */
function flipBit(leg: string, offset: number): void {
  const fd = openSync(leg, 'r+');
  const byte = Buffer.alloc(1);
  readSync(fd, byte, 0, 1, offset);
  writeSync(fd, Buffer.from([(byte[0] ?? 0) ^ 0x10]), 0, 1, offset);
  closeSync(fd);
}

/**
 * Flips one to five bits in the data of the corrupt leg. Also flips zero to two bits in that leg's
 * checksums, and the same number in its bitmap. Returns the sorted numbers of the corrupted data
 * blocks.
 */
async function injectCorruption({ prng, corruptLeg }: Scenario): Promise<readonly number[]> {
  const { superblock } = await examine(corruptLeg);
  const deviceSectors = (superblock?.deviceBytes ?? 0) / 512;
  const geometry = { dataSectors: BYTES / 512, regionSectors: REGION_SECTORS };
  const checksumArea = locateChecksums(deviceSectors, geometry);
  const regions = geometry.dataSectors / REGION_SECTORS;
  const bitmapOffset = locateBitmap(deviceSectors, regions) * 512;
  const blocks = new Set<number>();
  for (let i = prng.between(1, 5); i > 0; i -= 1) {
    const block = prng.below(BLOCKS);
    blocks.add(block);
    flipBit(corruptLeg, block * BLOCK + prng.below(BLOCK));
  }
  for (let i = prng.below(3); i > 0; i -= 1) {
    flipBit(corruptLeg, (checksumArea?.firstSector ?? 0) * 512 + prng.below(BLOCKS * 4));
    flipBit(corruptLeg, bitmapOffset + prng.below(computeBitmapLayout(regions).stateSectors * 512));
  }
  return [...blocks].sort((a, b) => a - b);
}

/**
 * Creates and fills a mirror, waits until its checksums are on disk, and corrupts one leg. Then
 * checks that a dry run exits with 13 (corruption found), reports exactly the corrupted blocks, and
 * names the other leg as correct. Finally checks that a scrub leaves the original data on both
 * legs.
 */
async function expectCorruptionRepaired(scenario: Scenario): Promise<void> {
  const { name, prng, goodLeg, corruptLeg } = scenario;
  await ok(`create ${name} --mirror ${name}a ${name}b --size ${BYTES} --checksums on`);
  const writes = Array.from({ length: 20 }, () => {
    const first = prng.below(BLOCKS);
    const blocks = prng.between(1, Math.min(64, BLOCKS - first));
    return `write -P ${prng.between(1, 255)} ${first * BLOCK} ${blocks * BLOCK}`;
  });
  await expectIo(name, `write -P 1 0 ${BYTES}`, ...writes, 'flush');
  await waitUntil(async () =>
    (await ok(`examine ${corruptLeg}`)).includes('4 MiB of 4 MiB covered'),
  );

  const expected = readLegData(goodLeg, BYTES);
  const blocks = await injectCorruption(scenario);
  const result = await dmio(`--json scrub ${name} --dry-run`);
  const { mismatches = [] } = (JSON.parse(result.stdout) as ScrubReport).scrub ?? {};
  const goodIndex = goodLeg.endsWith('a') ? 0 : 1;
  expect(result.code).toBe(13);
  expect(mismatches.filter((mismatch) => mismatch.right !== goodIndex)).toEqual([]);
  const reportedBlocks = mismatches.map(({ sector }) => Math.floor(sector / 8));
  expect([...new Set(reportedBlocks)]).toEqual(blocks);

  await ok(`scrub ${name}`);
  for (const leg of [goodLeg, corruptLeg])
    expect(readLegData(leg, BYTES).equals(expected)).toBe(true);
}

it.each(Array.from({ length: ROUNDS }, (_, i) => i + 1))(
  'a scrub identifies the correct leg of two and repairs the other: round %i',
  async (round) => {
    await start();
    const scenarios = Array.from({ length: MIRRORS }, (_, i): Scenario => {
      const name = `m${i}`;
      const prng = new Prng(100 * round + i);
      const [good, corrupt] = prng.ratio(1, 2) ? ['a', 'b'] : ['b', 'a'];
      return { name, prng, goodLeg: `${name}${good}`, corruptLeg: `${name}${corrupt}` };
    });
    await Promise.all(scenarios.map((scenario) => expectCorruptionRepaired(scenario)));
  },
);
