import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { awayOf } from '../resync/copy-source.ts';
import type { Leg } from './leg.ts';
import { readOnce } from '../format/read.ts';
import type { Mirror } from '../state.ts';
import type { LegReason } from '../../base/reasons.ts';

/** How often a leg on another machine is asked for a block if nothing else is under way there. */
const ASK_MS = 5000;

const NOBODY = (): void => undefined;

/**
 * Which legs answer. One that does not is out as soon as another does; until then all stay, are waited for, and
 * are told of as if they had failed. An idle mirror would notice nothing, so it asks legs on other machines.
 */
export class LegReach {
  private readonly set: Mirror;
  private timer: Timer | null = null;
  /** Suspended, or over: nobody is asked. */
  private isQuiet = false;
  /** Questions without an answer. */
  private asked = 0;
  private whenQuiet = NOBODY;
  /** Of these was said that they do not answer. */
  private readonly told = new Set<Leg>();

  constructor(set: Mirror) {
    this.set = set;
  }

  /** Legs have come or gone, or are told of: a mirror of files has no timer. */
  watch(): void {
    const isNeeded = this.told.size > 0 || this.set.legs.some(isDistant);
    if (!isNeeded || this.timer !== null || this.isQuiet) return;
    this.timer = this.set.clock.after(ASK_MS, () => {
      this.timer = null;
      this.tellBack();
      this.ask();
      this.watch();
    });
  }

  /** `done` when nothing is under way any more. */
  pause(done: () => void = NOBODY): void {
    this.isQuiet = true;
    this.timer?.cancel();
    this.timer = null;
    if (this.asked === 0) done();
    else this.whenQuiet = done;
  }

  resume(): void {
    this.isQuiet = false;
    this.whenQuiet = NOBODY;
    this.watch();
  }

  /** It does not answer, and nobody knows whether another leg does. */
  late(leg: Leg, reason: LegReason): void {
    this.lost(leg, reason);
    this.ask();
  }

  /** It is late, or its server is out of reach, and it is in the set still. */
  lost(leg: Leg, reason: LegReason): void {
    if (leg.isAway) return;
    leg.isAway = true;
    const { log, name } = this.set;
    log.warn({ device: name, leg: leg.name, reason: reason.code }, 'leg is not responding');
    for (const one of awayOf(this.set)) {
      if (this.told.has(one)) continue;
      this.told.add(one);
      one.reason ??= reason;
      this.set.emit({ kind: 'leg-failed', leg: one.name, cause: reason, isKept: true });
    }
    this.watch();
    this.set.loop.defer({ complete: () => this.ask() });
  }

  /** Not at its first answer: a server that comes and goes is told of once. */
  private tellBack(): void {
    for (const leg of this.told) {
      if (leg.isActive && leg.isAway) continue;
      this.told.delete(leg);
      if (leg.shownState === 'in-sync' && leg.reason !== null) this.set.noteHealed(leg);
    }
  }

  /** While one is away files are asked, too: it is out when another leg answers. */
  private ask(): void {
    if (this.isQuiet) return;
    const { legErrors: faults, legs, blockSectors } = this.set;
    const isAnyAway = legs.some(({ isActive, isAway }) => isActive && isAway);
    let hasAnswer = false;
    let hasRefusal = false;
    for (const leg of legs) {
      // One that is being filled has requests under way.
      if (leg.state !== 'in-sync' || leg.device === null || leg.inFlight > 0) continue;
      if (!isAnyAway && !isDistant(leg)) continue;
      this.tryRead(leg, 0, (errno) => {
        if (errno !== ERRNO.OK) faults.noteReadError(leg, 0, blockSectors, errno);
        hasAnswer ||= errno === ERRNO.OK;
        hasRefusal ||= errno === ERRNO.ENOTCONN;
        if (hasAnswer && hasRefusal) faults.noteAnswered(0, blockSectors);
      });
    }
  }

  /** Reads a block of the leg that nobody wants. False: nobody is asked now. */
  tryRead(leg: Leg, sector: number, done: (errno: number) => void): boolean {
    const { client, blockSectors } = this.set;
    if (this.isQuiet || leg.device === null) return false;
    leg.enter();
    this.asked += 1;
    readOnce(client, leg.device, leg.startSector + sector, blockSectors, (errno) => {
      leg.leave();
      this.asked -= 1;
      done(errno);
      if (this.asked === 0) this.whenQuiet();
    });
    return true;
  }
}

function isDistant({ device }: Leg): boolean {
  return device?.distant !== undefined;
}
