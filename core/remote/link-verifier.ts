import { ERRNO } from '../base/errno.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { Bio } from '../block/bio.ts';
import { REQ_OP } from '../block/op.ts';
import { Digest } from './digest.ts';
import type { RemoteLink } from './link.ts';
import type { ContentFingerprints } from './fingerprints.ts';

/** What one answer of a server comes to. */
export const VERIFY_RESULT = { CONTINUE: 0, MISMATCH: 1 } as const;
export type VerifyResult = (typeof VERIFY_RESULT)[keyof typeof VERIFY_RESULT];

/**
 * A new connection, before it is used: READs of the known places, one after the other. The first of a
 * device also takes the samples, when nothing of ours can be on its way.
 */
export class LinkVerifier {
  readonly link: RemoteLink;
  /** It waits for an answer on a link that was there before it (PendingLinks). */
  isWaitingForFlush = false;
  /** The FLUSH that is to bring that answer is under way. */
  isCoveredByFlush = false;
  /** What is to be read next. */
  readonly bio = new Bio();
  private readonly fingerprints: ContentFingerprints;
  private readonly sectors: number;
  private readonly digest = new Digest();
  private step = -1;
  private index = 0;
  private hasReadStableRange = false;
  private hasMatch = false;
  private isSample = false;
  private version = 0;

  constructor(link: RemoteLink, fingerprints: ContentFingerprints, sectors: number) {
    this.link = link;
    this.fingerprints = fingerprints;
    this.sectors = sectors;
    const page = new Uint8Array(fingerprints.maxSectors * SECTOR_SIZE);
    this.bio.op = REQ_OP.READ;
    this.bio.setBuffer(page, 0, page.length);
  }

  /** Sets `bio` to the next READ; false: there is none. */
  prepareNextRead(flushedWrites: number): boolean {
    const { count } = this.fingerprints;
    for (this.step += 1; this.step < 2 * count; this.step += 1) {
      const isSecondRound = this.step >= count;
      if (isSecondRound && this.hasMatch) return false;
      this.index = isSecondRound ? this.step - count : this.step;
      if (this.fingerprints.isSlow(this.index) === isSecondRound && this.setBio(flushedWrites))
        return true;
    }
    return false;
  }

  private setBio(flushedWrites: number): boolean {
    if (!this.selectRange(flushedWrites)) return false;
    if (!this.fingerprints.isBeingWritten(this.index)) this.hasReadStableRange = true;
    return true;
  }

  private selectRange(flushedWrites: number): boolean {
    const { fingerprints, bio, index } = this;
    this.isSample = !fingerprints.hasSamples && fingerprints.isSampleFree(index);
    if (this.isSample) {
      if (this.sectors < fingerprints.sampleSectors) return false;
      bio.sector = fingerprints.getSampleSector(index, this.sectors);
      bio.sectors = fingerprints.sampleSectors;
      return true;
    }
    if (!fingerprints.isVerifiable(index, flushedWrites)) return false;
    bio.sector = fingerprints.getSector(index);
    bio.sectors = Math.max(fingerprints.getSectorCount(index), fingerprints.blockSectors);
    this.version = fingerprints.getVersion(index);
    return true;
  }

  /** There was nothing to ask for but what is being written, though the device has been in use. */
  get isInconclusive(): boolean {
    return !this.hasReadStableRange && this.fingerprints.hasSamples;
  }

  /** The READ has not ended in time: the next connection is asked for other places first. */
  onTimeout(): void {
    this.fingerprints.markSlow(this.index);
  }

  /** The READ has ended. */
  checkRead(errno: number, ackedWrites: number): VerifyResult {
    const { fingerprints, index, bio, digest } = this;
    if (this.isSample) {
      // Another connection is in use already: a write of ours may have come between.
      if (errno !== ERRNO.OK || fingerprints.hasSamples) return VERIFY_RESULT.CONTINUE;
      digest.compute(bio.vecs, fingerprints.sampleSectors * SECTOR_SIZE);
      if (fingerprints.isSampleFree(index)) {
        fingerprints.recordSample(index, bio.sector, digest, ackedWrites);
        this.hasMatch = true;
        return VERIFY_RESULT.CONTINUE;
      }
    } else if (this.version !== fingerprints.getVersion(index)) return VERIFY_RESULT.CONTINUE;
    // A sector that cannot be read proves nothing: the leg is as bad as before, and no worse.
    if (errno !== ERRNO.OK) return VERIFY_RESULT.CONTINUE;
    digest.compute(bio.vecs, fingerprints.getSectorCount(index) * SECTOR_SIZE);
    if (!fingerprints.matches(index, digest)) return VERIFY_RESULT.MISMATCH;
    this.hasMatch = true;
    return VERIFY_RESULT.CONTINUE;
  }
}
