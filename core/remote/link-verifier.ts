/*
 * Checks that a new NBD connection (a link) of a remote device leads to the same data as before.
 * The device keeps a table of fingerprints, which are hashes of a few sector ranges with known
 * contents (fingerprints.ts). A new link reads those ranges one at a time before it carries any
 * other request.
 *
 * The device's first link also fills the table with samples from across the export. Sampling is
 * safe only then, because the device has not yet sent any write that could race with the READs.
 */

import { ERRNO } from '../base/errno.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { Bio } from '../block/bio.ts';
import { REQ_OP } from '../block/op.ts';
import { Digest } from './digest.ts';
import type { RemoteLink } from './link.ts';
import type { ContentFingerprints } from './fingerprints.ts';

/** The result of one verification READ. MISMATCH means that the server has different data. */
export const VERIFY_RESULT = { CONTINUE: 0, MISMATCH: 1 } as const;
export type VerifyResult = (typeof VERIFY_RESULT)[keyof typeof VERIFY_RESULT];

/**
 * The progress of verifying one link. The device calls `prepareNextRead`, sends `bio`, and passes
 * the result to `checkRead`, until no READ remains or one of them mismatches.
 */
export class LinkVerifier {
  readonly link: RemoteLink;
  /**
   * True while verification waits for a FLUSH on an older link to be answered (`PendingLinks`).
   */
  isWaitingForFlush = false;
  /**
   * True once a FLUSH has been sent since this link connected. The reply to that FLUSH ends the
   * wait.
   */
  isCoveredByFlush = false;
  readonly bio = new Bio();
  private readonly fingerprints: ContentFingerprints;
  private readonly sectors: number;
  private readonly digest = new Digest();
  /**
   * Verification makes two passes over the table (see `prepareNextRead`). `step` is the position
   * across both passes, and `index` is the corresponding table entry.
   */
  private step = -1;
  private index = 0;
  private hasReadStableRange = false;
  private hasMatch = false;
  private isSample = false;
  /** The version of the table entry when its READ was prepared. */
  private version = 0;

  /** `sectors` is the size of the export. */
  constructor(link: RemoteLink, fingerprints: ContentFingerprints, sectors: number) {
    this.link = link;
    this.fingerprints = fingerprints;
    this.sectors = sectors;
    const page = new Uint8Array(fingerprints.maxSectors * SECTOR_SIZE);
    this.bio.op = REQ_OP.READ;
    this.bio.setBuffer(page, 0, page.length);
  }

  /**
   * Sets up `bio` for the next READ, or returns false if verification is finished. The first pass
   * skips ranges that have timed out before, and a second pass reads those only while nothing has
   * matched.
   *
   * `flushedWrites` is the device's count of flushed writes, which determines the fingerprints that
   * are durable.
   */
  prepareNextRead(flushedWrites: number): boolean {
    const { count } = this.fingerprints;
    for (this.step += 1; this.step < 2 * count; this.step += 1) {
      const isSecondPass = this.step >= count;
      if (isSecondPass && this.hasMatch) return false;
      this.index = isSecondPass ? this.step - count : this.step;
      if (this.fingerprints.isSlow(this.index) === isSecondPass && this.setBio(flushedWrites))
        return true;
    }
    return false;
  }

  /**
   * Points `bio` at the range for the current table entry, or returns false if the entry has
   * nothing to read. Also notes whether the range has only one acceptable content, for
   * `isInconclusive`. A range with an unflushed overwrite has two: the old data and the new.
   */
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

  /**
   * True if an earlier link of the device has been in service, but this link has not tried to read
   * any range with a single acceptable content. The verification then says nothing about the
   * server's identity.
   */
  get isInconclusive(): boolean {
    return !this.hasReadStableRange && this.fingerprints.hasSamples;
  }

  /**
   * Marks the current range as slow after its READ timed out, so that the next link tries other
   * ranges first.
   */
  onTimeout(): void {
    this.fingerprints.markSlow(this.index);
  }

  /**
   * Stores the data of the completed READ as a sample, or compares the data with its fingerprint.
   * Returns MISMATCH only if the comparison fails. The READ is ignored if it failed, if the
   * fingerprint changed while the READ was in flight, or if the READ was a sample and another link
   * has entered service meanwhile.
   *
   * `ackedWrites` is the device's count of acknowledged writes. A new sample is used for
   * verification only once a FLUSH has covered that many writes.
   */
  checkRead(errno: number, ackedWrites: number): VerifyResult {
    const { fingerprints, index, bio, digest } = this;
    if (this.isSample) {
      // Discard the sample if the READ failed, or if the device already has samples. In the latter
      // case, another link has entered service meanwhile, so a write may have raced with this READ.
      if (errno !== ERRNO.OK || fingerprints.hasSamples) return VERIFY_RESULT.CONTINUE;
      digest.compute(bio.vecs, fingerprints.sampleSectors * SECTOR_SIZE);
      if (fingerprints.isSampleFree(index)) {
        fingerprints.recordSample(index, bio.sector, digest, ackedWrites);
        this.hasMatch = true;
        return VERIFY_RESULT.CONTINUE;
      }
    } else if (this.version !== fingerprints.getVersion(index)) return VERIFY_RESULT.CONTINUE;
    // Skip this fingerprint if the READ failed, because a read error is no evidence that the server
    // or its data has been replaced.
    if (errno !== ERRNO.OK) return VERIFY_RESULT.CONTINUE;
    digest.compute(bio.vecs, fingerprints.getSectorCount(index) * SECTOR_SIZE);
    if (!fingerprints.matches(index, digest)) return VERIFY_RESULT.MISMATCH;
    this.hasMatch = true;
    return VERIFY_RESULT.CONTINUE;
  }
}

/*
 * Tracks the NBD connections (links) of a remote device that are established but not yet in
 * service. Each has a `LinkVerifier`, which compares some of the server's data with known contents.
 *
 * A link that joins existing links needs one more check if the server caches writes. The server may
 * have restarted and lost its cache, and the old links may be dead without the client knowing yet.
 * The new link therefore waits until an old link has answered a FLUSH that was sent after the new
 * link connected. That reply shows that the original server is still running, so the new link must
 * lead to the same server.
 */

/** The verifiers of the pending links, indexed by slot (the link's index within the device). */
export class PendingLinks {
  private readonly verifiers: (LinkVerifier | null)[];

  constructor(slots: number) {
    this.verifiers = new Array<LinkVerifier | null>(slots).fill(null);
  }

  /**
   * Returns the verifier for `slot`, or null if the slot is disconnected or its link is already in
   * service.
   */
  at(slot: number): LinkVerifier | null {
    return this.verifiers[slot] ?? null;
  }

  set(slot: number, verifier: LinkVerifier | null): void {
    this.verifiers[slot] = verifier;
  }

  /** True if some link is being verified, as opposed to waiting for a FLUSH. */
  get isAnyVerifying(): boolean {
    for (const verifier of this.verifiers) if (verifier?.isWaitingForFlush === false) return true;
    return false;
  }

  /**
   * Records that a FLUSH is being sent on an older link. Its reply will count for all currently
   * pending links.
   */
  markCoveredByFlush(): void {
    for (const verifier of this.verifiers) if (verifier !== null) verifier.isCoveredByFlush = true;
  }

  /**
   * Ends the wait of one link and returns its verifier, or returns null if no link qualifies. While
   * an older link exists (`hasEstablishedLink`), only a link that the answered FLUSH covered
   * qualifies. Otherwise any waiting link does, because there is no older link to wait for.
   */
  release(hasEstablishedLink: boolean): LinkVerifier | null {
    for (const verifier of this.verifiers) {
      if (
        verifier?.isWaitingForFlush !== true ||
        (hasEstablishedLink && !verifier.isCoveredByFlush)
      )
        continue;
      verifier.isWaitingForFlush = false;
      return verifier;
    }
    return null;
  }

  get isAnyWaitingForFlush(): boolean {
    for (const verifier of this.verifiers) if (verifier?.isWaitingForFlush === true) return true;
    return false;
  }

  disconnectAll(reason: string): void {
    for (const verifier of this.verifiers) verifier?.link.disconnect(reason, false);
  }

  /**
   * Marks the range that each verifier is reading as slow after a timeout, so that later links read
   * other ranges first.
   */
  onTimeout(): void {
    for (const verifier of this.verifiers) verifier?.onTimeout();
  }
}
