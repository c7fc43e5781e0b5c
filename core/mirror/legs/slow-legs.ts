import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { REQ_OP } from '../../block/op.ts';
import type { SentBio } from '../../dm-io/client.ts';
import type { Leg } from './leg.ts';
import { isLastCopyOfSome } from './last-copy.ts';
import { giveUpBios } from './timeout.ts';
import type { SlowLegRule } from '../options.ts';
import type { Mirror } from '../state.ts';

/** How often it is looked while clients read, and while they only write: nobody else is asked to write. */
const LOOK_MS = 10;
const WRITE_LOOK_MS = 100;
/** A leg is slow that takes so many times as long as the fastest, and so much longer. */
const TIMES = 4;
const LEAST_READ_MS = 0.25;
/**
 * Writes wait for every leg, and caches make them uneven. Nobody is told of less either, nor is a leg put out for it:
 * of a mirror that has little to do some slow reads say nothing.
 */
const NOTICED_MS = 5;
/** No read is asked of another leg before. */
const PATIENCE_MS = 20;
/** Reads that may be asked twice: one of so many, and at most so many at once. */
const SHARE = 32;
const MOST_SPARE = 256;
/** A leg that nobody reads, or that was put out, is tried so often, by a read of our own. */
const TRY_MS = 1000;
/** So many good tries, one after the other, and it is slow no more. */
const GOOD_TRIES = 3;
/** Who is slow for so long is told of. */
const TOLD_MS = 10_000;

const KINDS = ['readMs', 'writeMs'] as const;

/** What is known of a slow leg. */
interface Slow {
  readonly sinceMs: number;
  goodTries: number;
  isTold: boolean;
  /** How long it has been slower than an operator puts up with. */
  tooSlowMs: number;
  /** It was put out for that, and may not come back yet. */
  readonly isOut: boolean;
}

interface Slowness {
  readonly times: number;
  /** The leg that it is held against. */
  readonly than: Leg;
}

/**
 * A slow leg costs clients nothing when they read: others are asked, and a read that waits for it longer than another
 * leg would need is given up on there, and asked again. Its memory is nobody else's until the late answer has landed
 * (block/buffer-ref.ts), so that one does not count any more.
 *
 * Two slow legs have nobody to go to, and keep their reads.
 *
 * Writers wait for every leg. If an operator has asked for it (`--slow-leg`), one that keeps them waiting is put out
 * while all the others are whole, so there are never two.
 */
export class SlowLegs {
  private readonly set: Mirror;
  private readonly isOn: boolean;
  private readonly rule: SlowLegRule | undefined;
  private timer: Timer | null = null;
  /** The next look is too late for a read. */
  private isResting = false;
  private nowMs = 0;
  private passedMs = 0;
  private readonly slow = new WeakMap<Leg, Slow>();
  private readonly triedMs = new WeakMap<Leg, number>();
  private readonly beingTried = new WeakSet<Leg>();
  /** Where a client has read: there it is tried. */
  private sector = 0;
  private hasReads = false;
  private hasLate = false;
  private reads = 0;
  private spare = MOST_SPARE;

  constructor(set: Mirror, isOn: boolean, rule?: SlowLegRule) {
    this.set = set;
    this.isOn = isOn;
    this.rule = rule;
  }

  /** Something is being sent. */
  watch(isRead: boolean): void {
    if (this.timer !== null && !(this.isResting && isRead)) return;
    if (this.isOn && this.set.legs.length > 1) this.lookIn(isRead ? LOOK_MS : WRITE_LOOK_MS);
  }

  stop(): void {
    this.timer?.cancel();
    this.timer = null;
  }

  /** Also of one that was put out for that. */
  isSlow(leg: Leg): boolean {
    return this.isOut(leg) || this.slownessOf(leg) !== null;
  }

  /** What is told of a slow leg, with since when in the clock's time; null: nothing. */
  toldOf(leg: Leg): (Slowness & { readonly sinceMs: number }) | null {
    const slow = this.slow.get(leg);
    const slowness = this.slownessOf(leg);
    return slow?.isTold !== true || slowness === null
      ? null
      : { ...slowness, sinceMs: slow.sinceMs };
  }

  /** Until somebody has taken it in, or its device away. */
  private isOut(leg: Leg): boolean {
    return this.slow.get(leg)?.isOut === true && !leg.isActive && leg.device !== null;
  }

  private slownessOf(leg: Leg): Slowness | null {
    if (this.slow.get(leg)?.isOut !== false) return null;
    let worst: Slowness | null = null;
    for (const what of KINDS) {
      const than = this.fastest(what);
      if (than === null || leg[what] - than[what] < NOTICED_MS) continue;
      const times = Math.round(leg[what] / than[what]);
      if (worst === null || times > worst.times) worst = { times, than };
    }
    // It may be quick again, and not be believed yet.
    return worst === null || worst.times < 2 ? null : worst;
  }

  private lookIn(ms: number): void {
    this.timer?.cancel();
    this.isResting = ms > LOOK_MS;
    this.timer = this.set.clock.after(ms, this.look);
  }

  private readonly look = (): void => {
    this.timer = null;
    const { client, clock, legs } = this.set;
    const nowMs = clock.nowMs();
    this.passedMs = nowMs - this.nowMs;
    this.nowMs = nowMs;
    this.hasReads = false;
    this.hasLate = false;
    for (const leg of legs) leg.waitingMs = 0;
    client.eachInFlight(this.see);
    if (this.hasLate) this.askOthers();
    this.compare();
    const isAnyRead = legs.some(({ readAtMs }) => this.nowMs - readAtMs < TRY_MS);
    for (const leg of legs) {
      const isRead = (this.hasReads || isAnyRead) && isReadable(leg);
      if (isRead || this.isOut(leg)) this.tryNow(leg);
    }
    if (client.biosInFlight > 0) this.watch(this.hasReads || isAnyRead);
    else if (legs.some((leg) => this.isOut(leg))) this.lookIn(TRY_MS);
  };

  private readonly see = (bio: SentBio): void => {
    const { request } = bio;
    if (request?.op === REQ_OP.WRITE) this.seeWrite(bio);
    if (request === null || request.op !== REQ_OP.READ || request.loan === null) return;
    this.hasReads = true;
    const [region] = request.regions;
    const leg = region === undefined ? null : this.set.legOf(region.device);
    if (region !== undefined && leg !== null) this.sector = region.sector - leg.startSector;
    if (this.nowMs - bio.sentMs >= PATIENCE_MS) this.hasLate = true;
  };

  /** A leg that stands still ends none: what it has taken so far counts. */
  private seeWrite({ request, tag, sentMs }: SentBio): void {
    const device = request?.regions[tag]?.device;
    const leg = device === undefined ? null : this.set.legOf(device);
    if (leg === null) return;
    leg.waitingMs = Math.max(leg.waitingMs, this.nowMs - sentMs);
    if (leg.waitingMs >= TRY_MS) leg.writeMs = Math.max(leg.writeMs, leg.waitingMs);
  }

  private askOthers(): void {
    const { client, legs } = this.set;
    const reads = legs.reduce(
      (sum, { stats }) => sum + (stats.ops[REQ_OP.READ]?.latency.total ?? 0),
      0,
    );
    this.spare = Math.min(MOST_SPARE, this.spare + (reads - this.reads) / SHARE);
    this.reads = reads;
    client.giveUp((bio) => this.mayGo(bio), ERRNO.ETIMEDOUT);
  }

  /** A client's read, and some other leg would have answered it by now. */
  private mayGo({ request, tag, sentMs }: SentBio): boolean {
    if (request === null || request.op !== REQ_OP.READ || request.loan === null) return false;
    const waitedMs = this.nowMs - sentMs;
    const region = request.regions[tag];
    if (waitedMs < PATIENCE_MS || this.spare < 1 || region === undefined) return false;
    const leg = this.set.legOf(region.device);
    if (leg?.state !== 'in-sync') return false;
    const sector = region.sector - leg.startSector;
    const first = this.set.regionOf(sector);
    const last = this.set.regionOf(sector + region.count - 1);
    const isBetter = (other: Leg): boolean =>
      other !== leg &&
      isReadable(other) &&
      // One that is slow, too, is better than one that stands still, if it does not do so itself.
      (!other.isSlow || other.inFlight === 0) &&
      other.unsettled === 0 &&
      TIMES * other.readMs < waitedMs &&
      other.canRead(first, last);
    const better = this.set.legs.find(isBetter);
    if (better === undefined) return false;
    better.isSlow = false;
    this.spare -= 1;
    leg.isSlow = true;
    leg.readMs = Math.max(leg.readMs, waitedMs);
    // Until its device has ended it.
    leg.enter();
    return true;
  }

  private fastest(what: 'readMs' | 'writeMs'): Leg | null {
    let best: Leg | null = null;
    for (const leg of this.set.legs) {
      if (!isReadable(leg) || leg[what] === 0) continue;
      if (best === null || leg[what] < best[what]) best = leg;
    }
    return best;
  }

  private compare(): void {
    const reader = this.fastest('readMs')?.readMs ?? 0;
    const writer = this.fastest('writeMs')?.writeMs ?? 0;
    for (const leg of this.set.legs) {
      if (this.isOut(leg)) continue;
      if (isReadable(leg) && isSlower(leg.readMs, reader, LEAST_READ_MS)) leg.isSlow = true;
      const isSlow = leg.isSlow || isSlower(leg.writeMs, writer, NOTICED_MS);
      if (isSlow && isReadable(leg)) this.tellSlow(leg);
      else if (this.slow.has(leg)) this.forget(leg);
    }
  }

  private tellSlow(leg: Leg): void {
    const known = this.slow.get(leg);
    if (known === undefined) {
      const sinceMs = this.nowMs;
      this.slow.set(leg, { sinceMs, goodTries: 0, isTold: false, tooSlowMs: 0, isOut: false });
      return;
    }
    const slowness = this.slownessOf(leg);
    if (slowness === null) {
      known.tooSlowMs = 0;
      return;
    }
    const { times, than } = slowness;
    // Time in which nothing was asked of it says nothing.
    const passedMs = Math.min(this.passedMs, TRY_MS);
    known.tooSlowMs = times >= (this.rule?.times ?? Infinity) ? known.tooSlowMs + passedMs : 0;
    const slowdown = { factor: times, fasterLeg: than.name };
    if (
      this.mayPutOut(leg, known.tooSlowMs) &&
      this.set.expel(leg, { code: 'ejected-as-slow', ...slowdown })
    ) {
      this.slow.set(leg, { ...known, goodTries: 0, isTold: false, isOut: true });
      if (leg.waitingMs >= TRY_MS) giveUpBios(this.set, leg, 'the leg is too slow');
      return;
    }
    if (known.isTold || this.nowMs - known.sinceMs < TOLD_MS) return;
    known.isTold = true;
    this.set.emit({ kind: 'leg-slow', leg: leg.name, ...slowdown });
  }

  private mayPutOut(leg: Leg, tooSlowMs: number): boolean {
    if (this.rule === undefined || tooSlowMs < this.rule.ms) return false;
    // Clients would wait for it all the more.
    if (leg.mayStartAlone) return false;
    const areOthersWhole = this.set.legs.every(
      (other) => other === leg || (other.shownState === 'in-sync' && !other.isAway),
    );
    return areOthersWhole && !isLastCopyOfSome(this.set, leg);
  }

  private forget(leg: Leg): void {
    const isTold = this.slow.get(leg)?.isTold === true;
    this.slow.delete(leg);
    leg.isSlow = false;
    // Else it is out, which was told.
    if (isTold && leg.isActive) this.set.emit({ kind: 'leg-latency-recovered', leg: leg.name });
  }

  /** Of a leg that nobody reads nothing would be known: by a read of our own no client waits. */
  private tryNow(leg: Leg): void {
    if (this.beingTried.has(leg)) return;
    const isPromising = (this.slow.get(leg)?.goodTries ?? 0) > 0 && !this.isOut(leg);
    const sinceMs = Math.max(
      this.triedMs.get(leg) ?? -Infinity,
      leg.isSlow ? -Infinity : leg.readAtMs,
    );
    if (!isPromising && this.nowMs - sinceMs < TRY_MS) return;
    this.triedMs.set(leg, this.nowMs);
    const sentMs = this.set.clock.nowMs();
    const { reach, legErrors, blockSectors, clock } = this.set;
    const sector = this.isOut(leg) ? 0 : this.sector;
    const isSent = reach.tryRead(leg, sector, (errno) => {
      this.beingTried.delete(leg);
      if (errno === ERRNO.OK) this.judge(leg, clock.nowMs() - sentMs);
      else if (leg.isActive) legErrors.noteReadError(leg, sector, blockSectors, errno);
      // One that is out and cannot be asked is no longer ours to judge.
      else this.slow.delete(leg);
    });
    if (isSent) this.beingTried.add(leg);
  }

  private judge(leg: Leg, tookMs: number): void {
    const slow = this.slow.get(leg);
    if (slow === undefined || !(leg.isSlow || slow.isOut)) return;
    const best = this.fastest('readMs');
    const isGood = best === null || best === leg || !isSlower(tookMs, best.readMs, LEAST_READ_MS);
    slow.goodTries = isGood ? slow.goodTries + 1 : 0;
    if (slow.goodTries < GOOD_TRIES) return;
    slow.goodTries = 0;
    if (slow.isOut) this.slow.delete(leg);
    leg.isSlow = false;
    leg.readMs = tookMs;
  }
}

function isReadable({ state, isAway, writeMostly, device }: Leg): boolean {
  return state === 'in-sync' && !isAway && !writeMostly && device !== null;
}

function isSlower(ms: number, fastestMs: number, leastMs: number): boolean {
  return fastestMs > 0 && ms > TIMES * fastestMs && ms > fastestMs + leastMs;
}
