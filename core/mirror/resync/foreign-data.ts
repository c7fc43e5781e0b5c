/*
 * Zeroes the bad blocks on a new leg before its promotion. The copy skips those blocks, so they still hold
 * what was on the disk before, which a forced repair or a reader of the leg would take for the mirror's data.
 * A block that matches its checksum stays, because a former leg that was added again can repair it.
 */

import { ERRNO } from '../../base/errno.ts';
import { REQ_FLAG } from '../../block/op.ts';
import type { Task } from '../../block/task.ts';
import { isZero } from '../background/compare-bytes.ts';
import { CHECKSUM_BLOCK_BYTES, CHECKSUM_BLOCK_SECTORS } from '../checksums/block-checksum.ts';
import type { Leg } from '../legs/leg.ts';
import type { ResyncContext } from '../state.ts';
import { CopyIo } from './copy-io.ts';

/** Returns 0, after which the caller must flush the legs, or an errno if the promotion has to wait. */
export function* eraseForeignData(mirror: ResyncContext, legs: readonly Leg[]): Task<number> {
  const io = new CopyIo(mirror);
  io.chunkBytes = CHECKSUM_BLOCK_BYTES;
  for (const leg of legs.filter(({ hasForeignData }) => hasForeignData)) {
    for (const { firstSector, sectors } of mirror.badBlocks.ranges) {
      for (
        let sector = firstSector;
        sector < firstSector + sectors;
        sector += CHECKSUM_BLOCK_SECTORS
      ) {
        yield* io.lock(sector, sector + CHECKSUM_BLOCK_SECTORS);
        const errno = yield* eraseBlock(mirror, io, leg, sector);
        io.unlock();
        if (errno !== ERRNO.OK && leg.isActive) return errno;
      }
    }
  }
  return ERRNO.OK;
}

function* eraseBlock(mirror: ResyncContext, io: CopyIo, leg: Leg, sector: number): Task<number> {
  const sectors = CHECKSUM_BLOCK_SECTORS;
  const region = mirror.sectorToRegion(sector);
  if (!mirror.badBlocks.overlaps(sector, sectors)) return ERRNO.OK;
  if (!leg.canRead(region, region)) return ERRNO.EIO;
  const chunk = { sector, sectors, data: io.acquireBuffer(), source: null };
  if ((yield* io.read(leg, chunk)) === ERRNO.OK) {
    if (isZero(chunk.data, CHECKSUM_BLOCK_BYTES)) return ERRNO.OK;
    yield* io.loadChecksums(sector, sectors);
    if (mirror.checksums?.matchesBlock(chunk.data, sector) === true) return ERRNO.OK;
  }
  if (!leg.isActive) return ERRNO.EIO;
  const [failure] = yield* io.write(
    [leg],
    { ...chunk, data: io.acquireBuffer().fill(0) },
    REQ_FLAG.NONE,
  );
  mirror.regionStates.onCopyUnflushed(region, region);
  if (failure === undefined) return ERRNO.OK;
  const fault = { kind: 'resync', errno: failure.errno, mayBeFlushError: false } as const;
  if (failure.leg.isActive) mirror.legErrors.handleWriteError(leg, fault);
  return failure.errno;
}
