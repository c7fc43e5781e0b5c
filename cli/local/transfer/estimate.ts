/*
 * Estimates the space that a backup needs, so that one which cannot fit fails at once instead of after hours.
 *
 * The plan of a transfer gives only an upper bound. A device on disks reports whole regions as data, although
 * an image stores no zeros, and a filesystem may compress the rest. If the upper bound does not fit, evenly
 * spaced samples therefore show which share of the planned ranges takes space. The result errs on the low
 * side, because a wrong refusal would leave the user without a backup.
 */

import { deflateRawSync } from 'node:zlib';
import type { ByteRange } from '../../../core/control/snapshots.ts';
import { isZero } from './image.ts';
import { BLOCK_BYTES, planTransfer, type TransferSource, type TransferTarget } from './plan.ts';
import { countBytes, getEnd, splitRange, subtract } from './ranges.ts';

const SAMPLE_BYTES = 64 * 1024;
/** A hard disk reads this many samples in about 15 seconds. */
const MAX_SAMPLES = 1024;
/** More than three standard errors of a share that is measured with MAX_SAMPLES samples. */
const SAMPLING_MARGIN = 0.05;

export interface EstimateOptions {
  /** The estimate is exact only as far as is needed to compare it with this. */
  readonly spareBytes: number;
  /** True if the target shares its blocks with another image, so that overwriting takes space too. */
  readonly isShared: boolean;
  readonly mayCompress: boolean;
}

type Target = Pick<TransferTarget, 'state' | 'listData'>;

/** Returns the space by which a transfer will at least enlarge the target, or 0 if the transfer surely fits. */
export async function estimateGrowth(
  source: TransferSource,
  target: Target,
  { spareBytes, isShared, mayCompress }: EstimateOptions,
): Promise<number> {
  if (source.sizeBytes <= spareBytes) return 0;
  let addedBytes = 0;
  let freedBytes = 0;
  for await (const { added, freed } of listEffects(source, target, isShared)) {
    addedBytes += countBytes(added);
    freedBytes += countBytes(freed);
  }
  if (addedBytes === 0 || addedBytes - freedBytes <= spareBytes) return 0;
  const strideBytes = Math.ceil(addedBytes / MAX_SAMPLES / SAMPLE_BYTES) * SAMPLE_BYTES;
  const buffer = new Uint8Array(SAMPLE_BYTES);
  let [passedBytes, sampledBytes, storedBytes] = [0, 0, 0];
  for await (const { added } of listEffects(source, target, isShared)) {
    for (const piece of added.flatMap((range) => [...splitRange(range, SAMPLE_BYTES)])) {
      const isDue = passedBytes % strideBytes < SAMPLE_BYTES;
      passedBytes += piece.lengthBytes;
      if (!isDue) continue;
      const data = buffer.subarray(0, piece.lengthBytes);
      const unreadable = await source.read(data, piece.offsetBytes);
      sampledBytes += data.length;
      if (unreadable.length === 0) storedBytes += countStoredBytes(data, mayCompress);
    }
  }
  const share = storedBytes / sampledBytes - (sampledBytes < addedBytes ? SAMPLING_MARGIN : 0);
  return Math.max(0, Math.floor(addedBytes * share) - freedBytes);
}

/** Yields the ranges in which the transfer needs new space, and those in which it frees space. */
async function* listEffects(
  source: TransferSource,
  target: Target,
  isShared: boolean,
): AsyncGenerator<{ added: readonly ByteRange[]; freed: readonly ByteRange[] }> {
  for await (const steps of planTransfer(source, target, {})) {
    const copied = steps.filter(({ action }) => action === 'copy');
    const zeroed = steps.filter(({ action }) => action === 'zero');
    if (isShared) yield { added: copied, freed: [] };
    else {
      const added = subtract(copied, await target.listData(copied));
      yield { added, freed: await target.listData(zeroed) };
    }
  }
}

function countStoredBytes(data: Uint8Array, mayCompress: boolean): number {
  let bytes = 0;
  for (const block of splitRange({ offsetBytes: 0, lengthBytes: data.length }, BLOCK_BYTES))
    if (!isZero(data.subarray(block.offsetBytes, getEnd(block)))) bytes += block.lengthBytes;
  return mayCompress ? Math.min(bytes, deflateRawSync(data).length) : bytes;
}
