import { ERRNO, errnoName } from '../../base/errno.ts';
import { isNoRoom } from '../../block/limits.ts';
import { ioErrorReason, isOfAnEmptied, type Leg, type LegErrorKind } from './leg.ts';
import { isLastCopyOfSome } from './last-copy.ts';
import { lose } from '../io/writeback-errors.ts';
import type { Mirror, WriteFault } from '../state.ts';
import type { LegReason } from '../../base/reasons.ts';

/** As md: more read errors than this within an hour fail the leg. */
const READ_ERRORS_PER_HOUR = 20;
const HOUR_MS = 3_600_000;

/** What an error of a leg means for the leg: whether it stays, and what it lacks from then on. */
export class LegErrors {
  private readonly set: Mirror;

  constructor(set: Mirror) {
    this.set = set;
  }

  /**
   * Counts an error and puts the leg out of the set, unless it is the last member: then it may have
   * lost what it was given since its last good flush, as these are errors of writes with FUA. Not for
   * lack of room: that is no error of a sync.
   */
  failLeg(leg: Leg, kind: LegErrorKind, errno: number): boolean {
    leg.noteError(kind, errno);
    if (this.set.expel(leg, ioErrorReason(kind, errno))) return true;
    if (!isNoRoom(leg.device?.limits, errno)) lose(this.set, errno);
    return false;
  }

  /**
   * The leg could not be given data. As `failLeg`, but it stays where nobody else can read some region (I10), unless it
   * does not hold what it was given: as one that is being filled it gets every write, and is read where it lacks
   * nothing. False: it stays.
   */
  failWriter(leg: Leg, { kind, errno, isSync, regions }: WriteFault): boolean {
    const { set } = this;
    const hasOther = set.legs.some((one) => one !== leg && one.state === 'in-sync');
    if (!hasOther) {
      if (isSync || leg.state !== 'in-sync') return this.failLeg(leg, kind, errno);
      // Nothing is lost with what a copy was to put there.
      leg.noteError(kind, errno);
      return false;
    }
    if (regions !== undefined) leg.outOfSync.setRange(regions.first, regions.last);
    if (isSync) this.lackUnflushed(leg);
    const isLost = isOfAnEmptied(errno) && this.isSpare(leg);
    if (isLost || !isLastCopyOfSome(set, leg)) return this.failLeg(leg, kind, errno);
    leg.noteError(kind, errno);
    // What is being written, or copied, may have been in the cache that it has lost.
    if (isSync) {
      set.pending.addDirtyTo(leg.outOfSync);
      set.resync.spoilAll();
    }
    if (leg.state === 'in-sync') set.demote(leg);
    return false;
  }

  private lackUnflushed({ outOfSync }: Leg): void {
    outOfSync.addAll(this.set.unflushed);
    outOfSync.addAll(this.set.covered);
  }

  /** It does not answer. False: it is the last member, which is waited for. */
  timeOut(leg: Leg, reason: LegReason): boolean {
    if (!this.set.expel(leg, reason)) return false;
    leg.noteError('timeout', ERRNO.ETIMEDOUT);
    return true;
  }

  /**
   * A leg could not read. With another leg good for the range it is healed by rewriting; errors in too
   * many regions put it out. The last copy of a range is never marked (I10).
   */
  noteReadError(leg: Leg, sector: number, sectors: number, errno: number): void {
    const { set } = this;
    // Given up on: that was counted when it was.
    if (errno === ERRNO.ETIMEDOUT && !leg.isActive) return;
    leg.noteError('read', errno);
    // Out of reach (`LegReach`) it holds what it held, and whoever is asked next may be just as gone.
    if (!leg.isActive || errno === ERRNO.ENOTCONN) return;
    const first = set.regionOf(sector);
    const last = set.regionOf(sector + sectors - 1);
    const other = set.legs.some((each) => each !== leg && each.canRead(first, last));
    // What no leg can read is tried in ever shorter pieces, and again later: that is one error.
    const isNew = !leg.outOfSync.anyIn(first, last) && !leg.flawed.anyIn(first, last);
    if (isNew) {
      const facts = { device: set.name, leg: leg.name, sector, sectors, errno: errnoName(errno) };
      set.log.warn(
        facts,
        other
          ? 'read error; retrying on another leg'
          : 'read error, and no other in-sync leg has the data',
      );
      if (errno === ERRNO.EILSEQ) {
        set.emit({ kind: 'leg-corruption', leg: leg.name, sector, isRepairable: other });
      }
    }
    if (isOfAnEmptied(errno)) {
      // Never rewritten where it stands: a file would grow, and show holes for all else that it has lost.
      if (this.isSpare(leg)) set.expel(leg, ioErrorReason('read', errno));
      return;
    }
    if (!other) {
      if (leg.state === 'in-sync') leg.flawed.setRange(first, last);
      return;
    }
    if (errno === ERRNO.EILSEQ) leg.rotten.setRange(first, last);
    const tooMany = isNew && this.readErrorsWithinTheHour(leg) > READ_ERRORS_PER_HOUR;
    if (tooMany && this.hasOtherWholeMember(leg)) set.expel(leg, { code: 'too-many-read-errors' });
    else this.markUnread(leg, first, last);
  }

  /** It is healed by rewriting. */
  private markUnread(leg: Leg, first: number, last: number): void {
    const { set } = this;
    if (!leg.outOfSync.anyIn(first, last)) set.gapped.clearRange(first, last);
    leg.outOfSync.setRange(first, last);
    set.resync.kick();
  }

  /** A leg has read what others could not: whose server is out of reach is not waited for. */
  noteAnswered(sector: number, sectors: number): void {
    const { set } = this;
    const first = set.regionOf(sector);
    const last = set.regionOf(sector + sectors - 1);
    for (const leg of set.legs) {
      if (!leg.isAway || !leg.isActive) continue;
      if (this.hasOtherWholeMember(leg)) set.expel(leg, ioErrorReason('read', ERRNO.ENOTCONN));
      else if (leg.canRead(first, last)) this.markUnread(leg, first, last);
    }
  }

  /** What no leg could read is copied at once where one can again: it may be gone the next moment. */
  noteRead(sector: number, sectors: number): void {
    const { set } = this;
    const last = set.regionOf(sector + sectors - 1);
    for (let region = set.regionOf(sector); region <= last; region += 1) {
      if (set.gapped.wereRead(region, sector, sectors)) set.resync.tryAgain();
    }
  }

  /** Somebody has found that the leg ends before it should, which it has not answered yet. */
  noteCut(leg: Leg): void {
    this.noteEmptied(leg);
    if (leg.isActive) this.noteReadError(leg, 0, 1, ERRNO.ENXIO);
  }

  /** The leg has answered a request with what `isOfAnEmptied` tells. */
  noteEmptied(leg: Leg): void {
    if (leg.isEmptied) return;
    leg.isEmptied = true;
    if (leg.isActive) return;
    leg.lacksAll();
    if (this.set.legs.includes(leg)) this.set.legsChanged();
  }

  /** The leg has failed to flush, and stays: what it was given lately it may not keep (D8). */
  distrust(leg: Leg): void {
    if (leg.state !== 'resyncing') return;
    this.lackUnflushed(leg);
  }

  /** With the one that has just come. */
  private readErrorsWithinTheHour(leg: Leg): number {
    const now = this.set.clock.nowMs();
    if (now - leg.recentSinceMs > HOUR_MS) {
      leg.recentSinceMs = now;
      leg.recentReadErrors = 0;
    }
    leg.recentReadErrors += 1;
    return leg.recentReadErrors;
  }

  /** Another member, within reach, without a region that it could not read: `leg` holds no last copy. */
  private hasOtherWholeMember(leg: Leg): boolean {
    const others = this.othersThatKeep(leg).filter(({ isAway }) => !isAway);
    return others.some(({ outOfSync, flawed }) => outOfSync.count === 0 && flawed.count === 0);
  }

  /** The set has what it was given without a leg that has lost an unknown part of it. */
  private isSpare(leg: Leg): boolean {
    return leg.state === 'resyncing' || this.othersThatKeep(leg).length > 0;
  }

  /** Other members that hold what they were given, as far as anybody knows. */
  private othersThatKeep(leg: Leg): readonly Leg[] {
    return this.set.legs.filter(
      (other) => other !== leg && other.state === 'in-sync' && !other.isEmptied,
    );
  }
}
