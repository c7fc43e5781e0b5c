/**
 * Lets an inspection pass a leg that has a bad sector.
 *
 * A bad sector is no sign of a write, and the mirror repairs it from another leg (invariant I20). The
 * inspection therefore sees the other leg's block in its place, and skips that block's checksum. The
 * substitute must not hide a change, however. If a leg was reformatted and its new superblock is
 * unreadable, the mirror's superblock would make the leg look unchanged. Data is therefore substituted
 * only if the rest of the head matches the checksums. Otherwise the read fails, and its fact is unknown.
 */
import {
  getLayoutSectors,
  locateChecksums,
  UNIT_SECTORS,
  type SectorRange,
} from '../../../core/mirror/format/layout.ts';
import type { Superblock } from '../../../core/mirror/format/superblock.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { maskUnzeroed } from '../masked-device.ts';
import { PatchedDevice, type Substitute } from '../patched-device.ts';
import { readRange } from '../sector-io.ts';
import { once } from './inspect.ts';
import { LegImage } from './leg-image.ts';

/**
 * Returns the image of a leg in which unreadable blocks are substituted, and unzeroed space is masked.
 * A leg without checksums gets no substitutes for its data, because nothing could verify its head.
 * @param superblock the leg's own superblock
 * @param listDonors returns the images of the other in-sync legs, without substitutes
 */
export function createPatchedImage(
  original: BlockDevice,
  superblock: Superblock,
  listDonors: () => Promise<readonly LegImage[]>,
): LegImage {
  const { dataSectors, deviceSectors } = superblock;
  const device = maskUnzeroed(original, superblock);
  const area = findChecksumArea(superblock);
  const fromDonor: Substitute = async (sector) => {
    const checksumOffset = sector - (area?.firstSector ?? Infinity);
    const isChecksum = checksumOffset >= 0 && checksumOffset < (area?.sectors ?? 0);
    // Zeros are invalid in a superblock or a bitmap, and let the search for signatures read the leg's end.
    if (sector >= dataSectors && !isChecksum) return new Uint8Array(sectorsToBytes(UNIT_SECTORS));
    for (const donor of await listDonors()) {
      const read =
        sector < dataSectors ? readData(donor, sector) : readChecksums(donor, checksumOffset);
      const block = await read.catch(() => null);
      if (block !== null) return block;
    }
    return null;
  };
  const trial = new PatchedDevice(device, fromDonor);
  const isHeadIntact = once(() =>
    new LegImage(trial, deviceSectors).verifyHead(0).then(
      (result) => result === 'intact',
      () => false,
    ),
  );
  const substitute: Substitute = async (sector) =>
    sector >= dataSectors || (await isHeadIntact()) ? fromDonor(sector) : null;
  const patched = new PatchedDevice(device, substitute, trial.badBlocks);
  return new LegImage(patched, deviceSectors);
}

/** A donor whose journal was replayed is refused, because its block could hide that only it was mounted. */
async function readData(donor: LegImage, sector: number): Promise<Buffer | null> {
  if (await donor.mayBeReplayed()) return null;
  return readRange(donor.device, sector, sector + UNIT_SECTORS);
}

async function readChecksums(donor: LegImage, offsetSectors: number): Promise<Buffer | null> {
  const area = findChecksumArea((await donor.getMetadata()).superblock);
  if (area === null || offsetSectors >= area.sectors) return null;
  const sector = area.firstSector + offsetSectors;
  return readRange(donor.device, sector, sector + UNIT_SECTORS);
}

function findChecksumArea(superblock: Superblock | null): SectorRange | null {
  if (superblock?.hasChecksums !== true) return null;
  return locateChecksums(getLayoutSectors(superblock), superblock);
}
