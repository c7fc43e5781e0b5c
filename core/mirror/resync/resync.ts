import { assert } from '../../base/assert.ts';
import type { Timer } from '../../base/ports.ts';
import { ERRNO } from '../../base/errno.ts';
import { bytesOfSectors } from '../../base/units.ts';
import { CopyFlush } from './flusher.ts';
import { awayOf } from './copy-source.ts';
import { recordAdmissions } from '../legs/membership.ts';
import type { Leg } from '../legs/leg.ts';
import { RegionBits } from '../bitmap/bitset.ts';
import { RegionCopy, type CopyOutcome } from './region-copy.ts';
import { DEPTH_IDLE, type ResyncThrottle } from './throttle.ts';
import { RecentSpeed } from './throughput.ts';
import type { Mirror, SettleWaiter } from '../state.ts';
import { UnreadableBlocks } from './unreadable-report.ts';

/** Longest piece of a region that is copied at once, without clients and with them. */
const PIECE_BYTES = 2 ** 20;
const PIECE_BYTES_BUSY = 2 ** 17;
/** Memory of all comparisons together, as far as pieces of 64 KiB allow. */
const COMPARE_BYTES = 2 ** 25;
const MIN_PIECE_BYTES = 2 ** 16;
/** Regions that nobody could read are tried again after this. */
const RETRY_MS = 30_000;

export interface ResyncProgress {
  readonly doneBytes: number;
  readonly totalBytes: number;
  /** Of the last seconds; null before the first region, and while it is told to wait. */
  readonly bytesPerSecond: number | null;
  readonly etaSeconds: number | null;
  /** Told to wait; only what a read waits for is copied. */
  readonly paused: boolean;
}

/**
 * Heals: copies every region that an active leg lacks from a leg that is good for it, under an
 * exclusive claim on the region, and makes members of joining legs that lack nothing any more.
 */
export class Resync {
  private readonly set: Mirror;
  private readonly copies: RegionCopy[] = [];
  /** What nobody could read in this run. */
  readonly unreadable = new UnreadableBlocks();
  /** Regions given up in this run: no good leg could read them, or a last member not write them. */
  private readonly givenUp: RegionBits;
  /** In doubt since a write or flush failed: what legs show there proves nothing about their platters. */
  private readonly distrusted: RegionBits;
  private readonly pace: ResyncThrottle;
  private readonly copyFlush: CopyFlush;
  private readonly speed = new RecentSpeed();
  /** Reads that wait for regions in doubt: these come first. */
  private readers: SettleWaiter[] = [];
  private cursor = 0;
  private active = 0;
  private running = false;
  /** Nobody has been told of this run: the one before it copied nothing, and perhaps this one does not either. */
  private isUntold = false;
  private isInVain = false;
  /** The blocks of which was said last that no leg can read them. */
  private toldUnreadable = '';
  private admitting = false;
  /** It has failed: legs that lack nothing wait for the next try. */
  private admitsLater = false;
  /** Between `pause` and `resume`: nothing new is begun. */
  private paused = false;
  private readonly whenPaused: (() => void)[] = [];
  /** What members show where an earlier run may have written last has been flushed. */
  private isKept = false;
  private isKeeping = false;
  private retry: Timer | null = null;
  /** The pace has told us to come back. */
  private later: Timer | null = null;
  /** The operator's word: nothing is copied but what a read waits for. */
  private held = false;
  private doneBytes = 0;

  constructor(set: Mirror, pace: ResyncThrottle) {
    this.set = set;
    this.pace = pace;
    this.copyFlush = new CopyFlush(set);
    this.givenUp = new RegionBits(set.regions);
    this.distrusted = new RegionBits(set.regions);
    for (let i = 0; i < DEPTH_IDLE; i += 1) this.copies.push(new RegionCopy(set, this));
  }

  /** Something was left out, and is tried again when its time has come. */
  get waitsToRetry(): boolean {
    return this.retry !== null;
  }

  /** Regions are in doubt for the sake of what a lone member may not keep. */
  get needsDoubt(): boolean {
    return !this.isKept;
  }

  get isRunning(): boolean {
    return this.running;
  }

  /** Something may need healing. */
  kick(): void {
    this.answerReaders();
    if (this.paused || this.admitting || this.set.limits.readOnly || !this.keep()) return;
    if (!this.running && this.nextToCopy() >= 0) this.begin();
    this.fill();
    this.finishIfDone();
  }

  /** The operator's word: what was given up is tried now, and a hold is over. */
  hurry(): void {
    this.held = false;
    this.tryAgain();
  }

  hold(): void {
    this.held = true;
  }

  /** When no region of the waiter's is in doubt any more, or one of them cannot be settled, it is told. */
  settle(reader: SettleWaiter): void {
    this.readers.push(reader);
    if (!this.keep()) return;
    if (!this.running) this.begin();
    this.fill();
  }

  /** In doubt for nothing worse than an unclean stop: where members show the same, they are the same. */
  mayCompare(region: number): boolean {
    return !this.distrusted.test(region) && !this.isLost(region);
  }

  /** Some member shows what it may not keep: it is written once more, the source too. */
  isLost(region: number): boolean {
    return this.set.legs.some(({ lost }) => lost.test(region));
  }

  /** How much of a region is moved at once: memory, and how long clients wait for a device, are bounded. */
  pieceBytes(compares: boolean): number {
    const region = bytesOfSectors(this.set.regionSectors);
    const wanted = this.pace.depth === DEPTH_IDLE ? PIECE_BYTES : PIECE_BYTES_BUSY;
    const piece = Math.min(wanted, region);
    if (!compares) return piece;
    let most = COMPARE_BYTES / DEPTH_IDLE;
    while (most * this.set.legs.length > COMPARE_BYTES / DEPTH_IDLE) most /= 2;
    return Math.min(piece, Math.max(most, MIN_PIECE_BYTES));
  }

  /** These regions have become doubtful just now: a copy of them under way settles nothing. */
  spoil(first: number, last: number): void {
    this.distrusted.setRange(first, last);
    for (const copy of this.copies) {
      if (copy.isBusy && first <= copy.region && copy.region <= last) copy.isSpoiled = true;
    }
  }

  /** A flush has failed on every member: what copies have written may be lost. */
  spoilAll(): void {
    for (const copy of this.copies) copy.isSpoiled = true;
  }

  /**
   * Nothing new is begun until `resume`, which never comes if the set ends; `done` when what is under way has ended. No
   * read of a client may be under way: it might need a copy.
   */
  pause(done: () => void): void {
    this.paused = true;
    this.retry?.cancel();
    this.retry = null;
    this.later?.cancel();
    this.later = null;
    this.whenPaused.push(done);
    this.goOn();
  }

  resume(): void {
    assert(this.paused && this.whenPaused.length === 0, 'resync was resumed before it had paused');
    this.paused = false;
    this.tryAgain();
  }

  /** null: nothing is being copied. */
  progress(): ResyncProgress | null {
    if (!this.running) return null;
    const left = bytesOfSectors(this.lackingSectors());
    const { held } = this;
    const speed = held ? null : this.speed.bytesPerSecond(this.set.clock.nowMs(), this.doneBytes);
    return {
      doneBytes: this.doneBytes,
      totalBytes: this.doneBytes + left,
      bytesPerSecond: speed,
      etaSeconds: speed === null || speed === 0 ? null : Math.ceil(left / speed),
      paused: held,
    };
  }

  /** A region has been written, so many bytes of data, and is not flushed. */
  written(bytes: number): void {
    this.copyFlush.copied(bytes);
    if (this.copyFlush.flush(this.flushed)) this.active += 1;
  }

  private readonly flushed = (failed: readonly Leg[]): void => {
    this.active -= 1;
    for (const leg of failed) this.fillLater(leg);
    this.goOn();
  };

  /** A copy has ended. */
  copied(copy: RegionCopy, outcome: CopyOutcome): void {
    this.active -= 1;
    // What some leg can read of the region the others have by now.
    if (outcome !== 'again') for (const { flawed } of this.set.legs) flawed.clear(copy.region);
    if (outcome === 'healed') {
      if (!this.set.doubt.test(copy.region)) this.distrusted.clear(copy.region);
      this.doneBytes += bytesOfSectors(this.set.sectorsOfRegion(copy.region));
      this.speed.note(this.set.clock.nowMs(), this.doneBytes);
      this.tellBegin();
    } else if (outcome === 'failed') {
      this.givenUp.setRange(copy.region, copy.region);
      // So it is with all that is left, until the next try.
      if (awayOf(this.set).length > 0) {
        for (const bits of this.workInOrder()) this.givenUp.addAll(bits);
      }
      this.refuseReaders(copy.region);
    }
    this.answerReaders();
    if (this.paused) {
      this.goOn();
      return;
    }
    this.fill();
    this.finishIfDone();
  }

  /**
   * True: what members show in regions in doubt is what a power cut leaves. A run that was killed while it
   * settled one may have left the result in a cache, over another that a client must not be told of after
   * this one. So a run that begins with regions in doubt flushes before it copies, compares or tells anything.
   */
  private keep(): boolean {
    if (this.isKept || this.set.doubt.count === 0) this.isKept = true;
    else if (!this.isKeeping) {
      this.isKeeping = true;
      this.active += 1;
      this.set.flush(() => this.kept());
    }
    return this.isKept;
  }

  /** However it went: what a member has not kept is lost on it, or the member is out. */
  private kept(): void {
    this.isKept = true;
    this.isKeeping = false;
    this.active -= 1;
    this.set.forgetLoneDoubt();
    this.answerReaders();
    this.goOn();
  }

  private begin(): void {
    this.running = true;
    this.pace.begin();
    this.speed.begin(this.set.clock.nowMs(), 0);
    this.doneBytes = 0;
    this.cursor = 0;
    this.unreadable.clear();
    this.isUntold = true;
    if (!this.isInVain) this.tellBegin();
  }

  private tellBegin(): void {
    if (!this.isUntold) return;
    this.isUntold = false;
    this.set.emit({ kind: 'resync-started', leg: null });
  }

  private tellEnd(left: number): void {
    const { unreadable, set } = this;
    if (unreadable.fingerprint !== this.toldUnreadable) this.tellBegin();
    if (this.isUntold) return;
    this.toldUnreadable = unreadable.fingerprint;
    set.emit({ kind: 'resync-finished', leg: null, ...unreadable.outcome(left, awayOf(set)) });
  }

  private fill(): void {
    if (!this.running || this.paused) return;
    for (const copy of this.copies) {
      if (copy.isBusy) continue;
      // What a read waits for is foreground: no pace holds it.
      const region = this.demanded() ?? this.paced();
      if (region === null) return;
      this.active += 1;
      copy.start(region);
    }
  }

  /** A region in doubt for which a read waits; null: none. */
  private demanded(): number | null {
    const region = this.nextDemanded();
    return region < 0 ? null : region;
  }

  /** The next region to heal, if it is time; null: none, or not now. */
  private paced(): number | null {
    if (this.held || this.later !== null || this.active >= this.pace.depth) return null;
    if (this.copyFlush.mustWait) return null;
    // A leg that lacks nothing any more counts first: the others may take hours.
    if (this.mayAdmit()) return null;
    const region = this.nextToCopy();
    if (region < 0) return null;
    const waitMs = this.pace.book(this.costOf(region));
    if (waitMs > 0) {
      this.later = this.set.clock.after(waitMs, () => {
        this.later = null;
        this.fill();
        this.finishIfDone();
      });
      return null;
    }
    this.cursor = region + 1;
    return region;
  }

  /** A hole that is only asked for costs next to nothing: a set of many is filled at once. */
  private costOf(region: number): number {
    const isHole =
      this.set.dirtyLog.readsZeros(region) &&
      this.set.legs.every(
        ({ isActive, outOfSync, device }) =>
          !isActive || !outOfSync.test(region) || (device?.limits.maxWriteZeroesSectors ?? 0) > 0,
      );
    return isHole ? 1 : bytesOfSectors(this.set.sectorsOfRegion(region));
  }

  /** Reads whose regions are settled go on. */
  private answerReaders(): void {
    if (this.readers.length === 0) return;
    const waiting = this.readers;
    this.readers = [];
    for (const reader of waiting) {
      if (this.set.doubt.anyIn(reader.firstRegion, reader.lastRegion)) this.readers.push(reader);
      else reader.settled(ERRNO.OK);
    }
  }

  /** The region cannot be settled: no member can read all of it, so nobody is told what it holds. */
  private refuseReaders(region: number): void {
    const waiting = this.readers;
    this.readers = [];
    for (const reader of waiting) {
      const isOfRegion = reader.firstRegion <= region && region <= reader.lastRegion;
      if (isOfRegion && this.set.doubt.test(region)) reader.settled(ERRNO.EIO);
      else this.readers.push(reader);
    }
  }

  /** A region in doubt for which a read waits, even one that was given up; -1: none. */
  private nextDemanded(): number {
    for (const { firstRegion, lastRegion } of this.readers) {
      let region = this.set.doubt.next(firstRegion);
      while (region >= 0 && region <= lastRegion && this.isBusy(region)) {
        region = this.set.doubt.next(region + 1);
      }
      if (region >= 0 && region <= lastRegion) return region;
    }
    return -1;
  }

  private isBusy(region: number): boolean {
    return this.copies.some((copy) => copy.isBusy && copy.region === region);
  }

  /** From the cursor on, then from the start; not what is being copied or was given up. */
  private nextToCopy(): number {
    for (const bits of this.workInOrder()) {
      if (bits.count === 0) continue;
      for (const from of [this.cursor, 0]) {
        for (let region = bits.next(from); region >= 0; region = bits.next(region + 1)) {
          if (!this.isBusy(region) && !this.givenUp.test(region)) return region;
        }
      }
    }
    return -1;
  }

  /**
   * First what a member could not read: one more failure would lose it. Then what is in doubt; then what
   * the leg lacks that lacks the least, so that it is a copy soon.
   */
  private workInOrder(): readonly RegionBits[] {
    const active = this.set.legs.filter(({ isActive }) => isActive);
    const members = active.filter(({ state }) => state === 'in-sync');
    const joining = active.filter(({ state }) => state === 'resyncing');
    joining.sort((a, b) => a.outOfSync.count - b.outOfSync.count);
    return [
      ...members.map(({ outOfSync }) => outOfSync),
      this.set.doubt,
      ...active.map(({ lost }) => lost),
      ...joining.map(({ outOfSync }) => outOfSync),
    ];
  }

  /** The first region at `from` or above that is in doubt or lacking somewhere; -1: none. */
  private nextRegion(from: number): number {
    let best = this.set.doubt.next(from);
    for (const leg of this.set.legs) {
      if (!leg.isActive) continue;
      best = firstOf(best, leg.outOfSync.next(from));
      best = firstOf(best, leg.lost.next(from));
    }
    return best;
  }

  private mayAdmit(): boolean {
    return !this.admitsLater && this.set.legs.some((leg) => leg.isComplete);
  }

  private finishIfDone(): void {
    if (this.active > 0 || this.later !== null) return;
    if (this.mayAdmit()) {
      this.admitJoined();
      return;
    }
    const isOpen = this.set.legs.some((leg) => leg.isComplete || leg.admittedIn > 0);
    if (this.isWorkLeft() || isOpen || !this.running) return;
    this.running = false;
    for (const copy of this.copies) copy.drop();
    const left = this.givenUp.count;
    this.isInVain = left > 0 && this.doneBytes === 0;
    for (const leg of this.isInVain ? [] : this.set.legs) {
      if (leg.shownState === 'in-sync' && leg.reason !== null && !leg.isAway)
        this.set.noteHealed(leg);
    }
    this.tellEnd(left);
    if (!this.waitsToRetry) this.set.lostWrites.settle(this.set);
    if (left > 0) this.retryLater();
  }

  /** Regions that are only waiting for the end of a hold. */
  private isWorkLeft(): boolean {
    return this.running && this.held && this.nextToCopy() >= 0;
  }

  /** Durable before believed: the joining legs are flushed first. */
  private admitJoined(): void {
    this.admitting = true;
    this.active += 1;
    // Not a leg that joins while this is under way: neither the log nor the flush was sent to it.
    const joined = this.set.legs.filter((leg) => leg.isComplete);
    const prepared = joined.map((leg) => ({ leg, joins: leg.joins }));
    this.set.prepareAdmission((errno) => {
      this.admitting = false;
      this.active -= 1;
      for (const { leg, joins } of prepared) {
        if (leg.joins !== joins || leg.state !== 'resyncing') continue;
        if (leg.outOfSync.count > 0) {
          this.fillLater(leg);
        } else if (errno === 0) this.set.admit(leg);
      }
      this.admitsLater = errno !== 0;
      if (this.admitsLater) this.retryLater();
      this.goOn();
    });
  }

  /** It has failed to flush, and stays (I10): filled at once it would fail again, and for ever. */
  private fillLater({ outOfSync }: Leg): void {
    this.givenUp.addAll(outOfSync);
    this.retryLater();
  }

  /** What has failed now will most likely fail at once again. */
  retryLater(): void {
    if (this.paused) return;
    this.retry ??= this.set.clock.after(RETRY_MS, () => {
      this.tryAgain();
    });
  }

  /** Also what has failed a moment ago. */
  tryAgain(): void {
    this.retry?.cancel();
    this.retry = null;
    this.admitsLater = false;
    this.givenUp.clearAll();
    recordAdmissions(this.set);
    this.kick();
    if (!this.running && !this.paused) this.set.lostWrites.settle(this.set);
  }

  /** Something has ended. */
  private goOn(): void {
    if (!this.paused) this.kick();
    else if (this.active === 0) for (const done of this.whenPaused.splice(0)) done();
  }

  private lackingSectors(): number {
    let sectors = 0;
    for (let region = this.nextRegion(0); region >= 0; region = this.nextRegion(region + 1)) {
      sectors += this.set.sectorsOfRegion(region);
    }
    return sectors;
  }
}

/** The smaller of two regions; -1 is none. */
function firstOf(a: number, b: number): number {
  if (a < 0 || b < 0) return Math.max(a, b);
  return Math.min(a, b);
}
