/*
 * Remembers what a few ranges of a remote NBD export must contain, so that the client (device.ts)
 * can tell after a reconnect whether it has reached the same data.
 *
 * PROBLEM
 *
 * NBD gives an export no identity. After a reconnect, the same address may serve an empty disk, an
 * old image, or a disk that has lost flushed writes. A mirror that kept using such a leg would
 * return wrong data.
 *
 * APPROACH
 *
 * A fingerprint is a sector range together with a hash of its contents. Each new connection reads
 * the fingerprinted ranges and compares them (link-verifier.ts). There are two sources of
 * fingerprints:
 *
 * - The first sector of recent durable writes. These detect an old image or an empty disk.
 * - Samples that the first connection reads from across the export. These also protect a leg that
 *   is never written.
 *
 * Here, "write" includes WRITE_ZEROES and TRIM, although a TRIM only invalidates fingerprints.
 *
 * INVARIANT
 *
 * A correct server must never be rejected. A fingerprint is therefore checked only if its contents
 * are durable, and it is dropped when its contents become uncertain.
 *
 * For example, a write to sector 100 completes and gets a fingerprint, which is not checked yet.
 * Once a later FLUSH succeeds, the fingerprint is durable, and new connections must match it. If
 * another write to sector 100 then starts, both the old and the new contents are accepted.
 */

import { SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import { BioVec } from '../block/bio.ts';
import { COMMAND } from '../nbd/proto.ts';
import { Digest } from './digest.ts';
import type { RemoteRequest } from './request.ts';

const NO_SECTOR: number = -1;

// The layout of the fingerprint table. Each constant is the index of the first entry of a group.
//
//     CANDIDATE  2  the latest unflushed write of data, and the latest of zeros
//     FLUSHING   2  the two candidates as they were when a FLUSH was sent
//     DURABLE    1  a durable write of data, which is kept until it is overwritten
//     RECENT     4  a ring of the latest other durable writes of data
//     ZEROED     2  a ring of the latest durable writes of zeros
//     SAMPLE     8  ranges that the first connection read
//
// Zeros are tracked separately so that they cannot displace data, because an empty disk matches
// zeros too. Only the entries from DURABLE onward are checked against a server.
const CANDIDATE = 0;
const FLUSHING = 2;
const DURABLE = 4;
const RECENT = 5;
const RECENT_COUNT = 4;
const ZEROED = RECENT + RECENT_COUNT;
const ZEROED_COUNT = 2;
const SAMPLE = ZEROED + ZEROED_COUNT;
const SAMPLE_COUNT = 8;
const FINGERPRINT_COUNT = SAMPLE + SAMPLE_COUNT;
/**
 * Samples are 4 KiB long, because a filesystem's first block often begins with sectors of zeros.
 */
const SAMPLE_SECTORS = 8;

/**
 * A sector range and the hash that a correct server's data must have. Unused if `sector` is
 * NO_SECTOR.
 */
class Fingerprint {
  sector = NO_SECTOR;
  sectors = 0;
  readonly digest = new Digest();
  /**
   * The hash of a newer write to this sector that is in flight or unflushed. Either hash is
   * acceptable.
   */
  readonly pendingDigest = new Digest();
  hasPendingDigest = false;
  /** The contents are durable once the device's `flushedWrites` counter has reached this value. */
  writeSeq = 0;
  /** Increases on every change, so that a verifier can ignore a READ that raced with the change. */
  version = 0;
  /**
   * True if reading this range has timed out. The range is then read only if no other fingerprint
   * matches.
   */
  isSlow = false;

  set(sector: number, sectors: number, digest: Digest, writeSeq: number): void {
    this.sector = sector;
    this.sectors = sectors;
    this.digest.copyFrom(digest);
    this.hasPendingDigest = false;
    this.writeSeq = writeSeq;
    this.version += 1;
    this.isSlow = false;
  }

  invalidate(): void {
    this.sector = NO_SECTOR;
    this.hasPendingDigest = false;
    this.version += 1;
  }

  overlaps(sector: number, end: number): boolean {
    return this.sector !== NO_SECTOR && this.sector < end && sector < this.sector + this.sectors;
  }
}

/** A fingerprint as plain data, to pass to a later device that opens the same export. */
export interface SavedFingerprint {
  readonly sector: number;
  readonly sectors: number;
  /** This field and the next two are those of the `Digest`. */
  readonly first: number;
  readonly second: number;
  readonly isZero: boolean;
}

/**
 * The fingerprint table of one remote device. The device reports its writes and flushes to the
 * table.
 *
 * The parameters `ackedWrites` and `flushedWrites` are the device's counters: the number of
 * non-durable writes that the server has acknowledged, and how many of those a successful FLUSH has
 * covered.
 */
export class ContentFingerprints {
  /** True once the first connection is in service. No samples are taken after that. */
  hasSamples = false;
  readonly sampleSectors: number;
  readonly blockSectors: number;
  /**
   * The length in sectors of the largest fingerprint. This exceeds `sampleSectors` if a saved
   * sample was taken while the export had a larger block size.
   */
  readonly maxSectors: number;
  private readonly fingerprints: Fingerprint[] = [];
  private readonly zeroDigest = new Digest();
  private nextRecent = 0;
  private nextZeroed = 0;
  /**
   * The number of failed flushes. A write that was in flight during one may be lost even if it
   * succeeds.
   */
  private epoch = 0;

  constructor(blockSectors: number, saved: readonly SavedFingerprint[]) {
    this.blockSectors = blockSectors;
    this.sampleSectors = Math.max(SAMPLE_SECTORS, blockSectors);
    this.maxSectors = Math.max(this.sampleSectors, ...saved.map(({ sectors }) => sectors));
    for (let i = 0; i < FINGERPRINT_COUNT; i += 1) this.fingerprints.push(new Fingerprint());
    this.zeroDigest.compute([new BioVec(new Uint8Array(SECTOR_SIZE), 0, SECTOR_SIZE)], SECTOR_SIZE);
    const digest = new Digest();
    for (const [i, entry] of saved.entries()) {
      Object.assign(digest, { first: entry.first, second: entry.second, isZero: entry.isZero });
      this.fingerprints[DURABLE + i]?.set(entry.sector, entry.sectors, digest, 0);
    }
  }

  /** The fixed number of table entries, including unused ones. */
  get count(): number {
    return FINGERPRINT_COUNT;
  }

  /**
   * Updates the table before a write is sent for the first time, and stores the hash of the write's
   * first sector in the request. If a durable single-sector fingerprint lies at the start of the
   * write and has no other write pending, that fingerprint accepts both the old and the new
   * contents from now on. All other overlapping fingerprints are dropped.
   *
   * `oldest` is the head of the list of outstanding requests. If one of them is an overlapping
   * write, both requests get `hadOverlap`, because the server may apply them in either order.
   */
  onWriteStarted(request: RemoteRequest, oldest: RemoteRequest | null): void {
    const { bio, type, digest } = request;
    const { sector, sectors, vecs } = bio!;
    if (type === COMMAND.WRITE) digest.compute(vecs, SECTOR_SIZE);
    else digest.copyFrom(this.zeroDigest);
    request.epoch = this.epoch;
    const end = sector + sectors;
    for (let entry = oldest; entry !== null; entry = entry.younger) {
      if (entry === request || !entry.wasSubmitted || entry.bio === null) continue;
      if (entry.bio.sector >= end || sector >= entry.bio.sector + entry.bio.sectors) continue;
      entry.hadOverlap = true;
      request.hadOverlap = true;
    }
    for (let i = 0; i < FINGERPRINT_COUNT; i += 1) {
      const fingerprint = this.fingerprints[i]!;
      if (!fingerprint.overlaps(sector, end)) continue;
      const isSame =
        fingerprint.sector === sector && fingerprint.sectors === 1 && !fingerprint.hasPendingDigest;
      if (i < DURABLE || !isSame || type === COMMAND.TRIM) {
        fingerprint.invalidate();
        continue;
      }
      fingerprint.pendingDigest.copyFrom(digest);
      fingerprint.hasPendingDigest = true;
      fingerprint.version += 1;
    }
  }

  /**
   * Records the first sector of a successful write as a durable fingerprint if `isDurable` is true,
   * and otherwise as a candidate that awaits a FLUSH. A TRIM records nothing. `ackedWrites`
   * includes this write unless `isDurable` is true.
   *
   * If the write raced with an overlapping write or a failed flush, the contents are uncertain, and
   * the overlapping fingerprints are dropped instead.
   */
  onWriteCompleted(request: RemoteRequest, ackedWrites: number, isDurable: boolean): void {
    const { bio, type, digest } = request;
    const { sector } = bio!;
    if (request.epoch !== this.epoch || request.hadOverlap) this.onWriteFailed(bio!);
    else if (type === COMMAND.TRIM) return;
    else if (isDurable) this.recordDurable(sector, digest);
    else
      this.fingerprints[CANDIDATE + (digest.isZero ? 1 : 0)]!.set(sector, 1, digest, ackedWrites);
  }

  /** Drops the fingerprints that overlap a write whose outcome is unknown. */
  onWriteFailed({ sector, sectors }: Bio): void {
    for (let i = 0; i < FINGERPRINT_COUNT; i += 1) {
      const fingerprint = this.fingerprints[i]!;
      if (fingerprint.overlaps(sector, sector + sectors)) fingerprint.invalidate();
    }
  }

  /**
   * Copies the candidates that a FLUSH covers to the FLUSHING entries, because newer writes may
   * replace the candidates before the FLUSH completes. A FLUSHING entry that is still in use is
   * left unchanged.
   */
  onFlushSent(): void {
    for (let i = 0; i < 2; i += 1) {
      const candidate = this.fingerprints[CANDIDATE + i]!;
      const flushing = this.fingerprints[FLUSHING + i]!;
      if (candidate.sector === NO_SECTOR || flushing.sector !== NO_SECTOR) continue;
      flushing.set(candidate.sector, 1, candidate.digest, candidate.writeSeq);
    }
  }

  /** Makes the candidate and flushing entries that a successful FLUSH has covered durable. */
  onFlushCompleted(flushedWrites: number): void {
    for (let i = DURABLE - 1; i >= CANDIDATE; i -= 1) {
      const fingerprint = this.fingerprints[i]!;
      if (fingerprint.sector === NO_SECTOR || fingerprint.writeSeq > flushedWrites) continue;
      const { sector } = fingerprint;
      fingerprint.invalidate();
      this.recordDurable(sector, fingerprint.digest);
    }
  }

  /**
   * Handles a failed FLUSH or FUA write by dropping every fingerprint except the samples that an
   * earlier FLUSH has covered. The server may have lost any recent write, even one with FUA that
   * was reported as successful. The writes that are now in flight will not become fingerprints
   * either.
   */
  onFlushFailed(flushedWrites: number): void {
    this.epoch += 1;
    for (let i = 0; i < SAMPLE; i += 1) this.fingerprints[i]!.invalidate();
    this.invalidateUnflushed(flushedWrites);
  }

  /**
   * Drops the unflushed fingerprints when the device fails, and keeps those that the server must
   * still have. Also resets `writeSeq`, because the device's counters restart at 0 when the device
   * recovers.
   */
  onDeviceFailed(flushedWrites: number): void {
    for (let i = CANDIDATE; i < DURABLE; i += 1) this.fingerprints[i]!.invalidate();
    this.invalidateUnflushed(flushedWrites);
    for (let i = 0; i < FINGERPRINT_COUNT; i += 1) this.fingerprints[i]!.writeSeq = 0;
  }

  /** Drops the samples whose contents may have come from the server's volatile cache. */
  private invalidateUnflushed(flushedWrites: number): void {
    for (let i = SAMPLE; i < FINGERPRINT_COUNT; i += 1) {
      const fingerprint = this.fingerprints[i]!;
      if (fingerprint.writeSeq > flushedWrites) fingerprint.invalidate();
    }
  }

  private recordDurable(sector: number, digest: Digest): void {
    for (let i = DURABLE; i < FINGERPRINT_COUNT; i += 1) {
      const fingerprint = this.fingerprints[i]!;
      if (fingerprint.overlaps(sector, sector + 1)) fingerprint.invalidate();
    }
    if (digest.isZero) {
      this.fingerprints[ZEROED + this.nextZeroed]!.set(sector, 1, digest, 0);
      this.nextZeroed = (this.nextZeroed + 1) % ZEROED_COUNT;
      return;
    }
    const durable = this.fingerprints[DURABLE]!;
    if (durable.sector === NO_SECTOR) {
      durable.set(sector, 1, digest, 0);
      return;
    }
    this.fingerprints[RECENT + this.nextRecent]!.set(sector, 1, digest, 0);
    this.nextRecent = (this.nextRecent + 1) % RECENT_COUNT;
  }

  // The remaining methods serve LinkVerifier. `index` is a position in the table.

  /** Returns true if the entry is in use and durable, so that a correct server must match it. */
  isVerifiable(index: number, flushedWrites: number): boolean {
    const fingerprint = this.fingerprints[index]!;
    return (
      index >= DURABLE && fingerprint.sector !== NO_SECTOR && fingerprint.writeSeq <= flushedWrites
    );
  }

  isSampleFree(index: number): boolean {
    return index >= SAMPLE && this.fingerprints[index]!.sector === NO_SECTOR;
  }

  /**
   * Returns true if the entry accepts both the old contents and those of a newer write. A match
   * with such an entry is weak evidence, because an empty disk may match one of the two.
   */
  isBeingWritten(index: number): boolean {
    return this.fingerprints[index]!.hasPendingDigest;
  }

  isSlow(index: number): boolean {
    return this.fingerprints[index]!.isSlow;
  }

  markSlow(index: number): void {
    this.fingerprints[index]!.isSlow = true;
  }

  getSector(index: number): number {
    return this.fingerprints[index]!.sector;
  }

  getSectorCount(index: number): number {
    return this.fingerprints[index]!.sectors;
  }

  getVersion(index: number): number {
    return this.fingerprints[index]!.version;
  }

  /**
   * Returns true if `digest` equals the entry's hash, or the hash of a pending write to the same
   * sector.
   */
  matches(index: number, digest: Digest): boolean {
    const fingerprint = this.fingerprints[index]!;
    return (
      fingerprint.digest.equals(digest) ||
      (fingerprint.hasPendingDigest && fingerprint.pendingDigest.equals(digest))
    );
  }

  getSampleSector(index: number, sectors: number): number {
    const last = sectors - this.sampleSectors;
    const at = Math.floor((last * (index - SAMPLE)) / (SAMPLE_COUNT - 1));
    return at - (at % this.blockSectors);
  }

  /** Stores a sample. The sample can be verified once a FLUSH has covered `ackedWrites`. */
  recordSample(index: number, sector: number, digest: Digest, ackedWrites: number): void {
    this.fingerprints[index]!.set(sector, this.sampleSectors, digest, ackedWrites);
  }

  /**
   * Returns the durable fingerprints, for a later device that opens the same export. Omits those
   * that accept both old and new contents. No request may be in flight.
   */
  save(flushedWrites: number): readonly SavedFingerprint[] {
    // eslint-disable-next-line no-restricted-syntax -- allocates once in the lifetime of a leg
    const result: SavedFingerprint[] = [];
    for (let i = DURABLE; i < FINGERPRINT_COUNT; i += 1) {
      const { sector, sectors, digest, hasPendingDigest } = this.fingerprints[i]!;
      if (!this.isVerifiable(i, flushedWrites) || hasPendingDigest) continue;
      const { first, second, isZero } = digest;
      // eslint-disable-next-line no-restricted-syntax -- allocates once in the lifetime of a leg
      result.push({ sector, sectors, first, second, isZero });
    }
    return result;
  }
}
