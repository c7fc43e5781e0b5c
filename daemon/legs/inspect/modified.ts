/**
 * Detects from a leg's content that another program has written to the leg. Unlike the kernel's
 * write counters, this evidence survives a reboot. Only the head of the leg is examined, because
 * reading the whole leg at every start would take hours. Mounting, checking or repartitioning a leg
 * modifies the head, which consists of the first 2 MiB and the ranges that volumes.ts finds.
 */
import { createHash } from 'node:crypto';
import type { BlockDevice } from '../../../core/block/device.ts';
import { locateSuperblocks } from '../../../core/mirror/format/layout.ts';
import type { ContentDigests } from '../../state/device-record.ts';
import { HEAD_SECTORS } from '../leg-checksums.ts';
import { readRange } from '../sector-io.ts';
import type { LegImage } from './leg-image.ts';

type HeadResult = 'intact' | 'modified' | 'unknown' | 'no-baseline';

/**
 * Returns hashes of the first 2 MiB of a leg and of its end, which holds the superblocks.
 * @throws ControlError with code `io`
 */
export async function readContentDigests(
  device: BlockDevice,
  sectors = device.sectors,
): Promise<ContentDigests> {
  const hashRange = async (from: number, to: number): Promise<string> =>
    createHash('sha256')
      .update(await readRange(device, from, to))
      .digest('hex');
  return {
    head: await hashRange(0, Math.min(HEAD_SECTORS, sectors)),
    tail: await hashRange(Math.max(0, locateSuperblocks(sectors).b), sectors),
    sectors,
  };
}

/**
 * Compares the head of a leg with what the mirror left there. The result is `unknown` if the leg cannot
 * be read, and `no-baseline` if the mirror has left neither a digest nor checksums to compare with.
 * `isTailAsLeft` is true if the leg has the tail of one of the `recorded` digests.
 *
 * `recorded` holds the digests of the legs that were active when the mirror last stopped. The tail
 * selects the leg's own entry, because disk names can change at a reboot, and because it shows that
 * no other daemon has run the mirror since. What no digest covers, which after a crash is everything, is
 * compared with the leg's data checksums, except in the regions that `isSkipped` selects.
 */
export async function examineHead(
  image: LegImage,
  recorded: readonly ContentDigests[],
  isSkipped?: (region: number) => boolean,
): Promise<{ state: HeadResult; isTailAsLeft: boolean }> {
  const { device } = image;
  let isTailAsLeft = false;
  try {
    for (const { head, tail, sectors = device.sectors } of recorded) {
      const current = await readContentDigests(device, Math.min(sectors, device.sectors));
      if (current.tail !== tail) continue;
      isTailAsLeft = true;
      if (current.head !== head) continue;
      const rest = await image.verifyHead(HEAD_SECTORS, isSkipped);
      return { state: rest === 'modified' ? rest : 'intact', isTailAsLeft };
    }
    const dump = await image.getMetadata();
    if (dump.superblock === null && [dump.copies.a, dump.copies.b].some((c) => c.kind !== 'none'))
      return { state: 'unknown', isTailAsLeft };
    // A substitute for an unreadable block can be newer than the digest.
    const isHeadPatched = image.readErrors.some(({ sector }) => sector < HEAD_SECTORS);
    if (isTailAsLeft && !isHeadPatched) return { state: 'modified', isTailAsLeft };
    return { state: await image.verifyHead(0, isSkipped), isTailAsLeft };
  } catch {
    return { state: 'unknown', isTailAsLeft };
  }
}
