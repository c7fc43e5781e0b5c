/**
 * Implements `dmio verify`, which compares the data on one leg of a mirror (one copy of its data)
 * with the checksums stored on that leg. The command needs no daemon, takes no lock and writes
 * nothing.
 */
import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { VerifyReport } from '../../../core/control/verify.ts';
import { CHECKSUM_BLOCK_BYTES } from '../../../core/mirror/checksums/block-checksum.ts';
import { openLegReadOnly } from '../../../daemon/legs/open-leg.ts';
import { openErrorToControlError } from '../../../daemon/host/files/classify-open-error.ts';
import { searchMetadataEnd } from '../../../daemon/legs/former-end.ts';
import { LegChecksums } from '../../../daemon/legs/leg-checksums.ts';
import { maskUnzeroed } from '../../../daemon/legs/masked-device.ts';
import { readLegDump } from '../../../daemon/legs/metadata-io.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';

/**
 * Verifies every block of the leg that has a valid checksum. Mismatches are returned in the report
 * and are not thrown.
 * @throws ControlError with code `no-leg` or `io` if the leg cannot be opened or read, with code
 *   `bad-leg` if the leg has no superblock, or with code `unverified` if it stores no checksums
 */
export async function verifyLeg(
  leg: string,
  onProgress: (doneBytes: number, totalBytes: number) => void,
): Promise<VerifyReport> {
  const device = await openLegReadOnly(leg, createNodeLoop()).catch((error: unknown) => {
    throw openErrorToControlError(error);
  });
  try {
    const metadata = await readLegDump(device, await searchMetadataEnd(device));
    if (metadata.superblock === null) {
      const hint =
        'A backup image can be verified only together with its .json and .checksums files';
      throw new ControlError('bad-leg', `leg ${leg}: no dmiod superblock found. ${hint}`);
    }
    const checksums = LegChecksums.open(maskUnzeroed(device, metadata.superblock), metadata);
    if (checksums === null)
      throw new ControlError(
        'unverified',
        `leg ${leg}: no checksums are stored on this leg, so it cannot be verified`,
      );
    const { originSectors } = metadata.superblock;
    const dataBytes = sectorsToBytes(metadata.superblock.dataSectors);
    const result = await checksums.verify((block) => {
      onProgress(block * CHECKSUM_BLOCK_BYTES, dataBytes);
    });
    return {
      leg,
      dataBytes,
      snapshotStoreByte: originSectors === 0 ? null : sectorsToBytes(originSectors),
      checkedBytes: result.checkedBytes,
      uncheckedBytes: result.uncheckedBytes,
      wrong: toByteRanges(result.mismatches),
      suspect: toByteRanges(result.suspects),
    };
  } finally {
    await device.close();
  }
}

function toByteRanges(blocks: readonly number[]): VerifyReport['wrong'] {
  const ranges: { byte: number; bytes: number }[] = [];
  for (const block of blocks) {
    const byte = block * CHECKSUM_BLOCK_BYTES;
    const last = ranges.at(-1);
    if (last !== undefined && last.byte + last.bytes === byte) last.bytes += CHECKSUM_BLOCK_BYTES;
    else ranges.push({ byte, bytes: CHECKSUM_BLOCK_BYTES });
  }
  return ranges;
}
