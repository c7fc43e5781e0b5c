/*
 * Simulator checker for invariant S1: every stored block checksum that the mirror would trust
 * matches the data on the same leg. A wrong checksum would make good data look corrupt. The check
 * runs before each daemon start and whenever no I/O is in flight, but only if the run enables
 * checksums.
 */

import { computeBlockChecksum } from '../../../core/base/nh.ts';
import {
  locateBitmap,
  STATES_PER_SECTOR,
  locateChecksums,
} from '../../../core/mirror/format/layout.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import {
  CHECKSUM_BLOCK_BYTES,
  CHECKSUM_BLOCK_SECTORS,
  CHECKSUM,
} from '../../../core/mirror/checksums/block-checksum.ts';
import { at } from '../util/at.ts';
import { encodeSector } from '../model/content.ts';
import type { Simulation } from '../harness/simulation.ts';
import {
  getTrustedLegs,
  fail,
  hasNoWriteInFlight,
  readVisible,
  type Checker,
  isListedAsBad,
} from './checker.ts';

export const checksumsChecker: Checker = {
  name: 'S1',
  description: 'every trusted checksum matches the data on its leg',
  onStartup: check,
  onIdle: check,
};

/**
 * Checks each leg that a restart could treat as in-sync. The mirror trusts a checksum if the leg's
 * superblock declares the checksums valid, the leg's bitmap does not mark the region as dirty, and
 * the stored value is not `CHECKSUM.UNKNOWN`.
 */
function check(sim: Simulation): void {
  const { native, options } = sim;
  if (options.keepsChecksums === undefined) return;
  const { sectors: dataSectors, regionSectors } = options;
  const regions = Math.ceil(dataSectors / regionSectors);
  for (const leg of getTrustedLegs(sim)) {
    const metadata = native.readMetadata(leg);
    if (metadata.kind !== 'superblock' || !metadata.superblock.hasChecksums) continue;
    const { deviceSectors } = metadata.superblock;
    const area = locateChecksums(deviceSectors, { dataSectors, regionSectors });
    if (area === null)
      fail(checksumsChecker, `leg ${leg} declares checksums but has no space for them`);
    const { medium, raw } = at(sim.disks, leg);
    const checksums = raw.readBytes(medium.visible, area.firstSector, area.sectors);
    const view = new DataView(checksums.buffer, checksums.byteOffset);
    const getRegionState = (region: number): number | undefined => {
      const index = Math.floor(region / STATES_PER_SECTOR);
      const sector = locateBitmap(deviceSectors, regions) + index;
      return native.decodeBitmapSector(leg, at(medium.visible, sector), index)?.[region];
    };
    for (let block = 0; (block + 1) * CHECKSUM_BLOCK_SECTORS <= dataSectors; block += 1) {
      const stored = view.getInt32(block * 4, true);
      const state = getRegionState(Math.floor((block * CHECKSUM_BLOCK_SECTORS) / regionSectors));
      if (stored === CHECKSUM.UNKNOWN || state === undefined || state === REGION_STATE.DIRTY)
        continue;
      if (isListedAsBad(sim, block * CHECKSUM_BLOCK_SECTORS)) continue;
      const computed = computeVisibleChecksum(sim, leg, block);
      if (computed !== null && computed !== stored)
        fail(
          checksumsChecker,
          `leg ${leg} stores checksum ${stored} for block ${block}, but the data has ${computed}`,
        );
    }
  }
}

/**
 * Returns the checksum of the data that the leg shows in a block, or null if a client write to the
 * block is in flight.
 */
export function computeVisibleChecksum(sim: Simulation, leg: number, block: number): number | null {
  const words = new Uint32Array(CHECKSUM_BLOCK_BYTES / 4);
  for (let i = 0; i < CHECKSUM_BLOCK_SECTORS; i += 1) {
    const sector = block * CHECKSUM_BLOCK_SECTORS + i;
    if (!hasNoWriteInFlight(sim, sector)) return null;
    encodeSector(words, i * 128, readVisible(sim, leg, sector), sector);
  }
  return computeBlockChecksum(new Uint8Array(words.buffer), 0, block);
}
