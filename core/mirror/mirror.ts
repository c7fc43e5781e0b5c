import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import type { AllocateBytes, Clock, Log } from '../base/ports.ts';
import { isPowerOfTwo, SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../block/op.ts';
import { RangeLock } from '../block/range-lock.ts';
import { DmIoClient } from '../dm-io/client.ts';
import { chooseLeg, ReadCursor } from './io/read-policy.ts';
import { awayOf } from './resync/copy-source.ts';
import { FailedSyncs } from './io/pending-flush-errors.ts';
import { FlushQueue } from './io/flush.ts';
import { Gaps } from './legs/bad-blocks.ts';
import { Hold } from './legs/fencing.ts';
import { Commits } from './superblock/update-queue.ts';
import {
  endAdmissions,
  endRefusals,
  endReplacements,
  recordAdmissions,
} from './legs/membership.ts';
import { LegErrors } from './legs/errors.ts';
import { LegReach } from './legs/heartbeat.ts';
import { LegWatch } from './legs/io-accounting.ts';
import { DEFAULT_LEG_TIMEOUT_MS, MAX_LEGS, type Leg, type LegState } from './legs/leg.ts';
import { Lifecycle } from './lifecycle.ts';
import { LostWrites, markLost } from './io/writeback-errors.ts';
import type { MirrorOptions } from './options.ts';
import { PendingWrites } from './bitmap/pending-writes.ts';
import { MirrorRead } from './io/read.ts';
import type { MirrorRecord } from './superblock/update.ts';
import { Resync } from './resync/resync.ts';
import { RegionBits } from './bitmap/bitset.ts';
import { DirtyLog } from './bitmap/write-intent.ts';
import { Requests } from './io/request-pool.ts';
import { ResyncThrottle } from './resync/throttle.ts';
import { Scrub } from './scrub/scrub.ts';
import { SlowLegs } from './legs/slow-legs.ts';
import { makeLeg, markLacking, mirrorLimits, recordOf } from './mirror-init.ts';
import type { Mirror } from './state.ts';
import { BLOCK_SECTORS } from './checksums/block-checksum.ts';
import { Checksums } from './checksums/checksums.ts';
import { isOfWholeBlocks, WholeBlocks } from './checksums/aligned-read.ts';
import type { LegMetadata } from './format/superblock.ts';
import { MirrorWrite } from './io/write.ts';
import type { LegReason, StateFileUnwritable, TakenOver } from '../base/reasons.ts';
import type { MirrorEventData } from '../base/events.ts';

/** Bios on the legs, and reads and writes that take part; more wait. Who overlaps others is compared with each. */
const MOST_AT_ONCE = 4096;
/** So long people are told that a write found no room. */
const FULL_TOLD_MS = 600_000;

/**
 * A mirror: up to 64 legs, one truth. This class is the state and its transitions; the ways of a
 * request are MirrorRead, MirrorWrite and FlushQueue, healing is Resync, what errors do to a leg is
 * LegErrors, legs come and go in legs/membership.ts, the set itself by Lifecycle. README.md states the laws.
 */
export class MirrorSet implements Mirror {
  readonly name: string;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly memory: AllocateBytes;
  readonly log: Log;
  readonly sectors: number;
  readonly regionSectors: number;
  readonly regions: number;
  readonly legs: Leg[];
  readonly leaving: Leg[] = [];
  readonly departing: Leg[] = [];
  readonly client: DmIoClient;
  readonly lock = new RangeLock();
  readonly pending: PendingWrites;
  readonly commits: Commits;
  readonly hold: Hold;
  readonly throttle: ResyncThrottle;
  readonly resync: Resync;
  /** Dirty regions that outlive a crash; of a `core` set none. */
  readonly dirtyLog: DirtyLog;
  readonly checksums: Checksums | null;
  readonly readChecks: Checksums | null;
  readonly scrub: Scrub;
  readonly reads: Requests<MirrorRead>;
  private readonly wholeBlocks: WholeBlocks;
  readonly writes: Requests<MirrorWrite>;
  readonly blockSectors: number;
  readonly doubt: RegionBits;
  readonly gapped = new Gaps();
  unflushed: RegionBits;
  unflushedWrites = 0;
  covered: RegionBits;
  lostWrites = new LostWrites();
  readonly failedSyncs: FailedSyncs;
  readonly legErrors: LegErrors = new LegErrors(this);
  readonly reach: LegReach = new LegReach(this);
  readonly slowLegs: SlowLegs;
  readonly lifecycle: Lifecycle;
  private currentLimits: QueueLimits;
  private readonly options: MirrorOptions;
  private readonly flushes: FlushQueue;
  /** Of clients, while legs are being filled. */
  private readonly memberFlushes: FlushQueue;
  /** Legs that are being filled are about to count: from now on clients' flushes go there, too. */
  private isAdmitting = false;
  private readonly cursor: ReadCursor;
  clearedGeneration: number;
  private generation: number;
  private events = 0;
  /** False from the first write on, until the set is stopped. */
  private clean: boolean;
  private durable: MirrorRecord | null = null;
  /** The durable record says that writes may be under way. */
  private dirtyDurably = false;
  /** The last member failed the latest write or flush. */
  private broken = false;
  private fullAtMs = -Infinity;
  otherHost: TakenOver | null = null;

  constructor(options: MirrorOptions) {
    assert(options.legs.length >= 1 && options.legs.length <= MAX_LEGS, 'a mirror has 1..64 legs');
    assert(isPowerOfTwo(options.regionSectors), 'the region size is not a power of two');
    assert(options.sectors > 0, 'a mirror without sectors');
    this.options = options;
    this.slowLegs = new SlowLegs(this, options.avoidsSlowLegs ?? true, options.slowLeg);
    this.name = options.name;
    this.loop = options.loop;
    this.clock = options.clock;
    this.memory = options.memory ?? ((bytes) => new Uint8Array(bytes));
    this.log = options.log;
    this.sectors = options.sectors;
    this.regionSectors = options.regionSectors;
    this.regions = Math.ceil(options.sectors / options.regionSectors);
    this.generation = options.generation;
    this.clearedGeneration = options.clearedGeneration ?? options.generation;
    this.clean = options.membersEqual;
    this.events = options.eventNr ?? 0;
    this.legs = options.legs.map((leg, index) => makeLeg(leg, index, this.regions));
    for (const leg of this.legs) leg.timeoutMs = this.timeoutOf(leg.name);
    this.currentLimits = mirrorLimits(this.legs);
    this.blockSectors = this.limits.logicalBlockSize / SECTOR_SIZE;
    this.doubt = new RegionBits(this.regions);
    this.client = new DmIoClient(options.loop, 64, MOST_AT_ONCE);
    this.client.syncFlags = REQ_FLAG.CLEAR_ERROR;
    this.failedSyncs = new FailedSyncs(options.loop);
    const watch = new LegWatch(this);
    this.client.watch = watch;
    this.lifecycle = new Lifecycle(this, options.recorder, watch);
    this.pending = new PendingWrites(this.regions);
    this.unflushed = new RegionBits(this.regions);
    this.covered = new RegionBits(this.regions);
    this.cursor = new ReadCursor();
    this.commits = new Commits(
      options.loop,
      options.recorder,
      () => {
        const record = this.record();
        // Should the attempt fail, it may be durable all the same: from here on nobody relies on "dirty".
        if (record.clean) this.dirtyDurably = false;
        return record;
      },
      (record) => {
        this.dirtyDurably = !record.clean;
        this.durable = record;
        endRefusals(this, record);
        endAdmissions(this, record);
        this.endReplacements();
      },
    );
    this.dirtyLog = new DirtyLog(this, options.dirtyLog ?? null);
    this.hold = new Hold(this, options);
    this.checksums = this.makeChecksums();
    this.readChecks = options.verifyReads === true ? this.checksums : null;
    this.flushes = new FlushQueue(this, true);
    this.memberFlushes = new FlushQueue(this, false);
    this.throttle = new ResyncThrottle(options.clock, options.clients ?? null, options.pace);
    this.resync = new Resync(this, this.throttle);
    const wallClockMs = options.wallClockMs ?? (() => 0);
    this.scrub = new Scrub(this, this.throttle, wallClockMs, options.scrubPlace ?? null);
    this.reads = new Requests(MOST_AT_ONCE, () => new MirrorRead(this));
    this.wholeBlocks = new WholeBlocks(this, (bio) => this.reads.begin(bio));
    this.writes = new Requests(MOST_AT_ONCE, () => new MirrorWrite(this));
    this.markInitialRegions();
    options.recorder.attach?.(this);
    options.dirtyLog?.store.attach?.(this);
  }

  private makeChecksums(): Checksums | null {
    const isWanted = this.options.keepsChecksums ?? this.legs.some(({ hasSums }) => hasSums);
    // Of a set that does not keep them its next superblock says so.
    if (!isWanted || !this.dirtyLog.isOnLegs || this.regionSectors < BLOCK_SECTORS) {
      for (const leg of this.legs) leg.hasSums = false;
      return null;
    }
    const marked = new RegionBits(this.regions);
    this.dirtyLog.addMarked(marked);
    return new Checksums(this, marked);
  }

  /** Records who is in sync as of now, and begins to heal who is not. */
  start(): void {
    this.generation += 1;
    this.hold.update();
    this.lostWrites.record(this);
    // A leg that is out may have been in by what it says itself: after a crash it must not be believed.
    const isOut = this.legs.some((leg) => leg.state === 'missing');
    if (isOut || this.dirtyLog.store !== null) this.commits.memberLeft();
    else this.commits.changed();
    this.dirtyLog.start();
    this.reach.watch();
    this.resync.kick();
  }

  /** DISCARD and its like follow the legs; the block size is what clients were told. */
  get limits(): QueueLimits {
    return this.currentLimits;
  }

  get eventNr(): number {
    return this.events;
  }

  get isBroken(): boolean {
    if (this.broken || this.otherHost !== null) return true;
    return this.firstMember() === null || awayOf(this).length > 0;
  }

  /** The legs are its from now on: clients get EIO, and nothing that is still under way here is written. */
  stopForOtherHost(leg: Leg, detail: string | null = null): void {
    if (this.otherHost !== null) return;
    this.otherHost = { code: 'taken-over', leg: leg.name, detail };
    this.client.writeErrno = ERRNO.EIO;
    this.hold.end();
    this.emit({ kind: 'device-failed', leg: leg.name, cause: this.otherHost });
  }

  map(bio: Bio): void {
    if (this.otherHost !== null) {
      bio.error = ERRNO.EIO;
      this.loop.defer(bio);
    } else if (bio.op === REQ_OP.FLUSH) {
      (this.isFilling() ? this.memberFlushes : this.flushes).add(bio);
    } else if (bio.sectors === 0 || this.isIdleDiscard(bio)) {
      bio.error = 0;
      this.loop.defer(bio);
    } else if (bio.op === REQ_OP.READ) {
      if (this.readChecks !== null && !isOfWholeBlocks(bio)) this.wholeBlocks.begin(bio);
      else this.reads.begin(bio);
    } else {
      this.writes.begin(bio);
    }
  }

  regionOf(sector: number): number {
    return Math.floor(sector / this.regionSectors);
  }

  sectorsToRegionEnd(sector: number): number {
    return this.regionSectors - (sector % this.regionSectors);
  }

  /** Sectors of a region: all have `regionSectors` but the last, which may be short. */
  sectorsOfRegion(region: number): number {
    return Math.min(this.regionSectors, this.sectors - region * this.regionSectors);
  }

  /** Blocks that have a sum stay whole as long as that can be. */
  halfOf(sectors: number): number {
    const least =
      sectors > BLOCK_SECTORS ? Math.max(BLOCK_SECTORS, this.blockSectors) : this.blockSectors;
    return Math.max(1, Math.floor(sectors / least / 2)) * least;
  }

  firstMember(): Leg | null {
    for (const leg of this.legs) {
      if (leg.state === 'in-sync' && leg.device !== null) return leg;
    }
    return null;
  }

  chooseLeg(first: number, last: number, tried: Uint8Array): Leg | null {
    return chooseLeg(this.legs, this.options.readPolicy, this.cursor, first, last, tried);
  }

  lastResort(tried: Uint8Array): Leg | null {
    for (const leg of this.legs) {
      if (leg.state === 'in-sync' && tried[leg.slot] === 0) return leg;
    }
    return null;
  }

  isDirtyDurably(): boolean {
    if (this.clean) {
      this.clean = false;
      this.commits.changed();
    }
    if (this.dirtyDurably) return true;
    if (!this.commits.isBehind) this.commits.changed();
    return false;
  }

  /** Quiet, and the members are equal: the next record says so, until something is written. */
  noteClean(): void {
    this.clean = true;
  }

  noteSuccess(): void {
    this.broken = false;
  }

  /** `isFull`: for lack of room alone. */
  noteBroken(isFull = false): void {
    if (isFull) this.fullAtMs = this.clock.nowMs();
    if (!this.broken) this.log.error({ device: this.name }, 'writes are failing on all legs');
    this.broken = true;
    this.dirtyLog.scheduleProbe();
  }

  get needsProbe(): boolean {
    return this.broken && this.otherHost === null;
  }

  /** It may well take the next write, if that has its room already; so people are told for a while. */
  get isFull(): boolean {
    return this.clock.nowMs() - this.fullAtMs < FULL_TOLD_MS;
  }

  swapUnflushed(): void {
    const swap = this.covered;
    this.covered = this.unflushed;
    this.unflushed = swap;
    this.unflushedWrites = 0;
  }

  noteUnflushed(first: number, last: number): void {
    this.unflushed.setRange(first, last);
    this.dirtyLog.wasWritten();
  }

  forgetUnflushed(region: number): void {
    this.unflushed.clear(region);
    this.covered.clear(region);
  }

  flush(done: (errno: number) => void): void {
    this.flushes.flush(done);
  }

  private isFilling(): boolean {
    for (const leg of this.legs) if (leg.state === 'resyncing') return true;
    return false;
  }

  /** Not where a leg is being filled, unless it may be the only one that has something. */
  mustFlush(leg: Leg): boolean {
    if (leg.state === 'in-sync' || this.isAdmitting) return true;
    for (const { state, outOfSync } of this.legs) {
      if (state === 'in-sync' && outOfSync.count > 0) return true;
    }
    return false;
  }

  prepareAdmission(done: (errno: number) => void): void {
    this.dirtyLog.rewrite((errno) => {
      if (errno === 0) this.flushJoined(done);
      else done(errno);
    });
  }

  /**
   * Twice: the first flush may take a slow disk minutes, and clients' flushes go on without it. What they have made
   * durable meanwhile is so on the new legs after the second.
   */
  private flushJoined(done: (errno: number) => void): void {
    this.flush((errno) => {
      if (errno !== 0) {
        done(errno);
        return;
      }
      this.isAdmitting = true;
      this.flush((latest) => {
        done(latest);
        this.isAdmitting = false;
      });
    });
  }

  /**
   * Bits of the log are about to be cleared: first every leg gets a new generation, then that is the
   * cleared one. A leg without it comes from before, and may lack what was cleared (D1).
   */
  raiseGeneration(done: (errno: number) => void): void {
    if (!this.dirtyLog.isOnLegs) {
      // No leg comes back by what the log says, so no leg has to be told apart.
      this.loop.defer({ complete: () => done(ERRNO.OK) });
      return;
    }
    this.generation += 1;
    const raised = this.generation;
    const whenRaised = (errno: number): void => {
      if (errno !== 0) {
        done(errno);
        return;
      }
      this.clearedGeneration = raised;
      this.commits.changedQuietly({ needVersion: 0, recorded: done });
    };
    this.commits.changedQuietly({ needVersion: 0, recorded: whenRaised });
  }

  /** Of a quiet set: some leg may still carry out what it was given up on for. */
  hasLate(): boolean {
    return this.legs.some(({ inFlight }) => inFlight > 0) || this.departing.length > 0;
  }

  /** The end is near: also the last good leg is given up after its device's time-out. */
  waitNoLonger(): void {
    this.hold.end();
    for (const { device } of [...this.legs, ...this.leaving, ...this.departing]) {
      if (device?.distant !== undefined) device.distant.isWaitedFor = false;
    }
  }

  timeoutOf(leg: string): number {
    return this.options.legTimeoutMs?.(leg) ?? DEFAULT_LEG_TIMEOUT_MS;
  }

  legOf(device: BlockDevice): Leg | null {
    for (const leg of this.legs) if (leg.device === device) return leg;
    for (const leg of this.leaving) if (leg.device === device) return leg;
    return this.departing.find((leg) => leg.device === device) ?? null;
  }

  legsChanged(): void {
    const { logicalBlockSize } = this.currentLimits;
    this.currentLimits = { ...mirrorLimits(this.legs), logicalBlockSize };
    this.generation += 1;
    this.hold.update();
    this.commits.changed();
    this.dirtyLog.arm();
    this.reach.watch();
  }

  /** What it remembers cannot be written, and what comes of it; null: it can. */
  get memoryProblem(): StateFileUnwritable | null {
    return this.options.recorder.problem ?? null;
  }

  /** Why a leg that is out may hold anything but what it held; null: it is as it left. */
  strangenessOf(leg: Leg, found: LegMetadata): string | null {
    return this.options.recorder.strangeness?.(leg, found) ?? null;
  }

  isIdleDiscard(bio: Bio): boolean {
    return bio.op === REQ_OP.DISCARD && this.currentLimits.maxDiscardSectors === 0;
  }

  /** A joining leg has everything now, and it is flushed. */
  admit(leg: Leg): void {
    assert(leg.state === 'resyncing', 'only a resyncing leg can become in sync');
    assert(leg.outOfSync.count === 0, 'a leg with out-of-sync regions cannot become in sync');
    leg.state = 'in-sync';
    this.hold.noteMember(leg);
    // It can be read everywhere: so they can be repaired now, and it may be the one that has something (I10).
    this.gapped.clearAll();
    for (const { outOfSync, flawed } of this.legs) {
      outOfSync.addAll(flawed);
      flawed.clearAll();
    }
    this.generation += 1;
    leg.admittedIn = this.generation;
    this.commits.changed();
    this.dirtyLog.arm();
    this.noteHealed(leg);
    recordAdmissions(this);
  }

  noteHealed(leg: Leg): void {
    leg.reason = null;
    leg.worstError = null;
    leg.lastErrno = 0;
    if (leg.admittedIn === 0) this.emit({ kind: 'leg-in-sync', leg: leg.name });
    this.endReplacements();
  }

  private endReplacements(): void {
    if (this.durable !== null && !this.lifecycle.isStopping) endReplacements(this, this.durable);
  }

  emit(event: MirrorEventData): void {
    this.events += 1;
    this.options.onEvent?.({ eventNr: this.events, ...event });
  }

  replacedBy(leg: Leg): Leg | null {
    return this.legs.find(({ slot }) => slot === leg.replaces) ?? null;
  }

  expel(leg: Leg, reason: LegReason, isFailure = true): boolean {
    assert(leg.isActive, 'cannot fail a leg that is not active');
    const others = this.legs.some(
      (each) => each !== leg && each.state === 'in-sync' && each.device !== null,
    );
    if (leg.state === 'in-sync' && !others) return false;
    leg.reason = reason;
    leg.clearedWhenLeft = this.clearedGeneration;
    // Nobody will flush what it was given lately (D8).
    leg.outOfSync.addAll(this.unflushed);
    leg.outOfSync.addAll(this.covered);
    if (leg.isEmptied) leg.lacksAll();
    this.unseat(leg, 'failed');
    if (isFailure) this.emit({ kind: 'leg-failed', leg: leg.name, cause: reason, isKept: false });
    this.resync.kick();
    return true;
  }

  /**
   * A member that lacks something from now on, but alone can read some region (I10): it is filled like one that has
   * come, and a restart must not believe it.
   */
  demote(leg: Leg): void {
    const facts = { device: this.name, leg: leg.name, reason: leg.reason?.code ?? '' };
    this.log.warn(
      facts,
      'keeping the failing leg, because some regions are readable only from this leg',
    );
    this.unseat(leg, 'resyncing');
    this.resync.kick();
  }

  /** What is in doubt, or lost on it, nobody settles on a leg that is no member. */
  private unseat(leg: Leg, state: LegState): void {
    const wasMember = leg.state === 'in-sync';
    leg.state = state;
    leg.hasSums = false;
    this.scrub.takeVote(leg);
    leg.admittedIn = 0;
    leg.outOfSync.addAll(this.doubt);
    leg.outOfSync.addAll(leg.lost);
    leg.lost.clearAll();
    this.generation += 1;
    this.forgetLoneDoubt();
    this.hold.update();
    if (wasMember) this.commits.memberLeft();
    else this.commits.changed();
    this.dirtyLog.arm();
  }

  putInDoubt(first: number, last: number): void {
    for (const leg of this.legs) {
      if (leg.state === 'resyncing') leg.outOfSync.setRange(first, last);
    }
    if (this.hasTwoMembers()) this.doubt.setRange(first, last);
    this.resync.spoil(first, last);
  }

  hasLost(): boolean {
    return this.legs.some(({ lost }) => lost.count > 0);
  }

  forgetLoneDoubt(): void {
    if (!this.resync.needsDoubt && !this.hasTwoMembers()) this.doubt.clearAll();
  }

  private hasTwoMembers(): boolean {
    let members = 0;
    for (const leg of this.legs) if (leg.state === 'in-sync') members += 1;
    return members > 1;
  }

  private markInitialRegions(): void {
    assert(this.firstMember() !== null, 'the mirror has no in-sync leg');
    for (const [i, leg] of this.legs.entries()) markLacking(leg, this.options.legs[i]?.lacks);
    if (this.options.membersEqual) return;
    // Of one member too: what the last run wrote may not have been flushed.
    if (this.options.dirtyLog === undefined) this.doubt.setAll();
    else this.dirtyLog.addMarked(this.doubt);
    if (this.options.lost === true) markLost(this, ERRNO.EIO);
  }

  /** What the journal keeps: who is in sync as of now. */
  record(): MirrorRecord {
    return {
      generation: this.generation,
      clean: this.clean,
      lost: this.hasLost(),
      legs: this.legs.map((leg) => recordOf(leg, this.replacedBy(leg))),
      scrub: this.scrub.place(),
    };
  }
}
