/*
 * Ejects a leg of a RAID 1 mirror that does not respond in time, so that client requests complete
 * without that leg (invariant I14: one stuck leg delays a request only for a bounded time).
 *
 * A request that timed out may still be executed later (invariant D5). Its bios are therefore only
 * abandoned: the buffers stay reserved, and the leg cannot be re-added, until the device has
 * completed all of them (`Leg.inFlight`).
 *
 * A single timer checks all bios in flight, and runs only while there are any. An overdue bio
 * ejects its leg only with evidence that another reachable in-sync leg is doing better:
 *
 *     the same request on the other leg   the overdue leg is ejected
 *     succeeded                           one timeout after that success
 *     failed                              after EXTENDED_TIMEOUT_FACTOR timeouts
 *     was not sent there                  once the other leg responds after the deadline
 *     is still in flight                  not yet, because both legs are late
 *
 * A timeout never ejects the last in-sync leg, or a leg with the only good copy of some data. The
 * overdue bios of a leg that has already been ejected are abandoned without further conditions.
 *
 * The timeout exists for the clients. While only background work waits, an active local leg gets
 * BACKGROUND_TIMEOUT_FACTOR timeouts (invariant I21). As soon as a client waits too, for example for
 * the range lock of a resync, the normal timeout applies, counted from the bio's submission. A remote
 * leg gets no extra time, because its silence may mean that another host is taking over.
 *
 * Two kinds of time do not count toward a timeout:
 *
 * - A page cache can absorb more data than its disk can write within one timeout. The timeout of
 *   every operation except READ therefore restarts whenever the disk is seen to make progress. The
 *   same holds for a disk that is working through a queue of verified discards.
 * - After the process or its virtual machine has been paused, the clock has advanced but the
 *   completions have not been collected yet. Such pauses are subtracted.
 */

import { getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { REQ_OP } from '../../block/op.ts';
import type { InFlightBio } from '../../dm-io/client.ts';
import type { IoRegion } from '../../dm-io/region.ts';
import type { DmIoRequest } from '../../dm-io/request.ts';
import { holdsLastCopy } from './last-copy.ts';
import type { Leg } from './leg.ts';
import type { LegMonitorContext } from '../state.ts';

/**
 * The number of checks per timeout. An overdue bio is therefore detected at most an eighth of a
 * timeout late.
 */
const CHECKS_PER_TIMEOUT = 8;
/**
 * Multiplies the timeout if the same request has failed on the other leg. The late leg is then the
 * better of the two if it responds after all, as after a controller reset. The wait is still
 * bounded because the leg may be dead.
 */
const EXTENDED_TIMEOUT_FACTOR = 4;
/**
 * Gives five minutes by default. A desktop disk retries a bad sector for up to two minutes, and an SMR
 * disk pauses for about one.
 */
export const BACKGROUND_TIMEOUT_FACTOR = 10;

interface OverdueBio {
  readonly leg: Leg;
  readonly bio: InFlightBio;
}

/** Detects and handles the timeouts of one mirror. */
export class LegTimeoutMonitor {
  private readonly mirror: LegMonitorContext;
  private readonly pauses = new ProcessPauses();
  private nextCheckMs = 0;
  private timer: Timer | null = null;
  private isStopped = false;
  private nowMs = 0;

  constructor(mirror: LegMonitorContext) {
    this.mirror = mirror;
  }

  /** True if `arm` must not be called, because the timer is running or the monitor has stopped. */
  get isArmed(): boolean {
    return this.timer !== null || this.isStopped;
  }

  arm(): void {
    const periodMs = this.getCheckPeriodMs();
    if (periodMs === 0) return;
    this.nextCheckMs = this.mirror.clock.nowMs() + periodMs;
    this.timer = this.mirror.clock.after(periodMs, this.checkTimeouts);
  }

  /** Schedules the next check again after the timeouts have changed. */
  rearm(): void {
    this.timer?.cancel();
    this.timer = null;
    if (!this.isStopped) this.arm();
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
    // Rearm the timer if bios are still in flight, unless it is armed already. It can be, because
    // resubmitting an abandoned request to another leg arms the timer.
    if (this.mirror.ioClient.biosInFlight > 0 && !this.isArmed) this.arm();
  };

  private getCheckPeriodMs(): number {
    let minTimeoutMs = Infinity;
    for (const { timeoutMs } of this.mirror.legs) {
      if (timeoutMs > 0 && timeoutMs < minTimeoutMs) minTimeoutMs = timeoutMs;
    }
    return minTimeoutMs === Infinity ? 0 : minTimeoutMs / CHECKS_PER_TIMEOUT;
  }

  private readonly pollProgress = (bio: InFlightBio): void => {
    const device = getBioDevice(bio);
    const leg = device === null ? null : this.mirror.findLegByDevice(device);
    const { nowMs } = this;
    if (leg === null || leg.timeoutMs === 0 || leg.latency.progressPolledMs === nowMs) return;
    if (nowMs - bio.submittedMs < leg.timeoutMs / CHECKS_PER_TIMEOUT) return;
    leg.latency.sampleProgress(device?.progress?.() ?? 0, nowMs, leg.timeoutMs);
  };

  /**
   * Ejects each leg with overdue bios and abandons its bios. A leg that cannot be ejected keeps its
   * bios and is marked as unreachable, which starts probe reads on the other legs (heartbeat.ts).
   */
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

  private listOverdueBios(): readonly OverdueBio[] {
    const overdue: OverdueBio[] = [];
    const hasWaiters = this.mirror.pollWaiters();
    this.mirror.ioClient.forEachInFlight((bio) => {
      const device = getBioDevice(bio);
      const leg = device === null ? null : this.mirror.findLegByDevice(device);
      if (leg === null) return;
      const mayTakeLonger = !hasWaiters && leg.isActive && device?.remote === undefined;
      const factor = mayTakeLonger ? BACKGROUND_TIMEOUT_FACTOR : 1;
      if (this.hasTimedOut(leg, bio.request, bio.submittedMs, factor)) overdue.push({ leg, bio });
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

  /**
   * Returns true if `factor` times the leg's timeout has elapsed since `fromMs`, allowing for
   * writeback progress and process pauses. Always returns false for a leg without a timeout.
   */
  private hasTimedOut(leg: Leg, request: DmIoRequest | null, fromMs: number, factor = 1): boolean {
    const sinceMs =
      request?.op === REQ_OP.READ ? fromMs : Math.max(fromMs, leg.latency.lastProgressMs);
    if (leg.timeoutMs === 0 || this.nowMs - sinceMs < factor * leg.timeoutMs) return false;
    return this.nowMs - sinceMs - this.pauses.totalMsSince(sinceMs) >= factor * leg.timeoutMs;
  }

  private listOtherReachableLegs(leg: Leg): readonly Leg[] {
    return this.mirror.legs.filter(
      (other) => other !== leg && other.state === 'in-sync' && !other.health.isUnreachable,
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

  /**
   * Returns true if another leg is doing better than the leg of the overdue bio, according to the
   * table above.
   */
  private isLegAtFault(
    { leg, bio: { request, submittedMs } }: OverdueBio,
    inFlightRegions: ReadonlySet<IoRegion>,
  ): boolean {
    if (request === null) return false;
    return this.listOtherReachableLegs(leg).some((other) => {
      const status = getLegIoStatus(other, request, inFlightRegions);
      if (status === 'failed')
        return this.hasTimedOut(leg, request, submittedMs, EXTENDED_TIMEOUT_FACTOR);
      // If the other leg has no part in the request, blame the overdue leg only if the other leg
      // has responded since the request's timeout expired. Otherwise the other leg may be just as
      // unresponsive, and `LegHeartbeat` sends a probe to find out.
      if (status === 'none') return other.latency.lastResponseMs >= submittedMs + leg.timeoutMs;
      // If the other leg has completed its part, measure the timeout from that completion, because
      // both legs may be slow.
      return (
        status === 'done' && this.hasTimedOut(leg, request, getLegCompletionMs(other, request))
      );
    });
  }
}

/**
 * Stops waiting for all bios in flight on an ejected leg. A remote leg's connection is aborted with
 * the message `reason`. The bios of a local leg cannot be canceled, so their requests continue with
 * TIMED_OUT for this leg.
 */
function abandonLegBios(
  { ioClient, legErrors }: LegMonitorContext,
  leg: Leg,
  reason: string,
): void {
  const { device } = leg;
  if (device === null) return;
  if (device.remote !== undefined) {
    device.remote.abort(reason);
    return;
  }
  // Count each bio that is about to be abandoned as in flight, so that the leg stays busy until the
  // device responds.
  ioClient.forEachInFlight((bio) => {
    if (getBioDevice(bio) === device) leg.beginIo();
  });
  ioClient.abandon(device, ERRNO.TIMED_OUT);
  // Do not wait for the results of the reads, because the daemon may restart before they arrive.
  ioClient.forEachAbandoned(device, ({ op, sector, sectors }) => {
    if (op === REQ_OP.READ) legErrors.rewriteAfterReAdd(leg, sector, sectors, ERRNO.TIMED_OUT);
  });
}

function getLegIoStatus(
  leg: Leg,
  request: DmIoRequest,
  inFlightRegions: ReadonlySet<IoRegion>,
): 'none' | 'done' | 'failed' | 'pending' {
  let status: 'none' | 'done' | 'failed' = 'none';
  for (let i = 0; i < request.regionCount; i += 1) {
    const region = getItem(request.regions, i);
    if (region.device !== leg.device) continue;
    if (i >= request.dispatchIndex || inFlightRegions.has(region)) return 'pending';
    if (status !== 'failed') status = request.errorBits.test(i) ? 'failed' : 'done';
  }
  return status;
}

function getLegCompletionMs(leg: Leg, { regions, regionCount }: DmIoRequest): number {
  let endMs = 0;
  for (let i = 0; i < regionCount; i += 1) {
    const region = getItem(regions, i);
    if (region.device === leg.device) endMs = Math.max(endMs, region.completedMs);
  }
  return endMs;
}

function getBioDevice({ request, tag }: InFlightBio): Leg['device'] {
  return request === null ? null : getItem(request.regions, tag).device;
}

/**
 * The number of pauses to remember. A bio that has outlasted more pauses than this is overdue in
 * any case.
 */
const MAX_PAUSES = 16;

/**
 * Records the intervals in which this process did not run, because the process or its machine was
 * paused.
 */
class ProcessPauses {
  private intervals: { readonly startMs: number; readonly endMs: number }[] = [];

  add(startMs: number, endMs: number): void {
    this.intervals.push({ startMs, endMs });
    if (this.intervals.length > MAX_PAUSES) this.intervals.shift();
  }

  totalMsSince(sinceMs: number): number {
    let totalMs = 0;
    for (const { startMs, endMs } of this.intervals) {
      if (endMs > sinceMs) totalMs += endMs - Math.max(startMs, sinceMs);
    }
    return totalMs;
  }
}
