import { sumOfBlock } from '../../base/nh.ts';
import { bytesOfSectors } from '../../base/units.ts';
import type { Bio, BioVec } from '../../block/bio.ts';
import { REQ_OP } from '../../block/op.ts';
import { DATA_OF_SUM_SECTOR } from '../format/layout.ts';
import type { Leg } from '../legs/leg.ts';
import type { RegionBits } from '../bitmap/bitset.ts';
import type { ComparedLegs, Judge, Mirror, SumsWaiter } from '../state.ts';
import { BLOCK_BYTES, BLOCK_SECTORS, SUM, UNREAD } from './block-checksum.ts';
import { KnownSums } from './cache.ts';
import { PayloadSums } from './payload.ts';
import { SumJudge } from './arbiter.ts';
import { SumTable } from './table.ts';
import { areaOf } from './io.ts';
import { SumWriter } from './writeback.ts';

/** Of a leg, until they are healed: more are not counted. */
const MOST_WRONG_BLOCKS = 4096;

/** What a mirror knows of its data beside the data: README.md has the rules. */
export class Checksums {
  private readonly set: Mirror;
  private readonly table: SumTable;
  private readonly known: KnownSums;
  private readonly payload = new PayloadSums();
  /** Where the blocks begin that `wrongIn` has counted last. */
  private readonly wrong: number[] = [];
  private readonly writer: SumWriter;
  /** Of regions that are clean there are sums that are in memory only. */
  private hasLearned = false;

  /** `marked`: regions where a write may have been under way when the last run ended. */
  constructor(set: Mirror, marked: RegionBits) {
    this.set = set;
    const sectors = Math.ceil(set.sectors / DATA_OF_SUM_SECTOR);
    this.table = new SumTable(sectors);
    this.known = new KnownSums(set, this.table);
    this.writer = new SumWriter(set, this.table, this.known, sectors);
    for (let region = marked.next(0); region >= 0; region = marked.next(region + 1)) {
      this.forgetRegion(region);
    }
  }

  /** A write is on its way. Its claim is held: until it has ended nobody asks for these sums. */
  written(bio: Bio): void {
    const end = bio.sector + bio.sectors;
    const first = Math.ceil(bio.sector / BLOCK_SECTORS);
    const last = Math.floor(end / BLOCK_SECTORS);
    if (bio.op === REQ_OP.WRITE) this.payload.begin(bio.vecs);
    for (let block = first; block < last; block += 1) {
      this.table.put(block, this.sumIn(bio, block));
    }
    // Of a block that is written in part nobody has all bytes.
    if (bio.sector % BLOCK_SECTORS !== 0) this.table.put(first - 1, SUM.UNKNOWN);
    if (end % BLOCK_SECTORS !== 0) this.table.put(last, SUM.UNKNOWN);
  }

  private sumIn({ op, sector }: Bio, block: number): number {
    if (op === REQ_OP.WRITE_ZEROES) return SUM.ZEROS;
    if (op !== REQ_OP.WRITE) return SUM.UNKNOWN;
    const from = bytesOfSectors(block * BLOCK_SECTORS - sector);
    return this.payload.sumAt(from, block);
  }

  /**
   * How many blocks that a leg has shown are not what their sums say, between these sectors: they are in `vecs`, from
   * byte `from` on. UNREAD: the sums have to be loaded first. Of a block that is there in part nothing is said.
   */
  wrongIn(vecs: readonly BioVec[], from: number, sector: number, sectors: number): number {
    const first = Math.ceil(sector / BLOCK_SECTORS);
    const end = Math.floor((sector + sectors) / BLOCK_SECTORS);
    if (first >= end) return 0;
    if (!this.known.areHere(first, end - 1)) return UNREAD;
    let wrong = 0;
    this.payload.begin(vecs);
    for (let block = first; block < end; block += 1) {
      if (this.known.of(block) === SUM.UNKNOWN) continue;
      const at = from + bytesOfSectors(block * BLOCK_SECTORS - sector);
      const sum = this.payload.sumAt(at, block);
      if (this.known.has(block, sum)) continue;
      if (wrong === 0) this.wrong.length = 0;
      wrong = this.wrong.push(block * BLOCK_SECTORS);
    }
    return wrong;
  }

  get firstWrong(): number {
    return this.wrong[0] ?? 0;
  }

  blame({ wrongBlocks }: Leg): void {
    for (const sector of this.wrong) {
      if (wrongBlocks.size < MOST_WRONG_BLOCKS) wrongBlocks.add(sector);
    }
  }

  healed(leg: Leg, region: number): void {
    for (const sector of leg.wrongBlocks) {
      if (this.set.regionOf(sector) !== region) continue;
      leg.wrongBlocks.delete(sector);
      leg.healedBlocks += 1;
    }
  }

  load(sector: number, sectors: number, waiter: SumsWaiter): void {
    const last = Math.floor((sector + sectors - 1) / BLOCK_SECTORS);
    this.known.load(Math.floor(sector / BLOCK_SECTORS), last, () => waiter.sumsLoaded());
  }

  /** As after a write that failed: the legs may hold it, or not, or in part. */
  forget(sector: number, sectors: number): void {
    const end = Math.ceil((sector + sectors) / BLOCK_SECTORS);
    for (let block = Math.floor(sector / BLOCK_SECTORS); block < end; block += 1) {
      this.table.put(block, SUM.UNKNOWN);
    }
  }

  /** What the region holds is not what clients wrote, for all that is known. */
  forgetRegion(region: number): void {
    this.table.forget(this.firstOf(region), this.lastOf(region));
  }

  /** Not where legs differed, though they are made equal now. */
  compared(found: ComparedLegs): void {
    const { legs, sector, sectors } = found;
    if (!areWitnesses(legs)) return;
    const bytes = found.bytesOf(0);
    const end = Math.floor((sector + sectors) / BLOCK_SECTORS);
    for (let block = Math.ceil(sector / BLOCK_SECTORS); block < end; block += 1) {
      const from = bytesOfSectors(block * BLOCK_SECTORS - sector);
      if (!found.areEqualIn(from, from + BLOCK_BYTES)) continue;
      this.table.put(block, sumOfBlock(bytes, from, block));
    }
  }

  get isKept(): boolean {
    return this.set.legs.some(({ hasSums }) => hasSums);
  }

  hasRoom(leg: Leg): boolean {
    return leg.device === null || areaOf(this.set, leg) !== null;
  }

  makeJudge(): SumJudge {
    return new SumJudge(this.known, this.table);
  }

  learn(judge: Judge, { legs }: ComparedLegs): void {
    if (!judge.learn(areWitnesses(legs))) return;
    this.hasLearned = true;
    this.set.dirtyLog.arm();
  }

  /** The region must not be cleaned: what the legs have of its sums is older than its data. */
  isPending(region: number): boolean {
    return this.table.isPending(this.firstOf(region), this.lastOf(region));
  }

  /** The cleaner has something to do for sums alone. */
  get isDue(): boolean {
    return this.hasLearned || this.writer.hasToFill || this.writer.hasToRewrite;
  }

  /** Before the cleaner flushes: the sums of regions that are idle go to the legs. */
  save(isIdle: (region: number) => boolean, done: () => void): void {
    this.hasLearned = false;
    const isDue = (sector: number): boolean => {
      const first = this.set.regionOf(sector * DATA_OF_SUM_SECTOR);
      const end = Math.min(this.set.sectors, (sector + 1) * DATA_OF_SUM_SECTOR);
      for (let region = first; region <= this.set.regionOf(end - 1); region += 1) {
        if (!isIdle(region)) return false;
      }
      return true;
    };
    // First: so a leg that is new misses nothing.
    this.writer.fill(() => {
      this.writer.save(isDue, done);
    });
  }

  /** All that was saved is durable. */
  flushed(): void {
    if (this.writer.flushed())
      this.set.commits.changedQuietly({ needVersion: 0, recorded: () => undefined });
  }

  handleFailedSync(): void {
    this.writer.handleFailedSync();
    this.set.dirtyLog.arm();
  }

  private firstOf(region: number): number {
    return Math.floor((region * this.set.regionSectors) / DATA_OF_SUM_SECTOR);
  }

  private lastOf(region: number): number {
    const last = region * this.set.regionSectors + this.set.sectorsOfRegion(region) - 1;
    return Math.floor(last / DATA_OF_SUM_SECTOR);
  }
}

/** Two at least, and none of them a copy of another: else a rotten leg would be the witness for itself. */
function areWitnesses(legs: readonly Leg[]): boolean {
  return legs.filter(({ hasVote }) => hasVote).length > 1;
}
