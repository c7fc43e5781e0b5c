import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { REQ_OP } from '../../block/op.ts';
import type { SentBio } from '../../dm-io/client.ts';
import type { IoRegion } from '../../dm-io/region.ts';
import type { DmIoRequest } from '../../dm-io/request.ts';
import { isLastCopyOfSome } from './last-copy.ts';
import type { Leg } from './leg.ts';
import type { Mirror } from '../state.ts';

/** A late bio is seen so many times within its leg's time-out, so it is late by less than one of these. */
const LOOKS = 8;
/**
 * Where the other leg has failed its part, this one is the better of the two if it answers after all, as
 * when a controller is reset: it gets as many time-outs. Not for ever, for it may be dead.
 */
const PATIENCE = 4;

/** A bio under way for longer than its leg's time-out. */
interface Overdue {
  readonly leg: Leg;
  readonly bio: SentBio;
}

/**
 * Law D5 and I14: a leg that does not answer in time is taken out, and its requests go on without it.
 * They may still land. So their memory is nobody else's, and the leg does not come back, until the
 * device has ended each of them (`Leg.inFlight`).
 *
 * One timer looks at all that is under way; there is none for each request, and none without any.
 *
 * | the overdue bio is of        | the leg is taken out if                                             |
 * |------------------------------|---------------------------------------------------------------------|
 * | a leg that is out already    | its bios are given up at once                                       |
 * | a request to a member too    | that has done its part, a time-out ago: the others only wait for it |
 * |                              | that has failed its part: after PATIENCE time-outs                  |
 * | a request to no other member | another member has answered something since the time-out            |
 *
 * Never the last member, never the only copy of some region. A request that all legs are late with waits:
 * nobody could answer it. A member that is out of reach is no better than a late one, and counts as no other.
 *
 * A page cache takes more at once than a disk writes in a time-out. So while the disk is seen to get on, whoever waits
 * for it to be written waits: for all but a READ the time-out begins anew.
 *
 * Time in which nobody looked does not count: a process that was stopped, or a machine, finds what has ended
 * meanwhile only after its clock.
 */
export class LegTimeout {
  private readonly set: Mirror;
  private readonly pauses = new Pauses();
  private dueMs = 0;
  private timer: Timer | null = null;
  private isStopped = false;
  /** Of a look. */
  private nowMs = 0;

  constructor(set: Mirror) {
    this.set = set;
  }

  get isArmed(): boolean {
    return this.timer !== null || this.isStopped;
  }

  arm(): void {
    const periodMs = this.periodMs();
    if (periodMs === 0) return;
    this.dueMs = this.set.clock.nowMs() + periodMs;
    this.timer = this.set.clock.after(periodMs, this.look);
  }

  stop(): void {
    this.isStopped = true;
    this.timer?.cancel();
    this.timer = null;
  }

  private readonly look = (): void => {
    this.timer = null;
    const nowMs = this.set.clock.nowMs();
    if (nowMs - this.dueMs > this.periodMs()) this.pauses.add(this.dueMs, nowMs);
    this.nowMs = nowMs;
    this.set.client.eachInFlight(this.askIfSlow);
    this.takeOut();
    // What was given up on may have been sent again, to another leg: then the timer is armed already.
    if (this.set.client.biosInFlight > 0 && !this.isArmed) this.arm();
  };

  /** 0: no leg has a time-out. */
  private periodMs(): number {
    let shortest = Infinity;
    for (const { timeoutMs } of this.set.legs) {
      if (timeoutMs > 0 && timeoutMs < shortest) shortest = timeoutMs;
    }
    return shortest === Infinity ? 0 : shortest / LOOKS;
  }

  /** From the second look on that a bio is under way, its leg is asked whether it gets on. */
  private readonly askIfSlow = (bio: SentBio): void => {
    const device = deviceOf(bio);
    const leg = device === null ? null : this.set.legOf(device);
    const { nowMs } = this;
    if (leg === null || leg.timeoutMs === 0 || leg.askedMs === nowMs) return;
    if (nowMs - bio.sentMs < leg.timeoutMs / LOOKS) return;
    const progress = device?.progress?.() ?? 0;
    // What it has done while nobody waited for long says nothing.
    const isFirst = nowMs - leg.askedMs >= leg.timeoutMs;
    if (!isFirst && progress !== leg.progress) leg.gotOnMs = nowMs;
    leg.progress = progress;
    leg.askedMs = nowMs;
  };

  private takeOut(): void {
    const overdue = this.overdue();
    if (overdue.length === 0) return;
    const open = this.openRegions();
    for (const leg of new Set(overdue.map((late) => late.leg))) {
      const reason = { code: 'timeout', timeoutMs: leg.timeoutMs } as const;
      if (
        leg.isActive &&
        !(this.mayGo(leg, overdue, open) && this.set.legErrors.timeOut(leg, reason))
      ) {
        this.set.reach.late(leg, reason);
        continue;
      }
      giveUpBios(this.set, leg, `no response within ${leg.timeoutMs / 1000} s`);
    }
  }

  /** The oldest first. */
  private overdue(): readonly Overdue[] {
    const overdue: Overdue[] = [];
    this.set.client.eachInFlight((bio) => {
      const device = deviceOf(bio);
      const leg = device === null ? null : this.set.legOf(device);
      if (leg !== null && this.isOver(leg, bio.request, bio.sentMs)) overdue.push({ leg, bio });
    });
    return overdue.sort((a, b) => a.bio.sentMs - b.bio.sentMs);
  }

  private openRegions(): ReadonlySet<IoRegion> {
    const open = new Set<IoRegion>();
    this.set.client.eachInFlight(({ request, tag }) => {
      const region = request?.regions[tag];
      if (region !== undefined) open.add(region);
    });
    return open;
  }

  /** The leg's time-out has passed since then, so many times. */
  private isOver(leg: Leg, request: DmIoRequest | null, fromMs: number, times = 1): boolean {
    const sinceMs = request?.op === REQ_OP.READ ? fromMs : Math.max(fromMs, leg.gotOnMs);
    if (leg.timeoutMs === 0 || this.nowMs - sinceMs < times * leg.timeoutMs) return false;
    return this.nowMs - sinceMs - this.pauses.since(sinceMs) >= times * leg.timeoutMs;
  }

  /** Who is out of reach is no better than a leg that is silent. */
  private othersOf(leg: Leg): readonly Leg[] {
    return this.set.legs.filter(
      (other) => other !== leg && other.state === 'in-sync' && !other.isAway,
    );
  }

  private mayGo(leg: Leg, overdue: readonly Overdue[], open: ReadonlySet<IoRegion>): boolean {
    if (isLastCopyOfSome(this.set, leg)) return false;
    return overdue.some((late) => late.leg === leg && this.isDueTo(late, open));
  }

  /** It is the leg that the request waits for, and not all that could answer it. */
  private isDueTo(
    { leg, bio: { request, sentMs } }: Overdue,
    open: ReadonlySet<IoRegion>,
  ): boolean {
    if (request === null) return false;
    return this.othersOf(leg).some((other) => {
      const part = partOf(other, request, open);
      if (part === 'failed') return this.isOver(leg, request, sentMs, PATIENCE);
      // Both may be silent: `LegReach` asks.
      if (part === 'none') return other.answeredMs >= sentMs + leg.timeoutMs;
      // Both may be slow: this one is late when the other has been waiting for it.
      return part === 'done' && this.isOver(leg, request, endOf(other, request));
    });
  }
}

/** Nobody waits any more for what is under way at the leg, which is out. */
export function giveUpBios({ client }: Mirror, leg: Leg, why: string): void {
  const { device } = leg;
  if (device === null) return;
  if (device.distant !== undefined) {
    device.distant.giveUp(why);
    return;
  }
  // Each keeps the leg busy until it has ended.
  client.eachInFlight((bio) => {
    if (deviceOf(bio) === device) leg.enter();
  });
  client.abandon(device, ERRNO.ETIMEDOUT);
}

/** Of what the request asks of the leg. */
function partOf(
  leg: Leg,
  request: DmIoRequest,
  open: ReadonlySet<IoRegion>,
): 'none' | 'done' | 'failed' | 'open' {
  let part: 'none' | 'done' | 'failed' = 'none';
  for (let i = 0; i < request.regionCount; i += 1) {
    const region = request.regions[i];
    if (region?.device !== leg.device) continue;
    if (i >= request.dispatchIndex || open.has(region)) return 'open';
    if (part !== 'failed') part = request.errorBits.test(i) ? 'failed' : 'done';
  }
  return part;
}

/** When the leg has done what the request asks of it. */
function endOf(leg: Leg, { regions, regionCount }: DmIoRequest): number {
  let endMs = 0;
  for (let i = 0; i < regionCount; i += 1) {
    const region = regions[i];
    if (region?.device === leg.device) endMs = Math.max(endMs, region?.endedMs ?? 0);
  }
  return endMs;
}

function deviceOf({ request, tag }: SentBio): Leg['device'] {
  return request?.regions[tag]?.device ?? null;
}

/** Older ones are forgotten: what is still under way since then is late by any measure. */
const MOST = 16;

/** When this process did nothing: stopped, or on a machine that was. */
export class Pauses {
  private all: { readonly startMs: number; readonly endMs: number }[] = [];

  /** It has just ended. */
  add(startMs: number, endMs: number): void {
    this.all.push({ startMs, endMs });
    if (this.all.length > MOST) this.all.shift();
  }

  /** Milliseconds of them since then. */
  since(sinceMs: number): number {
    let sum = 0;
    for (const { startMs, endMs } of this.all) {
      if (endMs > sinceMs) sum += endMs - Math.max(startMs, sinceMs);
    }
    return sum;
  }
}
