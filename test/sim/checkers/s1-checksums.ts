import { sumOfBlock } from '../../../core/base/nh.ts';
import { mapSectorOf, STATES_PER_SECTOR, sumsOf } from '../../../core/mirror/format/layout.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import { BLOCK_BYTES, BLOCK_SECTORS, SUM } from '../../../core/mirror/checksums/block-checksum.ts';
import { at } from '../util/at.ts';
import { encodeSector } from '../model/content.ts';
import type { World } from '../harness/simulation.ts';
import { believedLegs, fail, isQuiet, shownBy, type Checker } from './checker.ts';

export const sumsAreRight: Checker = {
  name: 'S1',
  sentence: 'a checksum that counts on a leg is that of what the leg holds',
  started: check,
  idle: check,
};

/** Where the leg's own superblock says that its sums count, and its own map that the region is clean. */
function check(world: World): void {
  const { native, options } = world;
  if (native === null || options.keepsSums !== true) return;
  const { sectors: dataSectors, regionSectors } = options;
  const regions = Math.ceil(dataSectors / regionSectors);
  for (const leg of believedLegs(world)) {
    const found = native.metadata(leg);
    if (found.kind !== 'superblock' || !found.superblock.hasSums) continue;
    const { deviceSectors } = found.superblock;
    const area = sumsOf(deviceSectors, { dataSectors, regionSectors });
    if (area === null) fail(sumsAreRight, `leg ${leg} says it has sums, without room for them`);
    const { medium, raw } = at(world.disks, leg);
    const sums = raw.bytesOf(medium.visible, area.firstSector, area.sectors);
    const view = new DataView(sums.buffer, sums.byteOffset);
    const states = (region: number): number | undefined => {
      const index = Math.floor(region / STATES_PER_SECTOR);
      const sector = mapSectorOf(deviceSectors, regions) + index;
      return native.mapStates(leg, at(medium.visible, sector), index)?.[region];
    };
    for (let block = 0; (block + 1) * BLOCK_SECTORS <= dataSectors; block += 1) {
      const sum = view.getUint32(block * 4, true);
      const state = states(Math.floor((block * BLOCK_SECTORS) / regionSectors));
      if (sum === SUM.UNKNOWN || state === undefined || state === REGION_STATE.DIRTY) continue;
      const right = sumShownBy(world, leg, block);
      if (right !== null && right !== sum)
        fail(sumsAreRight, `leg ${leg} has ${sum} for block ${block}, which gives ${right}`);
    }
  }
}

/** Null: a client writes there. */
function sumShownBy(world: World, leg: number, block: number): number | null {
  const words = new Uint32Array(BLOCK_BYTES / 4);
  for (let i = 0; i < BLOCK_SECTORS; i += 1) {
    const sector = block * BLOCK_SECTORS + i;
    if (!isQuiet(world, sector)) return null;
    encodeSector(words, i * 128, shownBy(world, leg, sector), sector);
  }
  return sumOfBlock(new Uint8Array(words.buffer), 0, block);
}
