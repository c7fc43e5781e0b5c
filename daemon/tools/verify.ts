/** `dmio verify`: the blocks of a leg against its checksums, daemon or not. Nothing is locked, nothing written. */
import { sectorsToBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { CHECKSUM_BLOCK_BYTES } from '../../core/mirror/checksums/block-checksum.ts';
import { openLegReadOnly } from './examine.ts';
import { openErrorToControlError } from '../legs/errors.ts';
import { LegChecksums } from '../legs/leg-checksums.ts';
import { readLegDump } from '../legs/metadata.ts';
import { createNodeLoop } from '../os/node-loop.ts';

export interface VerifyReport {
  readonly leg: string;
  readonly dataBytes: number;
  /** What has a checksum that counts: the rest was never written, or lately, or in parts of blocks. */
  readonly checkedBytes: number;
  /** Where the leg does not hold what was written, in order. */
  readonly wrong: readonly { readonly byte: number; readonly bytes: number }[];
}

/**
 * `place`: where it is read, if its name does not say that.
 * @throws ControlError no-leg, bad-leg, io
 */
export async function verifyLeg(
  leg: string,
  resolvedPath: string,
  onProgress: (doneBytes: number, totalBytes: number) => void,
): Promise<VerifyReport> {
  const device = await openLegReadOnly(resolvedPath, createNodeLoop()).catch((error: unknown) => {
    throw openErrorToControlError(error);
  });
  try {
    const metadata = await readLegDump(device);
    if (metadata.superblock === null) throw badLegError(leg, 'no dmiod superblock found');
    const checksums = LegChecksums.open(device, metadata);
    if (checksums === null) throw badLegError(leg, 'cannot verify it, because it has no checksums');
    const dataBytes = sectorsToBytes(metadata.superblock.dataSectors);
    const { checked, mismatches } = await checksums.verify((block) => {
      onProgress(block * CHECKSUM_BLOCK_BYTES, dataBytes);
    });
    return {
      leg,
      dataBytes,
      checkedBytes: checked * CHECKSUM_BLOCK_BYTES,
      wrong: toByteRanges(mismatches),
    };
  } finally {
    await device.close();
  }
}

function badLegError(leg: string, reason: string): ControlError {
  return new ControlError('bad-leg', `leg ${leg}: ${reason}`);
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
