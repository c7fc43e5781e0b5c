import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { listLegsIfAllUnreachable } from '../resync/copy-source.ts';
import type { Leg } from './leg.ts';
import { readSectors } from '../format/read.ts';
import type { Mirror } from '../state.ts';
import type { LegReason } from '../../base/reasons.ts';

/** How often a leg on another machine is asked for a block if nothing else is under way there. */
const HEARTBEAT_INTERVAL_MS = 5000;

const NOOP = (): void => undefined;

/**
 * Which legs answer. One that does not is out as soon as another does; until then all stay, are waited for, and
 * are told of as if they had failed. An idle mirror would notice nothing, so it asks legs on other machines.
 */
export class LegHeartbeat {
  private readonly mirror: Mirror;
  private timer: Timer | null = null;
  /** Suspended, or over: nobody is asked. */
  private isPaused = false;
  /** Questions without an answer. */
  private probesInFlight = 0;
  private onDrained = NOOP;
  /** Of these was said that they do not answer. */
  private readonly reportedLegs = new Set<Leg>();

  constructor(mirror: Mirror) {
    this.mirror = mirror;
  }

  /** Legs have come or gone, or are told of: a mirror of files has no timer. */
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

  /** `done` when nothing is under way any more. */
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

  /** It does not answer, and nobody knows whether another leg does. */
  onTimeout(leg: Leg, reason: LegReason): void {
    this.markUnreachable(leg, reason);
    this.probeLegs();
  }

  /** It is late, or its server is out of reach, and it is in the set still. */
  markUnreachable(leg: Leg, reason: LegReason): void {
    if (leg.isUnreachable) return;
    leg.isUnreachable = true;
    const { log, name } = this.mirror;
    log.warn({ device: name, leg: leg.name, reason: reason.code }, 'leg is not responding');
    for (const unreachable of listLegsIfAllUnreachable(this.mirror)) {
      if (this.reportedLegs.has(unreachable)) continue;
      this.reportedLegs.add(unreachable);
      unreachable.reason ??= reason;
      this.mirror.emit({ kind: 'leg-failed', leg: unreachable.name, cause: reason, isKept: true });
    }
    this.arm();
    this.mirror.loop.defer({ complete: () => this.probeLegs() });
  }

  /** Not at its first answer: a server that comes and goes is told of once. */
  private reportRecoveredLegs(): void {
    for (const leg of this.reportedLegs) {
      if (leg.isActive && leg.isUnreachable) continue;
      this.reportedLegs.delete(leg);
      if (leg.reportedState === 'in-sync' && leg.reason !== null) this.mirror.markRecovered(leg);
    }
  }

  /** While one is away files are asked, too: it is out when another leg answers. */
  private probeLegs(): void {
    if (this.isPaused) return;
    const { legErrors, legs, blockSectors } = this.mirror;
    const isAnyUnreachable = legs.some(({ isActive, isUnreachable }) => isActive && isUnreachable);
    let anySucceeded = false;
    let anyDisconnected = false;
    for (const leg of legs) {
      // One that is being filled has requests under way.
      if (leg.state !== 'in-sync' || leg.device === null || leg.inFlight > 0) continue;
      if (!isAnyUnreachable && !isRemote(leg)) continue;
      this.probeRead(leg, 0, (errno) => {
        if (errno !== ERRNO.OK) legErrors.handleReadError(leg, 0, blockSectors, errno);
        anySucceeded ||= errno === ERRNO.OK;
        anyDisconnected ||= errno === ERRNO.ENOTCONN;
        if (anySucceeded && anyDisconnected) legErrors.handleUnreachableLegs(0, blockSectors);
      });
    }
  }

  /** Reads a block of the leg that nobody wants. False: nobody is asked now. */
  probeRead(leg: Leg, sector: number, done: (errno: number) => void): boolean {
    const { ioClient, blockSectors } = this.mirror;
    if (this.isPaused || leg.device === null) return false;
    leg.beginIo();
    this.probesInFlight += 1;
    readSectors(ioClient, leg.device, leg.startSector + sector, blockSectors, (errno) => {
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
