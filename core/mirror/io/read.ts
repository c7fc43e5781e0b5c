import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { bytesOfSectors } from '../../base/units.ts';
import type { Bio } from '../../block/bio.ts';
import { REQ_OP } from '../../block/op.ts';
import { RangeClaim, type RangeOwner } from '../../block/range-lock.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { RecordWaiter } from '../superblock/update-queue.ts';
import { MAX_LEGS, type Leg } from '../legs/leg.ts';
import type { Mirror, SumsWaiter } from '../state.ts';
import { BLOCK_SECTORS, UNREAD } from '../checksums/block-checksum.ts';

/**
 * One read on its way.
 *
 *   claim the range, shared -> regions in doubt are settled first -> one leg that is good for the
 *   range -> error: the next leg; none left: a shorter piece, down to a block -> the record of who
 *   is in sync is durable -> end
 *
 * The claim keeps writes to the range out meanwhile, so that a read never sees one leg with a write
 * and a later read another leg without it (I2).
 */
export class MirrorRead implements RangeOwner, DmIoOwner, RecordWaiter, SumsWaiter {
  needVersion = 0;
  firstRegion = 0;
  lastRegion = 0;
  readonly claim = new RangeClaim();
  private readonly request = new DmIoRequest();
  private readonly set: Mirror;
  private bio: Bio | null = null;
  private leg: Leg | null = null;
  /** How far the leg's word went when it was asked. */
  private trust = 0;
  /** One flag a slot: that leg failed this piece already. */
  private readonly tried: Uint8Array;
  private hasTried = false;
  private done = 0;
  /** Sectors of the piece under way. */
  private length = 0;
  /** Longest piece to try: it shrinks where no leg can read a longer one. */
  private longest = 0;
  private error = 0;
  /** It has shown a piece that waits for checksums. */
  private unchecked: Leg | null = null;
  /** Some piece was shorter than what has a checksum. */
  private isInParts = false;

  constructor(set: Mirror) {
    this.set = set;
    this.tried = new Uint8Array(MAX_LEGS);
    this.claim.owner = this;
    this.claim.exclusive = false;
    this.request.owner = this;
    this.request.op = REQ_OP.READ;
  }

  start(bio: Bio): void {
    assert(this.bio === null, 'started a mirror read that is already in use');
    this.bio = bio;
    this.request.isLate = false;
    this.rewind(bio);
    this.firstRegion = this.set.regionOf(bio.sector);
    this.lastRegion = this.set.regionOf(bio.sector + bio.sectors - 1);
    this.claim.start = bio.sector;
    this.claim.end = bio.sector + bio.sectors;
    if (this.set.lock.acquire(this.claim)) this.rangeGranted();
  }

  private rewind(bio: Bio): void {
    this.done = 0;
    this.longest = bio.sectors;
    this.error = 0;
    this.isInParts = false;
    this.forgetTried();
  }

  /** `fill` leaves compiled code, and nearly no read has anything to forget. */
  private forgetTried(): void {
    if (this.hasTried) this.tried.fill(0);
    this.hasTried = false;
  }

  rangeGranted(): void {
    if (this.set.doubt.anyIn(this.firstRegion, this.lastRegion)) {
      // A settling copy needs the range for itself; `settled` comes back here.
      this.set.lock.release(this.claim);
      this.set.resync.settle(this);
    } else if (!this.issue()) {
      this.end();
    }
  }

  /** From the resync: no region of the range is in doubt any more, or (errno) one cannot be settled. */
  settled(errno: number): void {
    this.error = errno;
    if (errno !== 0) this.end();
    else if (this.set.lock.acquire(this.claim)) this.rangeGranted();
  }

  /** Sends the next piece. False: no leg can answer, `error` says why. */
  private issue(): boolean {
    const bio = this.bio;
    assert(bio !== null, 'a mirror read without a bio');
    const sector = bio.sector + this.done;
    const leg = this.aim(sector, bio.sectors - this.done);
    if (leg === null || leg.device === null) {
      if (this.error === 0) this.error = ERRNO.EIO;
      return false;
    }
    this.leg = leg;
    this.trust = this.trustIn(leg, sector);
    leg.pendingReads += 1;
    leg.enter();
    this.request.flags = bio.flags;
    this.request.loan = bio.loan;
    this.request.clearRegions();
    this.request.addRegion(leg.device, leg.startSector + sector, this.length, this.done);
    this.request.memory.setVecs(bio.vecs, bio.vecCount);
    this.set.client.submit(this.request);
    return true;
  }

  /** Chooses the leg and the length of the next piece; null: not even a block can be read. */
  private aim(sector: number, rest: number): Leg | null {
    const set = this.set;
    for (;;) {
      this.length = rest < this.longest ? rest : this.longest;
      const first = set.regionOf(sector);
      const last = set.regionOf(sector + this.length - 1);
      // A member whose bit is set holds the truth too, but failed to read some of the region.
      const leg =
        set.chooseLeg(first, last, this.tried) ??
        (first === last ? set.lastResort(this.tried) : null);
      if (leg !== null) return leg;
      if (this.length <= set.blockSectors) return null;
      this.forgetTried();
      if (first !== last) this.longest = set.sectorsToRegionEnd(sector);
      else this.longest = set.halfOf(this.length);
    }
  }

  dmIoDone(request: DmIoRequest): void {
    const leg = this.leg;
    const bio = this.bio;
    assert(leg !== null && bio !== null, 'a mirror read completed twice');
    leg.pendingReads -= 1;
    leg.leave();
    this.leg = null;
    if (request.isLate) {
      // The client's memory may be written any time: who owns it asks again with other memory.
      this.error = ERRNO.ETIMEDOUT;
      this.answer();
      return;
    }
    this.pieceRead(leg, request.errorBits.isEmpty ? ERRNO.OK : request.regions[0]!.error);
  }

  private pieceRead(leg: Leg, errno: number): void {
    const { bio } = this;
    assert(bio !== null, 'a partial read has no bio');
    if (this.set.doubt.anyIn(this.firstRegion, this.lastRegion)) {
      // Since it was asked: another leg may say something else.
      this.rewind(bio);
      this.rangeGranted();
      return;
    }
    const sector = bio.sector + this.done;
    const isTrusted = errno === ERRNO.OK && this.trustIn(leg, sector) >= this.trust;
    const checks = isTrusted ? this.set.readChecks : null;
    const wrong = checks?.wrongIn(bio.vecs, bytesOfSectors(this.done), sector, this.length) ?? 0;
    if (wrong === UNREAD) {
      this.unchecked = leg;
      checks?.load(sector, this.length, this);
      return;
    }
    const fault = wrong > 0 ? ERRNO.EILSEQ : errno;
    if (fault !== ERRNO.OK) {
      this.error = fault;
      this.tried[leg.slot] = 1;
      this.hasTried = true;
      if (checks !== null && wrong > 0) {
        checks.blame(leg);
        this.set.legErrors.noteReadError(leg, checks.firstWrong, BLOCK_SECTORS, fault);
      } else this.set.legErrors.noteReadError(leg, sector, this.length, fault);
    } else if (isTrusted) {
      if (this.set.gapped.count > 0) this.set.legErrors.noteRead(sector, this.length);
      if (this.error !== 0) this.set.legErrors.noteAnswered(sector, this.length);
      if (this.length < BLOCK_SECTORS) this.isInParts = true;
      this.done += this.length;
      this.error = 0;
      this.longest = bio.sectors;
      this.forgetTried();
    }
    if (this.done < bio.sectors && this.issue()) return;
    this.checkParts(bio);
  }

  sumsLoaded(): void {
    const { unchecked, bio } = this;
    assert(bio !== null, 'checksum verification has no bio');
    this.unchecked = null;
    if (unchecked !== null) this.pieceRead(unchecked, ERRNO.OK);
    else this.checkParts(bio);
  }

  /** Of a block that came in parts, as no leg could read all of it, only the whole can be checked. */
  private checkParts(bio: Bio): void {
    const checks = this.isInParts && this.error === ERRNO.OK ? this.set.readChecks : null;
    const wrong = checks?.wrongIn(bio.vecs, 0, bio.sector, bio.sectors) ?? 0;
    if (wrong === UNREAD) {
      checks?.load(bio.sector, bio.sectors, this);
      return;
    }
    if (wrong > 0) this.error = ERRNO.EILSEQ;
    this.answer();
  }

  private trustIn(leg: Leg, sector: number): number {
    const { set } = this;
    return leg.trustIn(set.regionOf(sector), set.regionOf(sector + this.length - 1));
  }

  private answer(): void {
    if (this.set.commits.isGuardBehind) this.set.commits.wait(this);
    else this.release().complete();
  }

  /**
   * From any context; dmIoDone, which the loop calls, completes the bio itself. What was read depends
   * on who is in sync, so that must be durable: a crash must find the same answer (I6).
   */
  private end(): void {
    if (this.set.commits.isGuardBehind) this.set.commits.wait(this);
    else this.set.loop.defer(this.release());
  }

  recorded(errno: number): void {
    if (errno !== 0) this.error = errno;
    this.set.loop.defer(this.release());
  }

  private release(): Bio {
    const bio = this.bio;
    assert(bio !== null, 'a mirror read completed twice');
    this.bio = null;
    bio.error = this.error;
    if (this.claim.held) this.set.lock.release(this.claim);
    this.set.reads.ended(this);
    return bio;
  }
}
