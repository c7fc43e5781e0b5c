import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { REQ_OP } from '../../block/op.ts';
import type { InFlightBio } from '../../dm-io/client.ts';
import type { IoRegion } from '../../dm-io/region.ts';
import type { DmIoRequest } from '../../dm-io/request.ts';
import { holdsLastCopy } from './last-copy.ts';
import type { Leg } from './leg.ts';
import type { Mirror } from '../state.ts';

/** A late bio is seen so many times within its leg's time-out, so it is late by less than one of these. */
const CHECKS_PER_TIMEOUT = 8;
/**
 * Where the other leg has failed its part, this one is the better of the two if it answers after all, as
 * when a controller is reset: it gets as many time-outs. Not for ever, for it may be dead.
 */
const EXTENDED_TIMEOUT_FACTOR = 4;

/** A bio under way for longer than its leg's time-out. */
interface OverdueBio {
  readonly leg: Leg;
  readonly bio: InFlightBio;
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
export class LegTimeoutMonitor {
  private readonly mirror: Mirror;
  private readonly pauses = new ProcessPauses();
  private nextCheckMs = 0;
  private timer: Timer | null = null;
  private isStopped = false;
  /** Of a look. */
  private nowMs = 0;

  constructor(mirror: Mirror) {
    this.mirror = mirror;
  }

  get isArmed(): boolean {
    return this.timer !== null || this.isStopped;
  }

  arm(): void {
    const periodMs = this.getCheckPeriodMs();
    if (periodMs === 0) return;
    this.nextCheckMs = this.mirror.clock.nowMs() + periodMs;
    this.timer = this.mirror.clock.after(periodMs, this.checkTimeouts);
  }

  stop(): void {
    this.isStopped = true;
    this.timer?.cancel();
    this.timer = null;
  }

  private readonly checkTimeouts = (): void => {
    this.timer = null;
    const nowMs = this.mirror.clock.nowMs();
    if (nowMs - this.nextCheckMs > this.getCheckPeriodMs())
      this.pauses.add(this.nextCheckMs, nowMs);
    this.nowMs = nowMs;
    this.mirror.ioClient.forEachInFlight(this.pollProgress);
    this.ejectOverdueLegs();
    // What was given up on may have been sent again, to another leg: then the timer is armed already.
    if (this.mirror.ioClient.biosInFlight > 0 && !this.isArmed) this.arm();
  };

  /** 0: no leg has a time-out. */
  private getCheckPeriodMs(): number {
    let minTimeoutMs = Infinity;
    for (const { timeoutMs } of this.mirror.legs) {
      if (timeoutMs > 0 && timeoutMs < minTimeoutMs) minTimeoutMs = timeoutMs;
    }
    return minTimeoutMs === Infinity ? 0 : minTimeoutMs / CHECKS_PER_TIMEOUT;
  }

  /** From the second look on that a bio is under way, its leg is asked whether it gets on. */
  private readonly pollProgress = (bio: InFlightBio): void => {
    const device = getBioDevice(bio);
    const leg = device === null ? null : this.mirror.findLegByDevice(device);
    const { nowMs } = this;
    if (leg === null || leg.timeoutMs === 0 || leg.progressPolledMs === nowMs) return;
    if (nowMs - bio.submittedMs < leg.timeoutMs / CHECKS_PER_TIMEOUT) return;
    const progress = device?.progress?.() ?? 0;
    // What it has done while nobody waited for long says nothing.
    const isFirstSample = nowMs - leg.progressPolledMs >= leg.timeoutMs;
    if (!isFirstSample && progress !== leg.progress) leg.lastProgressMs = nowMs;
    leg.progress = progress;
    leg.progressPolledMs = nowMs;
  };

  private ejectOverdueLegs(): void {
    const overdue = this.listOverdueBios();
    if (overdue.length === 0) return;
    const inFlightRegions = this.listInFlightRegions();
    for (const leg of new Set(overdue.map((entry) => entry.leg))) {
      const reason = { code: 'timeout', timeoutMs: leg.timeoutMs } as const;
      if (
        leg.isActive &&
        !(
          this.canEject(leg, overdue, inFlightRegions) &&
          this.mirror.legErrors.handleTimeout(leg, reason)
        )
      ) {
        this.mirror.heartbeat.onTimeout(leg, reason);
        continue;
      }
      abandonLegBios(this.mirror, leg, `no response within ${leg.timeoutMs / 1000} s`);
    }
  }

  /** The oldest first. */
  private listOverdueBios(): readonly OverdueBio[] {
    const overdue: OverdueBio[] = [];
    this.mirror.ioClient.forEachInFlight((bio) => {
      const device = getBioDevice(bio);
      const leg = device === null ? null : this.mirror.findLegByDevice(device);
      if (leg !== null && this.hasTimedOut(leg, bio.request, bio.submittedMs))
        overdue.push({ leg, bio });
    });
    return overdue.sort((a, b) => a.bio.submittedMs - b.bio.submittedMs);
  }

  private listInFlightRegions(): ReadonlySet<IoRegion> {
    const inFlightRegions = new Set<IoRegion>();
    this.mirror.ioClient.forEachInFlight(({ request, tag }) => {
      const region = request?.regions[tag];
      if (region !== undefined) inFlightRegions.add(region);
    });
    return inFlightRegions;
  }

  /** The leg's time-out has passed since then, so many times. */
  private hasTimedOut(leg: Leg, request: DmIoRequest | null, fromMs: number, factor = 1): boolean {
    const sinceMs = request?.op === REQ_OP.READ ? fromMs : Math.max(fromMs, leg.lastProgressMs);
    if (leg.timeoutMs === 0 || this.nowMs - sinceMs < factor * leg.timeoutMs) return false;
    return this.nowMs - sinceMs - this.pauses.totalMsSince(sinceMs) >= factor * leg.timeoutMs;
  }

  /** Who is out of reach is no better than a leg that is silent. */
  private listOtherReachableLegs(leg: Leg): readonly Leg[] {
    return this.mirror.legs.filter(
      (other) => other !== leg && other.state === 'in-sync' && !other.isUnreachable,
    );
  }

  private canEject(
    leg: Leg,
    overdue: readonly OverdueBio[],
    inFlightRegions: ReadonlySet<IoRegion>,
  ): boolean {
    if (holdsLastCopy(this.mirror, leg)) return false;
    return overdue.some((entry) => entry.leg === leg && this.isLegAtFault(entry, inFlightRegions));
  }

  /** It is the leg that the request waits for, and not all that could answer it. */
  private isLegAtFault(
    { leg, bio: { request, submittedMs } }: OverdueBio,
    inFlightRegions: ReadonlySet<IoRegion>,
  ): boolean {
    if (request === null) return false;
    return this.listOtherReachableLegs(leg).some((other) => {
      const status = getLegIoStatus(other, request, inFlightRegions);
      if (status === 'failed')
        return this.hasTimedOut(leg, request, submittedMs, EXTENDED_TIMEOUT_FACTOR);
      // Both may be silent: `LegHeartbeat` asks.
      if (status === 'none') return other.lastResponseMs >= submittedMs + leg.timeoutMs;
      // Both may be slow: this one is late when the other has been waiting for it.
      return (
        status === 'done' && this.hasTimedOut(leg, request, getLegCompletionMs(other, request))
      );
    });
  }
}

/** Nobody waits any more for what is under way at the leg, which is out. */
export function abandonLegBios({ ioClient }: Mirror, leg: Leg, reason: string): void {
  const { device } = leg;
  if (device === null) return;
  if (device.remote !== undefined) {
    device.remote.abort(reason);
    return;
  }
  // Each keeps the leg busy until it has ended.
  ioClient.forEachInFlight((bio) => {
    if (getBioDevice(bio) === device) leg.beginIo();
  });
  ioClient.abandon(device, ERRNO.ETIMEDOUT);
}

/** Of what the request asks of the leg. */
function getLegIoStatus(
  leg: Leg,
  request: DmIoRequest,
  inFlightRegions: ReadonlySet<IoRegion>,
): 'none' | 'done' | 'failed' | 'open' {
  let status: 'none' | 'done' | 'failed' = 'none';
  for (let i = 0; i < request.regionCount; i += 1) {
    const region = request.regions[i];
    if (region?.device !== leg.device) continue;
    if (i >= request.dispatchIndex || inFlightRegions.has(region)) return 'open';
    if (status !== 'failed') status = request.errorBits.test(i) ? 'failed' : 'done';
  }
  return status;
}

/** When the leg has done what the request asks of it. */
function getLegCompletionMs(leg: Leg, { regions, regionCount }: DmIoRequest): number {
  let endMs = 0;
  for (let i = 0; i < regionCount; i += 1) {
    const region = regions[i];
    if (region?.device === leg.device) endMs = Math.max(endMs, region?.completedMs ?? 0);
  }
  return endMs;
}

function getBioDevice({ request, tag }: InFlightBio): Leg['device'] {
  return request?.regions[tag]?.device ?? null;
}

/** Older ones are forgotten: what is still under way since then is late by any measure. */
const MAX_PAUSES = 16;

/** When this process did nothing: stopped, or on a machine that was. */
export class ProcessPauses {
  private intervals: { readonly startMs: number; readonly endMs: number }[] = [];

  /** It has just ended. */
  add(startMs: number, endMs: number): void {
    this.intervals.push({ startMs, endMs });
    if (this.intervals.length > MAX_PAUSES) this.intervals.shift();
  }

  /** Milliseconds of them since then. */
  totalMsSince(sinceMs: number): number {
    let totalMs = 0;
    for (const { startMs, endMs } of this.intervals) {
      if (endMs > sinceMs) totalMs += endMs - Math.max(startMs, sinceMs);
    }
    return totalMs;
  }
}
