/** `dmio verify`: the blocks of a leg against its checksums, daemon or not. Nothing is locked, nothing written. */
import { bytesOfSectors } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { BLOCK_BYTES } from '../../core/mirror/checksums/block-checksum.ts';
import { openToRead } from './examine.ts';
import { controlErrorOf } from '../legs/errors.ts';
import { LegSums } from '../legs/leg-checksums.ts';
import { legAt } from '../legs/metadata.ts';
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
  place: string,
  progress: (doneBytes: number, totalBytes: number) => void,
): Promise<VerifyReport> {
  const device = await openToRead(place, createNodeLoop()).catch((error: unknown) => {
    throw controlErrorOf(error);
  });
  try {
    const found = await legAt(device);
    if (found.superblock === null) throw bad(leg, 'no dmiod superblock found');
    const sums = LegSums.of(device, found);
    if (sums === null) throw bad(leg, 'cannot verify it, because it has no checksums');
    const dataBytes = bytesOfSectors(found.superblock.dataSectors);
    const { checked, wrong } = await sums.check((block) => {
      progress(block * BLOCK_BYTES, dataBytes);
    });
    return { leg, dataBytes, checkedBytes: checked * BLOCK_BYTES, wrong: rangesOf(wrong) };
  } finally {
    await device.close();
  }
}

function bad(leg: string, why: string): ControlError {
  return new ControlError('bad-leg', `leg ${leg}: ${why}`);
}

function rangesOf(blocks: readonly number[]): VerifyReport['wrong'] {
  const ranges: { byte: number; bytes: number }[] = [];
  for (const block of blocks) {
    const byte = block * BLOCK_BYTES;
    const last = ranges.at(-1);
    if (last !== undefined && last.byte + last.bytes === byte) last.bytes += BLOCK_BYTES;
    else ranges.push({ byte, bytes: BLOCK_BYTES });
  }
  return ranges;
}
