// Mirrors of two real files each, on one of which bytes flip at random: of the data, the checksums, the map.
// Ten of them; a hundred with ROT_ROUNDS=10.
import { closeSync, openSync, readSync, writeSync } from 'node:fs';

import { Prng } from '../../core/base/prng.ts';
import type { ScrubReport } from '../../core/control/status.ts';
import { mapSectorOf, mapShape, sumsOf } from '../../core/mirror/format/layout.ts';
import { dataOf, dmio, examine, io, MIB, ok, start, until } from '../support/daemon/in-process.ts';

const BYTES = 4 * MIB;
const BLOCK = 4096;
const BLOCKS = BYTES / BLOCK;
const REGION_SECTORS = 1024;
/** In one daemon at a time. */
const MIRRORS = 10;
const ROUNDS = Number(process.env['ROT_ROUNDS'] ?? 1);

interface Story {
  readonly name: string;
  readonly prng: Prng;
  readonly good: string;
  readonly rotten: string;
}

function flip(leg: string, at: number): void {
  const fd = openSync(leg, 'r+');
  const byte = Buffer.alloc(1);
  readSync(fd, byte, 0, 1, at);
  writeSync(fd, Buffer.from([(byte[0] ?? 0) ^ 0x10]), 0, 1, at);
  closeSync(fd);
}

/** Which blocks of data have rotted. */
async function rot({ prng, rotten }: Story): Promise<readonly number[]> {
  const { superblock } = await examine(rotten);
  const deviceSectors = (superblock?.deviceBytes ?? 0) / 512;
  const geometry = { dataSectors: BYTES / 512, regionSectors: REGION_SECTORS };
  const sums = sumsOf(deviceSectors, geometry);
  const regions = geometry.dataSectors / REGION_SECTORS;
  const map = mapSectorOf(deviceSectors, regions) * 512;
  const blocks = new Set<number>();
  for (let i = prng.between(1, 5); i > 0; i -= 1) {
    const block = prng.below(BLOCKS);
    blocks.add(block);
    flip(rotten, block * BLOCK + prng.below(BLOCK));
  }
  for (let i = prng.below(3); i > 0; i -= 1) {
    flip(rotten, (sums?.firstSector ?? 0) * 512 + prng.below(BLOCKS * 4));
    flip(rotten, map + prng.below(mapShape(regions).stateSectors * 512));
  }
  return [...blocks].sort((a, b) => a - b);
}

async function play(story: Story): Promise<void> {
  const { name, prng, good, rotten } = story;
  await ok(`create ${name} --mirror ${name}a ${name}b --size ${BYTES} --checksums on`);
  const writes = Array.from({ length: 20 }, () => {
    const first = prng.below(BLOCKS);
    const blocks = prng.between(1, Math.min(64, BLOCKS - first));
    return `write -P ${prng.between(1, 255)} ${first * BLOCK} ${blocks * BLOCK}`;
  });
  await io(name, `write -P 1 0 ${BYTES}`, ...writes, 'flush');
  await until(async () => (await ok(`examine ${rotten}`)).includes('for 4 MiB of 4 MiB'), name);

  const wanted = dataOf(good, BYTES);
  const blocks = await rot(story);
  const found = await dmio(`--json scrub ${name}`);
  const { mismatches = [] } = (JSON.parse(found.stdout) as ScrubReport).scrub ?? {};
  const right = good.endsWith('a') ? 0 : 1;
  expect([found.code, mismatches.filter((each) => each.right !== right)]).toEqual([13, []]);
  const seen = mismatches.map(({ sector }) => Math.floor(sector / 8));
  expect([...new Set(seen)]).toEqual(blocks);

  await ok(`scrub ${name} --repair`);
  for (const leg of [good, rotten]) expect(dataOf(leg, BYTES).equals(wanted)).toBe(true);
}

it.each(Array.from({ length: ROUNDS }, (_, i) => i + 1))(
  'a scrub names the right leg of two, and repairs the other: %i',
  async (n) => {
    await start();
    const stories = Array.from({ length: MIRRORS }, (_, i): Story => {
      const name = `m${i}`;
      const prng = new Prng(100 * n + i);
      const [good, rotten] = prng.ratio(1, 2) ? ['a', 'b'] : ['b', 'a'];
      return { name, prng, good: `${name}${good}`, rotten: `${name}${rotten}` };
    });
    await Promise.all(stories.map(play));
  },
);
