import { SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import { BioVec } from '../block/bio.ts';
import { COMMAND } from '../nbd/proto.ts';
import { Digest } from './digest.ts';
import type { RemoteRequest } from './request.ts';

const NO_SECTOR: number = -1;

// Places by what they are for. The last write that was flushed (solid, zeroed) tells an image of an earlier moment,
// some before it (recent) an empty disk, samples of the beginning a leg that is only read.
// Candidates become one of these with the next FLUSH; frozen ones wait for its answer. Of both the first holds data,
// the second zeros: they prove different things.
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
/** A file system's own block begins with zeros: a sample is long enough to see beyond them. */
const SAMPLE_SECTORS = 8;

/** A range, and what a server that keeps its word holds there. */
class Fingerprint {
  sector = NO_SECTOR;
  sectors = 0;
  readonly digest = new Digest();
  /** A write of the whole place is under way, or is not flushed: it may hold this as well. */
  readonly pendingDigest = new Digest();
  hasPendingDigest = false;
  /** Acknowledged writes, this one among them: durable when so many are flushed. */
  writeSeq = 0;
  /** Grows whenever the place is another one, or may hold something else. */
  version = 0;
  /** A server did not show it in time: it is asked for only if no other place proves anything. */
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

/** For another device of the same export: what was known when its leg was let go. */
export interface SavedFingerprint {
  readonly sector: number;
  readonly sectors: number;
  readonly first: number;
  readonly second: number;
  readonly isZero: boolean;
}

/**
 * A few places of which the device knows what its server must hold. Whoever answers a new connection with
 * something else there is another server, or has lost what it acknowledged as flushed.
 */
export class ContentFingerprints {
  /** The samples of the beginning were taken. */
  hasSamples = false;
  readonly sampleSectors: number;
  /** Of a logical block. */
  readonly blockSectors: number;
  /** Of any place: a sample that was handed over may be of larger blocks than the server has now. */
  readonly maxSectors: number;
  private readonly fingerprints: Fingerprint[] = [];
  private readonly zeroDigest = new Digest();
  private nextRecent = 0;
  private nextZeroed = 0;
  /** Failed flushes: what was under way at one of them may be lost, whatever its end says. */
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

  get count(): number {
    return FINGERPRINT_COUNT;
  }

  /** A mutation is about to be sent for the first time. `oldest`: it and all others that have not ended, by age. */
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

  /** It went well. `acknowledged`: so many writes have, this one among them if it is not durable. */
  onWriteCompleted(request: RemoteRequest, ackedWrites: number, isDurable: boolean): void {
    const { bio, type, digest } = request;
    const { sector } = bio!;
    if (request.epoch !== this.epoch || request.hadOverlap) this.onWriteFailed(bio!);
    else if (type === COMMAND.TRIM) return;
    else if (isDurable) this.recordDurable(sector, digest);
    else
      this.fingerprints[CANDIDATE + (digest.isZero ? 1 : 0)]!.set(sector, 1, digest, ackedWrites);
  }

  /** A mutation that failed, or of which nobody knows: anything may be there. */
  onWriteFailed({ sector, sectors }: Bio): void {
    for (let i = 0; i < FINGERPRINT_COUNT; i += 1) {
      const fingerprint = this.fingerprints[i]!;
      if (fingerprint.overlaps(sector, sector + sectors)) fingerprint.invalidate();
    }
  }

  /** What it will cover: the candidate is another one by the time it has ended. */
  onFlushSent(): void {
    for (let i = 0; i < 2; i += 1) {
      const candidate = this.fingerprints[CANDIDATE + i]!;
      const flushing = this.fingerprints[FLUSHING + i]!;
      if (candidate.sector === NO_SECTOR || flushing.sector !== NO_SECTOR) continue;
      flushing.set(candidate.sector, 1, candidate.digest, candidate.writeSeq);
    }
  }

  onFlushCompleted(flushedWrites: number): void {
    for (let i = DURABLE - 1; i >= CANDIDATE; i -= 1) {
      const fingerprint = this.fingerprints[i]!;
      if (fingerprint.sector === NO_SECTOR || fingerprint.writeSeq > flushedWrites) continue;
      const { sector } = fingerprint;
      fingerprint.invalidate();
      this.recordDurable(sector, fingerprint.digest);
    }
  }

  /** It may have lost what it was given lately, also from under a write with FUA that goes well. */
  onFlushFailed(flushedWrites: number): void {
    this.epoch += 1;
    for (let i = 0; i < SAMPLE; i += 1) this.fingerprints[i]!.invalidate();
    this.invalidateUnflushed(flushedWrites);
  }

  /** What was not flushed may be lost; what was flushed may not. */
  onDeviceFailed(flushedWrites: number): void {
    for (let i = CANDIDATE; i < DURABLE; i += 1) this.fingerprints[i]!.invalidate();
    this.invalidateUnflushed(flushedWrites);
    for (let i = 0; i < FINGERPRINT_COUNT; i += 1) this.fingerprints[i]!.writeSeq = 0;
  }

  private invalidateUnflushed(flushedWrites: number): void {
    for (let i = SAMPLE; i < FINGERPRINT_COUNT; i += 1) {
      const fingerprint = this.fingerprints[i]!;
      if (fingerprint.writeSeq > flushedWrites) fingerprint.invalidate();
    }
  }

  /** Durable. */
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

  // --- looking at a server

  /** A server that keeps its word can be asked for the n-th place. */
  isVerifiable(index: number, flushedWrites: number): boolean {
    const fingerprint = this.fingerprints[index]!;
    return (
      index >= DURABLE && fingerprint.sector !== NO_SECTOR && fingerprint.writeSeq <= flushedWrites
    );
  }

  /** The n-th place has no sample yet. */
  isSampleFree(index: number): boolean {
    return index >= SAMPLE && this.fingerprints[index]!.sector === NO_SECTOR;
  }

  /** The n-th place may hold one of two contents, of which an empty server may show one. */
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

  matches(index: number, digest: Digest): boolean {
    const fingerprint = this.fingerprints[index]!;
    return (
      fingerprint.digest.equals(digest) ||
      (fingerprint.hasPendingDigest && fingerprint.pendingDigest.equals(digest))
    );
  }

  /** Where the sample of the n-th place is taken: the first block, the last, and others between. */
  getSampleSector(index: number, sectors: number): number {
    const last = sectors - this.sampleSectors;
    const at = Math.floor((last * (index - SAMPLE)) / (SAMPLE_COUNT - 1));
    return at - (at % this.blockSectors);
  }

  recordSample(index: number, sector: number, digest: Digest, ackedWrites: number): void {
    this.fingerprints[index]!.set(sector, this.sampleSectors, digest, ackedWrites);
  }

  /** For who opens the export again. Nothing is under way. */
  save(flushedWrites: number): readonly SavedFingerprint[] {
    // eslint-disable-next-line no-restricted-syntax -- once in the life of a leg
    const result: SavedFingerprint[] = [];
    for (let i = DURABLE; i < FINGERPRINT_COUNT; i += 1) {
      const { sector, sectors, digest, hasPendingDigest } = this.fingerprints[i]!;
      if (!this.isVerifiable(i, flushedWrites) || hasPendingDigest) continue;
      const { first, second, isZero } = digest;
      // eslint-disable-next-line no-restricted-syntax -- with the image: once in the life of a leg
      result.push({ sector, sectors, first, second, isZero });
    }
    return result;
  }
}
