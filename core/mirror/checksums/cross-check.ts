/*
 * Decides the blocks for which the legs store different checksums.
 *
 * A disk that drops a write often drops the checksum that follows it too, and its old data then
 * matches its old checksum. A disputed checksum therefore proves nothing until the data of all legs has
 * been compared. `ChecksumCache` runs this cross-check as the last step of a load, so client reads,
 * partial writes, the resync and the scrub all see its result. For example, with (data, checksum):
 *
 *   Leg A            Leg B          Leg C          Result
 *   (new, old)       (new, new)                    new, because no data matches the old checksum
 *   (old, none)      (new, new)                    new, because A has dropped the block's first write
 *   (old, old)       (new, new)     (new, new)     new, if B and C have votes
 *   (old, old)       (new, new)                    conflict
 *   (old, old)       (EIO, new)                    conflict, because B may hold matching data
 *   (other, none)    (zeros, none)                 zeros, because A has dropped the write that erased it
 *
 * The winning checksum goes to all legs, after which the other data is ordinary corruption.
 *
 * A block with a conflict gets CHECKSUM.CONFLICT on all legs, which neither version matches. Otherwise A would
 * win as soon as B is absent for a moment. The block is also listed as bad, but its protection does not depend
 * on that list, which can be full or unwritable. Both versions stay on their legs until the operator chooses.
 */

import { ERRNO } from '../../base/errno.ts';
import { awaitCallbackNow, runTaskNow, type Task } from '../../block/task.ts';
import { LegComparison } from '../background/compare.ts';
import type { Leg } from '../legs/leg.ts';
import { findMajorityLeg } from '../background/majority.ts';
import { CHECKSUM, CHECKSUM_BLOCK_BYTES, CHECKSUM_BLOCK_SECTORS } from './block-checksum.ts';
import { computeCopyChecksum, listCurrentLegs, type ChecksumState } from './settlement.ts';

/** The number of blocks that are compared at once: 256 KiB on each leg. */
const MAX_BLOCKS = 64;
/** One lost cache can cause thousands of conflicts, which the status lists. */
const EVENT_INTERVAL_MS = 60_000;

/** The block's correct checksum, or why there is none. */
type Verdict = number | 'conflict' | 'no-match';

/** The legs that could read a block, keyed by the checksum of their data. */
type Versions = ReadonlyMap<number, readonly Leg[]>;

/** Runs the cross-checks of one mirror, any number at a time. */
export class CrossCheck {
  private readonly state: ChecksumState;
  private readonly onChanged: () => void;
  private lastEventMs = -Infinity;

  /** `onChanged` is called after the table has received checksums. */
  constructor(state: ChecksumState, onChanged: () => void) {
    this.state = state;
    this.onChanged = onChanged;
  }

  /**
   * Checks block `first` and some of the blocks up to `last`, and calls `done` from the event loop. The
   * caller must hold a range lock, and has to repeat the call while blocks need a cross-check.
   */
  start(first: number, last: number, done: () => void): void {
    const inRegion = this.state.mirror.sectorsToRegionEnd(first * CHECKSUM_BLOCK_SECTORS);
    const blocks = Math.min(MAX_BLOCKS, last - first + 1, inRegion / CHECKSUM_BLOCK_SECTORS);
    runTaskNow(this.run(first, Math.floor(blocks)), done);
  }

  private *run(first: number, blocks: number): Task {
    const { cache, table } = this.state;
    const copies = yield* this.readLegs(first, blocks);
    if (!copies.allSucceeded && blocks > 1) {
      // A read error must count only against its own block.
      const half = Math.floor(blocks / 2);
      yield* this.run(first, half);
      yield* this.run(first + half, blocks - half);
      return;
    }
    if (copies.isOutdated) return;
    for (let block = first; block < first + blocks; block += 1) {
      if (!cache.needsCrossCheck(block)) continue;
      const verdict = this.decide(block, groupByChecksum(copies, block), copies.allSucceeded);
      if (verdict === 'conflict') this.recordConflict(block);
      else if (verdict === 'no-match') cache.onNoMatch(block);
      else table.put(block, verdict);
    }
    this.onChanged();
  }

  /** Reads the blocks from all current legs, and their checksums if the cache has dropped those. */
  private readLegs(first: number, blocks: number): Task<LegComparison> {
    const { mirror, cache } = this.state;
    const sector = first * CHECKSUM_BLOCK_SECTORS;
    const legs = listCurrentLegs(mirror, mirror.sectorToRegion(sector));
    return awaitCallbackNow((done) => {
      const copies: LegComparison = new LegComparison(mirror, {
        onLegsRead: () => cache.readUnits(first, first + blocks - 1, () => done(copies)),
      });
      copies.start(legs, sector, blocks * CHECKSUM_BLOCK_SECTORS, blocks * CHECKSUM_BLOCK_BYTES);
    });
  }

  private decide(block: number, versions: Versions, areAllReadable: boolean): Verdict {
    const { cache, mirror } = this.state;
    const stored = cache.listStored(block);
    // The checksums of a conflict were replaced, but a crash or the faulty disk has kept an old one.
    const areAgreed = areAllReadable && versions.size === 1;
    if (stored.includes(CHECKSUM.CONFLICT) && !areAgreed) return 'conflict';
    if (cache.isBad(block) && stored.includes(CHECKSUM.UNKNOWN)) return 'conflict';
    if (this.isUnwritten(block, versions)) return CHECKSUM.ZEROS;
    const known = stored.filter((checksum) => checksum !== CHECKSUM.UNKNOWN);
    const matching = known.filter((checksum) => versions.has(checksum));
    const [match] = matching;
    if (match === undefined) return 'no-match';
    if ((areAllReadable ? matching : known).length === 1) return match;
    const groups = [...versions.values()].map((legs) => legs.map(({ slot }) => slot));
    const voters = mirror.legs.filter(({ hasVote }) => hasVote).map(({ slot }) => slot);
    const winner = findMajorityLeg({ groups }, voters);
    const hasWon = (checksum: number): boolean =>
      versions.get(checksum)?.some(({ slot }) => slot === winner) === true;
    return matching.find(hasWon) ?? 'conflict';
  }

  /** Returns true if one leg holds zeros, and no client can have written what the others hold. */
  private isUnwritten(block: number, versions: Versions): boolean {
    const { cache, mirror } = this.state;
    const { dirtyLog } = mirror;
    if (!versions.has(CHECKSUM.ZEROS)) return false;
    if (dirtyLog.readsZeros(mirror.sectorToRegion(block * CHECKSUM_BLOCK_SECTORS))) return true;
    const wasErased = ({ hasVote }: Leg): boolean => dirtyLog.zeroed || !hasVote;
    return (
      cache.expectsZeros(block) &&
      [...versions].every(
        ([checksum, legs]) => checksum === CHECKSUM.ZEROS || legs.every(wasErased),
      )
    );
  }

  private recordConflict(block: number): void {
    const { mirror, cache, table } = this.state;
    const sector = block * CHECKSUM_BLOCK_SECTORS;
    table.put(block, CHECKSUM.CONFLICT);
    if (!cache.isBad(block)) this.report(sector);
    mirror.badBlocks.add(sector, mirror.legs.length);
    mirror.badBlocks.noteConflict(sector);
  }

  private report(sector: number): void {
    const { mirror } = this.state;
    if (mirror.clock.nowMs() - this.lastEventMs < EVENT_INTERVAL_MS) return;
    this.lastEventMs = mirror.clock.nowMs();
    mirror.emit({ kind: 'legs-conflict', leg: null, sector });
  }
}

function groupByChecksum(copies: LegComparison, block: number): Versions {
  const versions = new Map<number, Leg[]>();
  for (const [i, leg] of copies.legs.entries()) {
    if (copies.errors[i] !== ERRNO.OK) continue;
    const checksum = computeCopyChecksum(copies, i, block);
    versions.set(checksum, [...(versions.get(checksum) ?? []), leg]);
  }
  return versions;
}
