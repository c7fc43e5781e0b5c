/**
 * Detects from a leg's content that another program has written to the leg. Unlike the kernel's
 * write counters, this evidence survives a reboot. Only the head of the leg is examined, because
 * reading the whole leg at every start would take hours. Mounting, checking or repartitioning a leg
 * modifies the head, which holds the partition table and the superblock of the first filesystem.
 */
import { createHash } from 'node:crypto';
import type { BlockDevice } from '../../core/block/device.ts';
import { locateSuperblocks } from '../../core/mirror/format/layout.ts';
import type { ContentDigests } from '../state/device-record.ts';
import { HEAD_SECTORS, LegChecksums, type HeadState } from './leg-checksums.ts';
import { readLegDump } from './metadata.ts';
import { readRange } from './sector-io.ts';

/** Bounds the delay of a start: 256 MiB of data, in blocks of 4 KiB. */
const MAX_EXAMINED_BLOCKS = 65536;

/**
 * Returns hashes of the first 2 MiB of a leg and of its end, which holds the superblocks.
 * @throws ControlError with code `io`
 */
export async function readContentDigests(device: BlockDevice): Promise<ContentDigests> {
  const hashRange = async (from: number, to: number): Promise<string> =>
    createHash('sha256')
      .update(await readRange(device, from, to))
      .digest('hex');
  const { sectors } = device;
  return {
    head: await hashRange(0, Math.min(HEAD_SECTORS, sectors)),
    tail: await hashRange(Math.max(0, locateSuperblocks(sectors).b), sectors),
  };
}

/**
 * Returns true if the head of the leg differs from what the mirror left there. A read error or a
 * flipped bit is no evidence of a write, and yields false.
 *
 * `recorded` holds the digests of the legs that were active when the mirror last stopped. The tail
 * selects the leg's own entry, because disk names can change at a reboot, and because it shows that
 * no other daemon has run the mirror since. Without such an entry, as after a crash, the head is
 * compared with the leg's data checksums.
 */
export async function hasModifiedHead(
  device: BlockDevice,
  recorded: readonly ContentDigests[],
): Promise<boolean> {
  try {
    const current = recorded.length === 0 ? null : await readContentDigests(device);
    const own = recorded.filter(({ tail }) => tail === current?.tail);
    if (own.some(({ head }) => head === current?.head)) return false;
    const state = await examineHead(device);
    return own.length > 0 ? state !== 'flipped-bits' : state === 'modified';
  } catch {
    return false;
  }
}

/** Compares the head with the leg's checksums. Returns undefined if the leg has none that can be used. */
export async function examineHead(device: BlockDevice): Promise<HeadState | undefined> {
  try {
    const dump = await readLegDump(device);
    const { superblock } = dump;
    // Ignore the checksums of a leg that is being resynced, because they can be ahead of its data.
    const entry = superblock?.legs.find(({ uuid }) => uuid === superblock.legUuid);
    if (entry?.state === 'resyncing') return undefined;
    return await LegChecksums.open(device, dump)?.examineHead();
  } catch {
    return undefined;
  }
}

/**
 * Returns true if the leg has a snapshot store, and its first 256 MiB contradict the checksums or
 * the bitmap. Other legs are not read, because only the fate of snapshots depends
 * on the result. A read error is no evidence of a write, and yields false.
 */
export async function hasModifiedDataWithStore(device: BlockDevice): Promise<boolean> {
  try {
    const dump = await readLegDump(device);
    if ((dump.superblock?.originSectors ?? 0) === 0) return false;
    const checksums = LegChecksums.open(device, dump);
    return (await checksums?.hasUnexpectedData(MAX_EXAMINED_BLOCKS)) === true;
  } catch {
    return false;
  }
}
