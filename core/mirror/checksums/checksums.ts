import { computeBlockChecksum } from '../../base/nh.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { Bio, BioVec } from '../../block/bio.ts';
import { REQ_OP } from '../../block/op.ts';
import { DATA_PER_CHECKSUM_SECTOR } from '../format/layout.ts';
import type { Leg } from '../legs/leg.ts';
import type { RegionBitset } from '../bitmap/bitset.ts';
import type { ComparedLegs, Arbiter, Mirror, ChecksumWaiter } from '../state.ts';
import {
  CHECKSUM_BLOCK_BYTES,
  CHECKSUM_BLOCK_SECTORS,
  CHECKSUM,
  CHECKSUMS_NOT_LOADED,
} from './block-checksum.ts';
import { ChecksumCache } from './cache.ts';
import { PayloadChecksummer } from './payload.ts';
import { ChecksumArbiter } from './arbiter.ts';
import { ChecksumTable } from './table.ts';
import { getChecksumArea } from './io.ts';
import { ChecksumWriteback } from './writeback.ts';

/** Of a leg, until they are healed: more are not counted. */
const MAX_CORRUPT_BLOCKS = 4096;

/** What a mirror knows of its data beside the data: README.md has the rules. */
export class Checksums {
  private readonly mirror: Mirror;
  private readonly table: ChecksumTable;
  private readonly cache: ChecksumCache;
  private readonly payload = new PayloadChecksummer();
  /** Where the blocks begin that `wrongIn` has counted last. */
  private readonly corruptSectors: number[] = [];
  private readonly writeback: ChecksumWriteback;
  /** Of regions that are clean there are sums that are in memory only. */
  private hasLearnedChecksums = false;

  /** `marked`: regions where a write may have been under way when the last run ended. */
  constructor(mirror: Mirror, dirtyRegions: RegionBitset) {
    this.mirror = mirror;
    const sectors = Math.ceil(mirror.sectors / DATA_PER_CHECKSUM_SECTOR);
    this.table = new ChecksumTable(sectors);
    this.cache = new ChecksumCache(mirror, this.table);
    this.writeback = new ChecksumWriteback(mirror, this.table, this.cache, sectors);
    for (let region = dirtyRegions.next(0); region >= 0; region = dirtyRegions.next(region + 1)) {
      this.invalidateRegion(region);
    }
  }

  /** A write is on its way. Its claim is held: until it has ended nobody asks for these sums. */
  onWrite(bio: Bio): void {
    const end = bio.sector + bio.sectors;
    const first = Math.ceil(bio.sector / CHECKSUM_BLOCK_SECTORS);
    const last = Math.floor(end / CHECKSUM_BLOCK_SECTORS);
    if (bio.op === REQ_OP.WRITE) this.payload.begin(bio.vecs);
    for (let block = first; block < last; block += 1) {
      this.table.put(block, this.computeWriteChecksum(bio, block));
    }
    // Of a block that is written in part nobody has all bytes.
    if (bio.sector % CHECKSUM_BLOCK_SECTORS !== 0) this.table.put(first - 1, CHECKSUM.UNKNOWN);
    if (end % CHECKSUM_BLOCK_SECTORS !== 0) this.table.put(last, CHECKSUM.UNKNOWN);
  }

  private computeWriteChecksum({ op, sector }: Bio, block: number): number {
    if (op === REQ_OP.WRITE_ZEROES) return CHECKSUM.ZEROS;
    if (op !== REQ_OP.WRITE) return CHECKSUM.UNKNOWN;
    const byteOffset = sectorsToBytes(block * CHECKSUM_BLOCK_SECTORS - sector);
    return this.payload.computeAt(byteOffset, block);
  }

  /**
   * How many blocks that a leg has shown are not what their sums say, between these sectors: they are in `vecs`, from
   * byte `from` on. UNREAD: the sums have to be loaded first. Of a block that is there in part nothing is said.
   */
  countCorruptBlocks(
    vecs: readonly BioVec[],
    byteOffset: number,
    sector: number,
    sectors: number,
  ): number {
    const first = Math.ceil(sector / CHECKSUM_BLOCK_SECTORS);
    const end = Math.floor((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    if (first >= end) return 0;
    if (!this.cache.isLoaded(first, end - 1)) return CHECKSUMS_NOT_LOADED;
    let corruptCount = 0;
    this.payload.begin(vecs);
    for (let block = first; block < end; block += 1) {
      if (this.cache.get(block) === CHECKSUM.UNKNOWN) continue;
      const blockOffset = byteOffset + sectorsToBytes(block * CHECKSUM_BLOCK_SECTORS - sector);
      const checksum = this.payload.computeAt(blockOffset, block);
      if (this.cache.matches(block, checksum)) continue;
      if (corruptCount === 0) this.corruptSectors.length = 0;
      corruptCount = this.corruptSectors.push(block * CHECKSUM_BLOCK_SECTORS);
    }
    return corruptCount;
  }

  get firstCorruptSector(): number {
    return this.corruptSectors[0] ?? 0;
  }

  recordCorruptBlocks({ corruptBlocks }: Leg): void {
    for (const sector of this.corruptSectors) {
      if (corruptBlocks.size < MAX_CORRUPT_BLOCKS) corruptBlocks.add(sector);
    }
  }

  onRegionRepaired(leg: Leg, region: number): void {
    for (const sector of leg.corruptBlocks) {
      if (this.mirror.sectorToRegion(sector) !== region) continue;
      leg.corruptBlocks.delete(sector);
      leg.healedBlocks += 1;
    }
  }

  load(sector: number, sectors: number, waiter: ChecksumWaiter): void {
    const last = Math.floor((sector + sectors - 1) / CHECKSUM_BLOCK_SECTORS);
    this.cache.load(Math.floor(sector / CHECKSUM_BLOCK_SECTORS), last, () =>
      waiter.onChecksumsLoaded(),
    );
  }

  /** As after a write that failed: the legs may hold it, or not, or in part. */
  invalidate(sector: number, sectors: number): void {
    const end = Math.ceil((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    for (let block = Math.floor(sector / CHECKSUM_BLOCK_SECTORS); block < end; block += 1) {
      this.table.put(block, CHECKSUM.UNKNOWN);
    }
  }

  /** What the region holds is not what clients wrote, for all that is known. */
  invalidateRegion(region: number): void {
    this.table.invalidate(this.getFirstChecksumSector(region), this.getLastChecksumSector(region));
  }

  /** Not where legs differed, though they are made equal now. */
  learnFromComparison(comparison: ComparedLegs): void {
    const { legs, sector, sectors } = comparison;
    if (!hasIndependentCopies(legs)) return;
    const bytes = comparison.getBuffer(0);
    const end = Math.floor((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    for (let block = Math.ceil(sector / CHECKSUM_BLOCK_SECTORS); block < end; block += 1) {
      const byteOffset = sectorsToBytes(block * CHECKSUM_BLOCK_SECTORS - sector);
      if (!comparison.isRangeEqual(byteOffset, byteOffset + CHECKSUM_BLOCK_BYTES)) continue;
      this.table.put(block, computeBlockChecksum(bytes, byteOffset, block));
    }
  }

  hasChecksumArea(leg: Leg): boolean {
    return leg.device === null || getChecksumArea(this.mirror, leg) !== null;
  }

  createArbiter(): ChecksumArbiter {
    return new ChecksumArbiter(this.cache, this.table);
  }

  learn(arbiter: Arbiter, { legs }: ComparedLegs): void {
    if (!arbiter.learn(hasIndependentCopies(legs))) return;
    this.hasLearnedChecksums = true;
    this.mirror.dirtyLog.scheduleCleaner();
  }

  /** The region must not be cleaned: what the legs have of its sums is older than its data. */
  hasUnsaved(region: number): boolean {
    return this.table.isPending(
      this.getFirstChecksumSector(region),
      this.getLastChecksumSector(region),
    );
  }

  /** The cleaner has something to do for sums alone. */
  get hasWork(): boolean {
    return this.hasLearnedChecksums || this.writeback.needsBackfill || this.writeback.hasToRewrite;
  }

  /** Before the cleaner flushes: the sums of regions that are idle go to the legs. */
  save(isIdle: (region: number) => boolean, done: () => void): void {
    this.hasLearnedChecksums = false;
    const shouldSave = (sector: number): boolean => {
      const first = this.mirror.sectorToRegion(sector * DATA_PER_CHECKSUM_SECTOR);
      const end = Math.min(this.mirror.sectors, (sector + 1) * DATA_PER_CHECKSUM_SECTOR);
      for (let region = first; region <= this.mirror.sectorToRegion(end - 1); region += 1) {
        if (!isIdle(region)) return false;
      }
      return true;
    };
    // First: so a leg that is new misses nothing.
    this.writeback.backfill(() => {
      this.writeback.save(shouldSave, done);
    });
  }

  /** All that was saved is durable. */
  onFlushed(): void {
    if (this.writeback.onFlushed())
      this.mirror.updateQueue.requestBackgroundUpdate({
        requiredVersion: 0,
        onCommitted: () => undefined,
      });
  }

  handleFailedSync(): void {
    this.writeback.handleFailedSync();
    this.mirror.dirtyLog.scheduleCleaner();
  }

  private getFirstChecksumSector(region: number): number {
    return Math.floor((region * this.mirror.regionSectors) / DATA_PER_CHECKSUM_SECTOR);
  }

  private getLastChecksumSector(region: number): number {
    const last = region * this.mirror.regionSectors + this.mirror.getRegionSectors(region) - 1;
    return Math.floor(last / DATA_PER_CHECKSUM_SECTOR);
  }
}

/** Two at least, and none of them a copy of another: else a rotten leg would be the witness for itself. */
function hasIndependentCopies(legs: readonly Leg[]): boolean {
  return legs.filter(({ hasVote }) => hasVote).length > 1;
}
