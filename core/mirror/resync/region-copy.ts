import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { bytesOfSectors, sectorsFloor } from '../../base/units.ts';
import { BioVec } from '../../block/bio.ts';
import { isNoRoom } from '../../block/limits.ts';
import type { Completion } from '../../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { RangeClaim, type RangeOwner } from '../../block/range-lock.ts';
import { UNREAD } from '../checksums/block-checksum.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isZero } from './compare-bytes.ts';
import { CopySource } from './copy-source.ts';
import type { RecordWaiter } from '../superblock/update-queue.ts';
import { isOfAnEmptied, type Leg } from '../legs/leg.ts';
import { LegComparison, type LegComparisonOwner } from './compare.ts';
import { Repair, type RepairOwner } from '../scrub/repair.ts';
import type { Mirror, SumsWaiter } from '../state.ts';
import type { UnreadableBlocks } from './unreadable-report.ts';
import { isForLackOfRoom, isUnsupportedBySome, mayTakeBytes } from '../io/write-errors.ts';
import { ZeroMap, type ZeroMapOwner } from './zero-map.ts';

const NO_BYTES = new Uint8Array(0);
/** Zeros between data are not worth a piece of their own below this. */
const SHORTEST_SECTORS = 128;

/** `again`: while the copy went on the region became doubtful anew. */
export type CopyOutcome = 'healed' | 'failed' | 'again';

/** Who has regions copied. */
interface CopyOwner {
  /** What nobody could read. */
  readonly unreadable: UnreadableBlocks;
  isLost(region: number): boolean;
  /** In doubt for nothing worse than an unclean stop: where members show the same, they are the same. */
  mayCompare(region: number): boolean;
  pieceBytes(compares: boolean): number;
  /** A region has been written, so many bytes of data, and is not flushed. */
  written(bytes: number): void;
  /** A copy has ended. */
  copied(copy: RegionCopy, outcome: CopyOutcome): void;
}

/**
 * Makes one region equal on all active legs that lack it; on all legs if it is in doubt. The claim is
 * exclusive and covers the whole region to the end, so a bit is cleared only for a copy that no write
 * could race with (D4, I8).
 *
 * It goes piece by piece. Where the source cannot read a piece, another leg is the source of that
 * piece and the first one gets it written; where none can, a shorter piece is tried, down to a block. One that nobody
 * can read is left out: the region stays marked, but no leg is the only copy of what lies beside it.
 *
 * A region in doubt because of an unclean stop is nearly always the same on all members: it is read
 * from all of them, and only blocks that differ from one member's are written. After a failed
 * write or flush that would not do: what a leg shows may not be what it will keep. There all is written.
 */
export class RegionCopy
  implements
    RangeOwner,
    DmIoOwner,
    LegComparisonOwner,
    RepairOwner,
    ZeroMapOwner,
    RecordWaiter,
    SumsWaiter,
    Completion
{
  region = 0;
  isBusy = false;
  needVersion = 0;
  /** What it has written so far may not be what is wanted any more. */
  isSpoiled = false;
  private readonly set: Mirror;
  private readonly recovery: CopyOwner;
  private readonly claim = new RangeClaim();
  private readonly request = new DmIoRequest();
  private readonly compared: LegComparison;
  private readonly mend: Repair;
  private readonly zeroes: ZeroMap;
  private readonly from: CopySource;
  /** Legs whose region will be good: each piece is written to them, but for its source. */
  private targets: Leg[] = [];
  /** The targets of the piece under way. */
  private written: Leg[] = [];
  private buffer: Uint8Array = NO_BYTES;
  /** The bytes of the piece: the buffer, or one member's in a comparison. */
  private payload: Uint8Array = NO_BYTES;
  private source: Leg | null = null;
  /** How far the source's word went when it was asked. */
  private trust = 0;
  private sector = 0;
  private sectors = 0;
  private pieceBytes = 0;
  /** Of data, to each leg that lacks the region; zeros cost nothing. */
  private writtenBytes = 0;
  private isDoubtful = false;
  /** Some member may not keep what it shows of the region. */
  private isLost = false;
  /** All that was written so far went to every leg there is, with FUA. */
  private isKeptByAll = false;
  /** They stay, but could not be written: others have the region now. */
  private unkept: readonly Leg[] = [];
  /** Pieces are compared before they are written. */
  private compares = false;
  private writing = false;
  private asZeroes = false;
  /** Nobody has ever written there, and every member reads zeros: there is nothing to read. */
  private isNever = false;
  private failed = false;
  /** A member had none for what it was to be given in a comparison. */
  private lacksRoom = false;
  private outcome: CopyOutcome = 'healed';

  constructor(set: Mirror, recovery: CopyOwner) {
    this.set = set;
    this.recovery = recovery;
    this.compared = new LegComparison(set, this);
    this.mend = new Repair(set, this);
    this.zeroes = new ZeroMap(this, set.blockSectors);
    this.from = new CopySource(set);
    this.claim.owner = this;
    this.claim.exclusive = true;
    this.request.owner = this;
  }

  start(region: number): void {
    assert(!this.isBusy, 'started a region copy that is already in use');
    this.isBusy = true;
    this.region = region;
    this.claim.start = region * this.set.regionSectors;
    this.claim.end = this.claim.start + this.set.sectorsOfRegion(region);
    if (this.set.lock.acquire(this.claim)) this.rangeGranted();
  }

  /** Lets the memory go. */
  drop(): void {
    assert(!this.isBusy, 'released the buffer of a copy in flight');
    this.buffer = NO_BYTES;
    this.payload = NO_BYTES;
    this.compared.drop();
  }

  rangeGranted(): void {
    this.sector = this.claim.start;
    this.writtenBytes = 0;
    this.isSpoiled = false;
    this.failed = false;
    this.lacksRoom = false;
    this.unkept = [];
    this.isDoubtful = this.set.doubt.test(this.region);
    this.isLost = this.recovery.isLost(this.region);
    if (this.isDoubtful || this.isLost) this.set.checksums?.forgetRegion(this.region);
    this.isNever = !this.isDoubtful && this.set.dirtyLog.readsZeros(this.region);
    this.compares = this.isDoubtful && this.recovery.mayCompare(this.region);
    this.isKeptByAll = (this.isDoubtful || this.isLost) && !this.compares;
    // Fixed for the whole copy: a leg that is marked meanwhile lacks the pieces before.
    this.targets = this.set.legs.filter(
      (leg) => leg.isActive && (this.isDoubtful || this.isLackedBy(leg)),
    );
    this.pieceBytes = this.recovery.pieceBytes(this.compares);
    this.from.begin(sectorsFloor(this.pieceBytes));
    const { start, end } = this.claim;
    if (!this.zeroes.ask(this.asked(), start, end - start)) this.nextPiece();
  }

  /** Whose zeros are of interest: the likely source's, or all that are to be compared. */
  private asked(): readonly Leg[] {
    const nobody = this.set.legs.every(({ device }) => device?.askZeroes === undefined);
    if (nobody || this.isNever) return [];
    if (this.compares) return this.members();
    const source = this.from.choose(this.region, this.isDoubtful);
    return source === null ? [] : [source];
  }

  private members(): Leg[] {
    return this.set.legs.filter((leg) => leg.state === 'in-sync');
  }

  zeroesAnswered(): void {
    this.nextPiece();
  }

  private nextPiece(): void {
    if (this.compares) this.comparePiece();
    else this.readPiece();
  }

  private comparePiece(): void {
    const members = this.members();
    if (this.skipsZeroes(members)) return;
    this.sectors = this.from.lengthOf(this.claim.end - this.sector);
    this.leaveLate();
    this.compared.start(members, this.sector, this.sectors, this.pieceBytes);
  }

  /** Where all members show zeros they are equal unread. True: so is all the rest of the region. */
  private skipsZeroes(members: readonly Leg[]): boolean {
    if (this.targets.some((leg) => leg.state === 'resyncing')) return false;
    const rest = this.claim.end - this.sector;
    this.sector += this.zeroes.zeroesOnAll(members, this.sector, rest);
    if (this.sector < this.claim.end) return false;
    this.sectors = 0;
    this.pieceDone();
    return true;
  }

  /** All members have been read: the bytes of one are the truth from now on. */
  legsRead(): void {
    const { legs, errors, sector, sectors } = this.compared;
    for (const [i, leg] of legs.entries()) {
      const errno = errors[i] ?? ERRNO.OK;
      if (isOfAnEmptied(errno)) this.set.legErrors.noteReadError(leg, sector, sectors, errno);
    }
    if (this.compared.isOutdated || !this.compared.isWhole) {
      // Somebody cannot be compared here: it is read from one, and written to all others.
      this.readPiece();
      return;
    }
    const truth = this.compared.firstOfTwo();
    this.source = legs[truth] ?? null;
    this.payload = this.compared.bytesOf(truth);
    this.mend.begin(this.payload, this.sector);
    for (const [i, leg] of legs.entries()) {
      if (i === truth || !leg.isActive) continue;
      this.mend.addDifferences(leg, this.compared.bytesOf(i), this.sectors);
    }
    if (!this.mend.start()) this.mended();
  }

  mendFailed(leg: Leg, errno: number): void {
    if (!this.isLost && isNoRoom(leg.device?.limits, errno)) {
      this.lacksRoom = true;
      return;
    }
    if (leg.isActive && !this.failWriter(leg, errno, true)) this.failed = true;
  }

  /** False: it stays a member, so the region cannot be made equal. */
  private failWriter(leg: Leg, errno: number, isSync: boolean): boolean {
    const wasSpoiled = this.isSpoiled;
    const regions = { first: this.region, last: this.region };
    if (this.set.legErrors.failWriter(leg, { kind: 'resync', errno, isSync, regions })) return true;
    const isWanted = this.written.length === 1 || (this.isDoubtful && leg !== this.source);
    if (isWanted && leg.state === 'in-sync') return false;
    // Its region stays marked; what the others got is good all the same.
    this.isSpoiled = wasSpoiled;
    this.targets = this.targets.filter((target) => target !== leg);
    this.unkept = [...this.unkept, leg];
    this.isKeptByAll = false;
    return true;
  }

  /** What is left of the piece: legs that join, which get all of it. */
  mended(): void {
    if (this.failed) {
      this.end('failed');
      return;
    }
    if (this.lacksRoom) {
      this.lacksRoom = false;
      this.readPiece();
      return;
    }
    this.set.checksums?.compared(this.compared);
    this.writeTo(this.targets.filter((leg) => leg.state === 'resyncing'));
  }

  private readPiece(): void {
    this.targets = this.targets.filter((leg) => leg.isActive);
    if (this.targets.length === 0) {
      this.end(this.unkept.length === 0 ? 'healed' : 'failed');
      return;
    }
    if (this.isNever) {
      this.zeroPiece();
      return;
    }
    this.source = this.from.aim(this.region, this.isDoubtful, this.claim.end - this.sector);
    this.sectors = this.from.length;
    const device = this.source?.device ?? null;
    if (this.source === null || device === null) {
      if (this.from.failRoomless()) {
        this.readPiece();
        return;
      }
      if (this.from.isOutOfReach) this.end('failed');
      else this.leaveOut();
      return;
    }
    this.takeBuffer();
    const zeroes = this.zeroes.zeroesOn(this.source, this.sector, this.sectors);
    if (zeroes > 0) {
      this.sectors = zeroes;
      this.buffer.fill(0, 0, bytesOfSectors(zeroes));
      this.writeTo(this.inNeedOf(this.source));
      return;
    }
    this.shorten();
    this.writing = false;
    this.request.op = REQ_OP.READ;
    this.request.flags = REQ_FLAG.NONE;
    this.request.memory.setBytes(this.buffer, 0);
    this.request.clearRegions();
    this.request.addRegion(device, this.source.startSector + this.sector, this.sectors);
    this.source.enter();
    this.trust = this.source.trustIn(this.region, this.region);
    this.set.client.submit(this.request);
  }

  private takeBuffer(): void {
    this.leaveLate();
    if (this.buffer.length < this.pieceBytes) this.buffer = this.set.memory(this.pieceBytes);
    this.payload = this.buffer;
  }

  /** Memory that a device may still use which was given up on is left to it. */
  private leaveLate(): void {
    const isLate = this.mend.takeLate() || this.request.isLate;
    if (!isLate) return;
    this.compared.drop();
    this.buffer = NO_BYTES;
    this.request.isLate = false;
  }

  /** Zeros begin before the piece ends, as the zero map has just said: they are the next piece. */
  private shorten(): void {
    const { blockSectors } = this.set;
    const data = Math.max(this.zeroes.run.sectors, SHORTEST_SECTORS);
    const whole = Math.ceil(data / blockSectors) * blockSectors;
    if (whole < this.sectors) this.sectors = whole;
  }

  /** As a hole was read. A leg that was never in sync may hold anything there, so it is told. */
  private zeroPiece(): void {
    this.sectors = this.from.lengthOf(this.claim.end - this.sector);
    this.takeBuffer();
    this.buffer.fill(0, 0, bytesOfSectors(this.sectors));
    this.source = null;
    this.writeTo([...this.targets]);
  }

  /** Nobody can read this block. */
  private leaveOut(): void {
    if (this.from.gaps.length === 0)
      for (const leg of this.targets) leg.noteError('resync', ERRNO.EIO);
    this.isKeptByAll = false;
    this.recovery.unreadable.add(this.sector, this.sectors);
    if (this.from.leaveOut(this.sector)) this.pieceDone();
    else this.end('failed');
  }

  dmIoDone(request: DmIoRequest): void {
    if (this.writing) {
      for (const leg of this.written) leg.leave();
      this.pieceWritten(request);
    } else {
      this.source?.leave();
      if (request.errorBits.isEmpty) this.checkPiece();
      else this.pieceRead(request.regions[0]?.error ?? ERRNO.EIO);
    }
  }

  /** What disagrees with its checksum is not copied: it would take the place of what is right. */
  private checkPiece(): void {
    const { sector, sectors, payload } = this;
    const isTrusted = !this.isDoubtful && !this.isLost && !this.isOutdated;
    const sums = isTrusted ? this.set.checksums : null;
    const vecs = [new BioVec(payload, 0, bytesOfSectors(sectors))];
    const wrong = sums?.wrongIn(vecs, 0, sector, sectors) ?? 0;
    if (wrong === UNREAD) {
      sums?.load(sector, sectors, this);
      return;
    }
    if (wrong > 0 && this.source !== null) sums?.blame(this.source);
    this.pieceRead(wrong > 0 ? ERRNO.EILSEQ : ERRNO.OK);
  }

  sumsLoaded(): void {
    this.checkPiece();
  }

  private pieceRead(errno: number): void {
    const source = this.source;
    assert(source !== null, 'a region copy without a source');
    if (errno !== ERRNO.OK) {
      this.from.ruleOut(source, errno);
      this.set.legErrors.noteReadError(source, this.sector, this.sectors, errno);
      if (!this.targets.includes(source)) this.targets.push(source);
      this.readPiece();
      return;
    }
    if (this.isOutdated) {
      this.readPiece();
      return;
    }
    if (this.from.isCutOff) this.set.legErrors.noteAnswered(this.sector, this.sectors);
    this.writeTo(this.inNeedOf(source));
  }

  /** The source is not as good as when it was asked. */
  private get isOutdated(): boolean {
    return (this.source?.trustIn(this.region, this.region) ?? 0) < this.trust;
  }

  /** Who is given a piece of the source: the source too, where it may not keep what it shows. */
  private inNeedOf(source: Leg): Leg[] {
    const isKept = !source.lost.test(this.region);
    return this.targets.filter((leg) => leg.isActive && !(isKept && leg === source));
  }

  private isLackedBy({ outOfSync, lost }: Leg): boolean {
    return outOfSync.test(this.region) || lost.test(this.region);
  }

  private writeTo(legs: Leg[]): void {
    this.written = legs;
    if (this.set.legs.some((leg) => leg.isActive && !legs.includes(leg))) this.isKeptByAll = false;
    if (legs.length === 0) {
      this.pieceDone();
      return;
    }
    const canZero = legs.every(({ device }) => (device?.limits.maxWriteZeroesSectors ?? 0) > 0);
    this.asZeroes = canZero && isZero(this.payload, bytesOfSectors(this.sectors));
    if (this.areCopiesTold()) this.writePiece();
  }

  /**
   * Where some member keeps what it has, those that are written to are no witnesses any more: a scrub must not take
   * them for a majority, nor after a crash. False: that is being recorded.
   */
  private areCopiesTold(): boolean {
    const { set, source, written } = this;
    const areAllGiven = this.members().every((leg) => leg === source || written.includes(leg));
    if (areAllGiven) return true;
    const voters = written.filter(({ hasVote }) => hasVote);
    for (const leg of voters) set.scrub.takeVote(leg);
    if (voters.length > 0) set.commits.memberLeft();
    if (!set.commits.isGuardBehind) return true;
    set.commits.wait(this);
    return false;
  }

  /** Legs may have left meanwhile: the piece begins anew. */
  recorded(errno: number): void {
    if (errno === ERRNO.OK) this.readPiece();
    else this.end('failed');
  }

  private writePiece(): void {
    this.writing = true;
    // A hole stays a hole: zeros are not written where they can be asked for.
    this.request.op = this.asZeroes ? REQ_OP.WRITE_ZEROES : REQ_OP.WRITE;
    // What is read once must be what a power cut leaves on every member (I6), also on one that had other bytes.
    const hadOther = this.written.some(({ rotten }) => rotten.test(this.region));
    const isForGood = this.isDoubtful || this.isLost || hadOther;
    this.request.flags = isForGood ? REQ_FLAG.FUA : REQ_FLAG.BACKGROUND;
    if (this.asZeroes) {
      this.request.memory.setNone();
    } else {
      this.request.memory.setBytes(this.payload, 0);
      this.writtenBytes += bytesOfSectors(this.sectors);
    }
    this.request.clearRegions();
    for (const leg of this.written) {
      assert(leg.device !== null, 'an active leg has no device');
      this.request.addRegion(leg.device, leg.startSector + this.sector, this.sectors);
      leg.enter();
    }
    this.set.client.submit(this.request);
  }

  private pieceWritten(request: DmIoRequest): void {
    if (request.errorBits.isEmpty || this.settleErrors(request)) this.pieceDone();
  }

  private pieceDone(): void {
    this.sector += this.sectors;
    if (this.sector < this.claim.end) {
      this.from.nextPiece();
      this.nextPiece();
      return;
    }
    if (!this.isKeptByAll) {
      this.set.noteUnflushed(this.region, this.region);
      this.recovery.written(this.writtenBytes);
    }
    if (this.isSpoiled) {
      // Two that the last member cannot keep would spoil each other for ever.
      this.end(this.unkept.length === 0 ? 'again' : 'failed');
      return;
    }
    if (this.from.gaps.length > 0) {
      if (this.unkept.length === 0) this.set.gapped.set(this.region, this.from.gaps);
      this.end('failed');
      return;
    }
    this.set.gapped.clearRange(this.region, this.region);
    // The next flush that fails loses nothing of it.
    if (this.isKeptByAll) this.set.forgetUnflushed(this.region);
    for (const leg of this.targets) {
      if (!leg.isActive) continue;
      leg.outOfSync.clear(this.region);
      leg.lost.clear(this.region);
      leg.rotten.clear(this.region);
      this.set.checksums?.healed(leg, this.region);
    }
    if (this.isDoubtful) this.set.doubt.clear(this.region);
    for (const { outOfSync } of this.unkept) outOfSync.setRange(this.region, this.region);
    // Not at once again: where the others cannot read it, such a leg is the source, and would fail for ever.
    this.end(this.unkept.length === 0 ? 'healed' : 'failed');
  }

  /** True: go on with the legs that are left. */
  private settleErrors(request: DmIoRequest): boolean {
    if (this.asZeroes && isUnsupportedBySome(request)) {
      // An error may be that of a sync, and those do not come twice.
      if (!this.failWriters(request, mayTakeBytes)) return false;
      this.asZeroes = false;
      this.written = this.written.filter((leg) => leg.isActive && !this.unkept.includes(leg));
      if (this.written.length === 0) return true;
      this.writePiece();
      return false;
    }
    return this.turnsRound(request) ? false : this.failWriters(request, () => false);
  }

  /** Puts out who has failed, but for those whose error is excused. True: go on with the legs that are left. */
  private failWriters(
    request: DmIoRequest,
    isExcused: (leg: Leg, errno: number) => boolean,
  ): boolean {
    for (const [i, leg] of this.written.entries()) {
      const errno = request.regions[i]?.error ?? ERRNO.EIO;
      if (!request.errorBits.test(i) || !leg.isActive || isExcused(leg, errno)) continue;
      const isSync = (request.flags & REQ_FLAG.FUA) !== 0;
      if (this.failWriter(leg, errno, isSync)) continue;
      this.end('failed');
      return false;
    }
    return true;
  }

  /**
   * In doubt what any member holds is right, so where one has no room for what the source holds, it is
   * the source instead: block by block, if it must be. True: the piece begins anew.
   */
  private turnsRound(request: DmIoRequest): boolean {
    if (!this.isDoubtful || this.isLost || this.source === null) return false;
    if (!isForLackOfRoom(request, this.written)) return false;
    const failed = this.written.filter((_, i) => request.errorBits.test(i));
    if (failed.some(({ state }) => state !== 'in-sync')) return false;
    this.from.ruleOut(this.source, ERRNO.ENOSPC);
    this.from.noteRoomless(failed);
    if (this.from.choose(this.region, true) === null) {
      if (this.sectors <= this.set.blockSectors) return false;
      this.from.shorten(this.sectors);
    }
    this.readPiece();
    return true;
  }

  private end(outcome: CopyOutcome): void {
    this.outcome = outcome;
    this.source = null;
    this.set.lock.release(this.claim);
    this.set.loop.defer(this);
  }

  /** From the loop, so that regions nobody can read do not pile up on the stack. */
  complete(): void {
    this.isBusy = false;
    this.recovery.copied(this, this.outcome);
  }
}
