import { ERRNO } from '../base/errno.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { Bio } from '../block/bio.ts';
import { REQ_OP } from '../block/op.ts';
import { Digest } from './digest.ts';
import type { RemoteLink } from './link.ts';
import type { KnownContent } from './fingerprints.ts';

/** What one answer of a server comes to. */
export const VERDICT = { GO_ON: 0, OTHER: 1 } as const;
export type Verdict = (typeof VERDICT)[keyof typeof VERDICT];

/**
 * A new connection, before it is used: READs of the known places, one after the other. The first of a
 * device also takes the samples, when nothing of ours can be on its way.
 */
export class LinkCheck {
  readonly link: RemoteLink;
  /** It waits for an answer on a link that was there before it (NewLinks). */
  isHeld = false;
  /** The FLUSH that is to bring that answer is under way. */
  isCovered = false;
  /** What is to be read next. */
  readonly bio = new Bio();
  private readonly known: KnownContent;
  private readonly sectors: number;
  private readonly digest = new Digest();
  private step = -1;
  private index = 0;
  private hasAsked = false;
  private hasProof = false;
  private isSample = false;
  private serial = 0;

  constructor(link: RemoteLink, known: KnownContent, sectors: number) {
    this.link = link;
    this.known = known;
    this.sectors = sectors;
    const page = new Uint8Array(known.longestSectors * SECTOR_SIZE);
    this.bio.op = REQ_OP.READ;
    this.bio.setBuffer(page, 0, page.length);
  }

  /** Sets `bio` to the next READ; false: there is none. */
  next(flushed: number): boolean {
    const { count } = this.known;
    for (this.step += 1; this.step < 2 * count; this.step += 1) {
      const isSecondRound = this.step >= count;
      if (isSecondRound && this.hasProof) return false;
      this.index = isSecondRound ? this.step - count : this.step;
      if (this.known.isSlow(this.index) === isSecondRound && this.setBio(flushed)) return true;
    }
    return false;
  }

  private setBio(flushed: number): boolean {
    if (!this.aim(flushed)) return false;
    if (!this.known.isBeingWritten(this.index)) this.hasAsked = true;
    return true;
  }

  private aim(flushed: number): boolean {
    const { known, bio, index } = this;
    this.isSample = !known.isWhole && known.isSampleFree(index);
    if (this.isSample) {
      if (this.sectors < known.sampleSectors) return false;
      bio.sector = known.sampleSector(index, this.sectors);
      bio.sectors = known.sampleSectors;
      return true;
    }
    if (!known.isKnown(index, flushed)) return false;
    bio.sector = known.sectorOf(index);
    bio.sectors = Math.max(known.sectorsOf(index), known.blockSectors);
    this.serial = known.serialOf(index);
    return true;
  }

  /** There was nothing to ask for but what is being written, though the device has been in use. */
  get isBlind(): boolean {
    return !this.hasAsked && this.known.isWhole;
  }

  /** The READ has not ended in time: the next connection is asked for other places first. */
  late(): void {
    this.known.wasLate(this.index);
  }

  /** The READ has ended. */
  judge(errno: number, acknowledged: number): Verdict {
    const { known, index, bio, digest } = this;
    if (this.isSample) {
      // Another connection is in use already: a write of ours may have come between.
      if (errno !== ERRNO.OK || known.isWhole) return VERDICT.GO_ON;
      digest.take(bio.vecs, known.sampleSectors * SECTOR_SIZE);
      if (known.isSampleFree(index)) {
        known.sample(index, bio.sector, digest, acknowledged);
        this.hasProof = true;
        return VERDICT.GO_ON;
      }
    } else if (this.serial !== known.serialOf(index)) return VERDICT.GO_ON;
    // A sector that cannot be read proves nothing: the leg is as bad as before, and no worse.
    if (errno !== ERRNO.OK) return VERDICT.GO_ON;
    digest.take(bio.vecs, known.sectorsOf(index) * SECTOR_SIZE);
    if (!known.matches(index, digest)) return VERDICT.OTHER;
    this.hasProof = true;
    return VERDICT.GO_ON;
  }
}
