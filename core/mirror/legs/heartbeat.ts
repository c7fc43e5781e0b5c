/*
 * Tracks which legs of a RAID 1 mirror respond, by sending probe reads of one block.
 *
 * An unresponsive leg is ejected only once another leg has responded, because otherwise the fault
 * may affect all legs alike. While no in-sync leg responds, the mirror keeps all of them and waits,
 * but emits `leg-failed` events to alert the operator. Remote legs are also probed periodically,
 * because an idle mirror would not notice that a server has gone.
 */

import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import type { Leg } from './leg.ts';
import { readSectors } from '../format/read.ts';
import type { LegMonitorContext, MirrorBase } from '../state.ts';
import type { LegReason } from '../../base/reasons.ts';
import { runTaskNow } from '../../block/task.ts';

const HEARTBEAT_INTERVAL_MS = 5000;

const NOOP = (): void => undefined;

/** Probes the legs of one mirror, and reports outages that affect all of them. */
export class LegHeartbeat {
  /** The number of successful probes that have only checked whether a leg responds. */
  beats = 0;
  /** The probes in flight that a command has sent (probe.ts). */
  commandProbes = 0;
  private readonly mirror: LegMonitorContext;
  private timer: Timer | null = null;
  /** True while the mirror is suspended or stopped. No probes are sent then. */
  private isPaused = false;
  private probesInFlight = 0;
  private onDrained = NOOP;
  /** The legs that have been reported as failed although the mirror kept them. */
  private readonly reportedLegs = new Set<Leg>();

  constructor(mirror: LegMonitorContext) {
    this.mirror = mirror;
  }

  /**
   * Starts the periodic timer if the mirror has a remote leg or a reported outage. A healthy mirror
   * of local legs needs no timer.
   */
  arm(): void {
    const isNeeded = this.reportedLegs.size > 0 || this.mirror.legs.some(isRemote);
    if (!isNeeded || this.timer !== null || this.isPaused) return;
    this.timer = this.mirror.clock.after(HEARTBEAT_INTERVAL_MS, () => {
      this.timer = null;
      this.reportRecoveredLegs();
      this.probeLegs();
      this.arm();
    });
  }

  /** Stops probing, and calls `done` once no probe is in flight. */
  pause(done: () => void = NOOP): void {
    this.isPaused = true;
    this.timer?.cancel();
    this.timer = null;
    if (this.probesInFlight === 0) done();
    else this.onDrained = done;
  }

  resume(): void {
    this.isPaused = false;
    this.onDrained = NOOP;
    this.arm();
  }

  /**
   * Handles a leg that timed out but could not be ejected. Marks the leg as unreachable, and probes
   * the other legs to find out whether they respond.
   */
  onTimeout(leg: Leg, reason: LegReason): void {
    this.markUnreachable(leg, reason);
    this.probeLegs();
  }

  /**
   * Marks an active leg that has timed out or lost its connection as unreachable, and schedules
   * probes. If no in-sync leg is reachable any more, reports each unreachable leg once.
   */
  markUnreachable(leg: Leg, reason: LegReason): void {
    if (leg.health.isUnreachable) return;
    leg.health.onContactLost();
    const { log, name } = this.mirror;
    log.warn({ device: name, leg: leg.name, reason: reason.code }, 'leg is not responding');
    for (const unreachable of listLegsIfAllUnreachable(this.mirror)) {
      if (this.reportedLegs.has(unreachable)) continue;
      this.reportedLegs.add(unreachable);
      if (unreachable.health.reason === null) unreachable.health.onFailure(reason);
      this.mirror.emit({ kind: 'leg-failed', leg: unreachable.name, cause: reason, isKept: true });
    }
    this.arm();
    this.mirror.loop.defer({ complete: () => this.probeLegs() });
  }

  /**
   * Clears the error status and emits `leg-in-sync` for each reported leg that responds again and
   * is fully in sync. This runs from the timer and not at the first response, so that a flapping
   * server does not cause a flood of events.
   */
  private reportRecoveredLegs(): void {
    for (const leg of this.reportedLegs) {
      if (leg.isActive && leg.health.isUnreachable) continue;
      this.reportedLegs.delete(leg);
      if (leg.reportedState === 'in-sync' && leg.health.reason !== null)
        this.mirror.transitions.markRecovered(leg);
    }
  }

  /**
   * Probes the idle in-sync remote legs. While any leg is unreachable, local legs are probed too,
   * because a response from another leg is what allows the unreachable leg to be ejected. A failed
   * probe counts as a read error. If one probe succeeds and another finds its leg disconnected, the
   * unreachable legs are ejected, unless they may hold the last copy of some data.
   */
  private probeLegs(): void {
    if (this.isPaused) return;
    const { legErrors, legs, blockSectors } = this.mirror;
    const isAnyUnreachable = legs.some((leg) => leg.isActive && leg.health.isUnreachable);
    let anySucceeded = false;
    let anyDisconnected = false;
    for (const leg of legs) {
      // Resyncing and busy legs need no probe, because they already have requests in flight.
      if (leg.state !== 'in-sync' || leg.inFlight > 0) continue;
      if (!isAnyUnreachable && !isRemote(leg)) continue;
      this.probeRead(leg, 0, (errno) => {
        if (errno === ERRNO.OK) this.beats += 1;
        else legErrors.handleReadError(leg, 0, blockSectors, errno);
        anySucceeded ||= errno === ERRNO.OK;
        anyDisconnected ||= errno === ERRNO.DISCONNECTED;
        if (anySucceeded && anyDisconnected) legErrors.handleUnreachableLegs(0, blockSectors);
      });
    }
  }

  /**
   * Reads one logical block at `sector` of the leg's data and discards it. Returns false, without
   * calling `done`, if probing is paused.
   */
  probeRead(leg: Leg, sector: number, done: (errno: number) => void): boolean {
    const { ioClient, blockSectors } = this.mirror;
    if (this.isPaused) return false;
    leg.beginIo();
    this.probesInFlight += 1;
    runTaskNow(readSectors(ioClient, leg.attachedDevice, sector, blockSectors), ({ errno }) => {
      leg.finishIo();
      this.probesInFlight -= 1;
      done(errno);
      if (this.probesInFlight === 0) this.onDrained();
    });
    return true;
  }
}

function isRemote({ device }: Leg): boolean {
  return device?.remote !== undefined;
}

/**
 * Returns the in-sync legs if all of them are unreachable, so that the resync has no source.
 * Otherwise returns an empty list.
 */
export function listLegsIfAllUnreachable({ legs }: MirrorBase): readonly Leg[] {
  const inSyncLegs = legs.filter(({ state }) => state === 'in-sync');
  return inSyncLegs.every(({ health }) => health.isUnreachable) ? inSyncLegs : [];
}
