/**
 * Lists the bad blocks that a mirror finds, and connects them with the snapshot layer, which alone knows what the
 * sectors behind the origin hold (core/snapshot/bad-blocks.ts).
 */
import { ERRNO } from '../../../core/base/errno.ts';
import type { CorruptRanges } from '../../../core/base/reasons.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { waitForCommit } from '../../../core/mirror/legs/membership.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import type { Range } from '../../../core/snapshot/io.ts';
import type { TopDevice } from './top-device.ts';

type Ranges = CorruptRanges['ranges'];

interface Parts {
  readonly top: TopDevice;
  readonly mirror: MirrorDevice | null;
}

/** The smallest unit in which the content of the store changes its meaning: 4 KiB. */
const BLOCK_SECTORS = 8;

/** Returns the ranges for which the last scrub has found no correct copy. */
export function listLostRanges({ mirror }: Parts): Ranges {
  const mismatches = mirror?.scrub.status()?.mismatches ?? [];
  return mismatches
    .filter(({ noCorrectCopy, repaired }) => noCorrectCopy === true && !repaired)
    .map(({ sector, sectors }) => ({ firstSector: sector, sectors }));
}

/** Returns the unit in which the mirror loses data. */
export function getBadBlockSectors({ checksums, blockSectors }: MirrorDevice): number {
  return checksums === null ? blockSectors : CHECKSUM_BLOCK_SECTORS;
}

/**
 * Returns the ranges that no in-sync leg can supply, in ascending order: those in the bad block list, and those that
 * hold up the resync. A mirror without checksums adds nothing to that list, and relies on its last scrub instead.
 */
export function listBadRanges(parts: Parts): Ranges {
  const { mirror } = parts;
  if (mirror === null) return [];
  const unit = getBadBlockSectors(mirror);
  const obstacles = mirror.resync.obstacles.list().map((sector) => {
    const firstSector = sector - (sector % unit);
    return { firstSector, sectors: Math.min(unit, mirror.sectors - firstSector) };
  });
  const scrubbed = mirror.checksums === null ? listLostRanges(parts) : [];
  const all = [...mirror.badBlocks.ranges, ...obstacles, ...scrubbed];
  const merged: Ranges[number][] = [];
  for (const range of all.sort((a, b) => a.firstSector - b.firstSector)) {
    const last = merged.at(-1);
    const end = range.firstSector + range.sectors;
    if (last === undefined || last.firstSector + last.sectors < range.firstSector)
      merged.push(range);
    else
      merged[merged.length - 1] = {
        ...last,
        sectors: Math.max(last.sectors, end - last.firstSector),
      };
  }
  return merged;
}

/**
 * Checks whether a resync has failed because of bad blocks, or because its source disk was disconnected. This writes
 * the superblocks, as md does to record its bad blocks. If the write fails, the mirror reports a failed leg instead of
 * lost data. If the write succeeds, the resync reads the blocks again at once.
 */
export function confirmObstacles({ mirror }: Parts): void {
  if (mirror?.resync.obstacles.failedRuns !== 1 || mirror.limits.readOnly) return;
  mirror.updateQueue.requestUpdate();
  waitForCommit(mirror, (errno) => {
    if (errno === ERRNO.OK) mirror.resync.retryNow();
    else mirror.resync.obstacles.clear();
  });
}

/** Forgets the blocks that have held up a resync and tries them again, because they may be readable now. */
export function retryObstacles({ mirror }: Parts): void {
  if (mirror === null || mirror.resync.obstacles.failedRuns === 0) return;
  mirror.resync.obstacles.clear();
  mirror.loop.defer({ complete: () => mirror.resync.retryNow() });
}

/** Returns the ranges in which a read, a resync or the last scrub has found damage on an active leg. */
export function listSuspectRanges(parts: Parts): Range[] {
  const { mirror } = parts;
  if (mirror === null) return [];
  const corrupt = mirror.legs.flatMap((leg) => (leg.isActive ? [...leg.corruptBlocks] : []));
  return [
    ...[...corrupt, ...mirror.skippedBlocks.list()].map((sector) => ({ sector, sectors: 1 })),
    ...[...listLostRanges(parts), ...mirror.badBlocks.ranges].map(({ firstSector, sectors }) => ({
      sector: firstSector,
      sectors,
    })),
  ];
}

/** Splits the ranges wherever their owner changes, and says what the parts in the store hold. */
export function locateRanges({ layer }: TopDevice, ranges: Ranges): Ranges {
  if (layer === null) return ranges;
  return ranges.flatMap(({ firstSector, sectors }) => {
    if (layer.findPlace(firstSector + sectors - 1) === undefined) return [{ firstSector, sectors }];
    const parts: Ranges[number][] = [];
    let lastKey = '';
    for (let offset = 0; offset < sectors; offset += BLOCK_SECTORS) {
      const sector = firstSector + offset;
      const store = layer.findPlace(sector);
      const key =
        store?.kind === 'snapshot'
          ? `${store.sector - offset} ${store.snapshots.join()}`
          : (store?.kind ?? 'origin');
      const part = (key === lastKey ? parts.pop() : undefined) ?? {
        firstSector: sector,
        sectors: 0,
        ...(store && { store }),
      };
      parts.push({ ...part, sectors: part.sectors + Math.min(BLOCK_SECTORS, sectors - offset) });
      lastKey = key;
    }
    return parts;
  });
}

/**
 * Has the layer rewrite the metadata and the free space among `found` and among the bad
 * and skipped blocks, and then restarts the resync. After a failure, the status keeps naming the blocks.
 */
export function repairStore({ top, mirror }: Parts, found: Ranges = []): void {
  if (mirror === null || top.layer === null) return;
  const skipped = mirror.skippedBlocks.list().map((firstSector) => ({ firstSector, sectors: 1 }));
  const ranges = locateRanges(top, [...found, ...skipped, ...mirror.badBlocks.ranges])
    .filter(({ store }) => store !== undefined && store.kind !== 'snapshot')
    .map(({ firstSector, sectors }) => ({ sector: firstSector, sectors }));
  if (ranges.length === 0) return;
  top.layer.rewriteBadBlocks(ranges, ({ ok }) => {
    if (ok) mirror.resync.retryNow();
  });
}
