import { splitCachedFolio } from './syscall.ts';

/** Writes up to this long are many pages' worth of trouble in a large folio. */
export const SMALL_WRITE_BYTES = 16 * 1024;
/** One attempt for this much of the file: a folio may be longer, and is then split by the first. */
const UNIT_BYTES = 256 * 1024;
/** Small writes until all is tried again: what was dirty is clean by then, or was read anew. */
const MIN_WRITES_PER_ROUND = 2 ** 18;
/** ... and per unit of the file, so that attempts stay a small part of many writes to a long file. */
const ROUND_WRITES_PER_UNIT = 64;

/** Splits the folio that holds the page at `offset`, if there is one. */
export type SplitFolio = (fd: number, offset: number) => void;

/**
 * Keeps small writes to ext4 fast. Since Linux 6.16 a write of 4 KiB walks the buffer heads of a whole folio of up to
 * 2 MiB: 20-70 us instead of 1.5. MADV_COLD on one mapped page makes the kernel split the folio, and changes no byte.
 * A dirty folio is not split: so we do it before the first small write, and from time to time again.
 */
export class FolioSplitter {
  private readonly fd: number;
  private readonly split: SplitFolio;
  /** One bit a unit: it was tried in this round. */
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

  /** Before a small write. */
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
