/*
 * Works around slow small buffered writes on ext4 by splitting large folios in the page cache.
 * page-cache.ts decides which files need the workaround. Split attempts are rationed: the small writes
 * to a file are counted in rounds of a fixed length, and each part of the file gets at most one
 * attempt per round.
 */

import { splitCachedFolio } from './syscall.ts';

/** Writes up to this size are slowed down enough by a large folio to justify a split. */
export const SMALL_WRITE_BYTES = 16 * 1024;
/**
 * The file is divided into units of this size, and each unit gets one split attempt per round. A
 * folio that covers several units is split by the first attempt.
 */
const UNIT_BYTES = 256 * 1024;
/**
 * The minimum number of small writes in a round. Each round tries all units again, because a folio
 * that was dirty may have become clean, or a large folio may have been read in since.
 */
const MIN_WRITES_PER_ROUND = 2 ** 18;
/**
 * Lengthens the round for large files, so that split attempts remain a small fraction of the
 * writes.
 */
const ROUND_WRITES_PER_UNIT = 64;

/** Splits the cached folio, if any, that contains byte `offset` of the file. */
export type SplitFolio = (fd: number, offset: number) => void;

/**
 * Splits the folios of one file ahead of small writes.
 *
 * Since Linux 6.16, a 4 KiB write to ext4 walks the buffer heads of a whole folio of up to 2 MiB,
 * which takes 20-70 us instead of 1.5 us. MADV_COLD on a single mapped page makes the kernel split
 * the folio without changing any data. The kernel does not split a dirty folio, so this class
 * splits before the first small write to each unit, and repeats the attempt in each round.
 */
export class FolioSplitter {
  private readonly fd: number;
  private readonly split: SplitFolio;
  /** One bit per unit, set once the unit has been tried in this round. */
  private readonly triedBitmap: Uint32Array;
  private readonly writesPerRound: number;
  private writesLeft: number;

  constructor(fd: number, fileBytes: number, split: SplitFolio = splitCachedFolio) {
    this.fd = fd;
    this.split = split;
    const units = Math.ceil(fileBytes / UNIT_BYTES);
    this.triedBitmap = new Uint32Array(Math.ceil(units / 32));
    this.writesPerRound = Math.max(MIN_WRITES_PER_ROUND, units * ROUND_WRITES_PER_UNIT);
    this.writesLeft = this.writesPerRound;
  }

  /**
   * Splits the folio at byte `offset` unless its unit was tried in this round. Call before each
   * small write.
   */
  beforeWrite(offset: number): void {
    this.writesLeft -= 1;
    if (this.writesLeft === 0) this.beginRound();
    const unit = Math.floor(offset / UNIT_BYTES);
    const word = unit >>> 5;
    const bit = 1 << (unit & 31);
    const bits = this.triedBitmap[word]!;
    if ((bits & bit) !== 0) return;
    this.triedBitmap[word] = bits | bit;
    this.split(this.fd, offset);
  }

  private beginRound(): void {
    this.triedBitmap.fill(0);
    this.writesLeft = this.writesPerRound;
  }
}
