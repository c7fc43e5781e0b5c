import { assert } from '../../base/assert.ts';
import { ERRNO, errnoName } from '../../base/errno.ts';
import type { Completion } from '../../block/loop.ts';
import { isIn, type Leg } from '../legs/leg.ts';
import { writeSuperblocks } from '../format/write.ts';
import type { Mirror } from '../state.ts';
import {
  entryOf,
  type CommonSuperblock,
  type LegEntry,
  type RunMark,
  type SuperblockCopy,
  otherCopy,
} from '../format/superblock.ts';
import { superblockOfLeg } from './update.ts';

/** Where the leg's newest superblock is, and which it is: kept by the recorder, and kept true here. */
export interface SuperblockPlace {
  last: RunMark;
  copy: SuperblockCopy;
  /** What it says of the leg's checksums. They stay those of what the leg holds: `dmio verify` reads them. */
  hasSums: boolean;
}

interface Waiter {
  readonly leg: Leg;
  readonly done: () => void;
}

/** It was given up on for this: what is sent there only waits once more. */
const UNREACHABLE: readonly number[] = [ERRNO.ETIMEDOUT, ERRNO.ENOTCONN, ERRNO.ENXIO];

/**
 * A leg that has left still calls itself in sync, and started alone it would be believed. So it is told,
 * as well as may be: the superblock that those who stay have, which says that it is out.
 *
 * Nobody waits for it, and nothing depends on it. It is said after the departure is durable on every leg
 * that stays, in both copies there, and while no newer record is on its way: whoever finds it may take
 * its word (assemble.ts, isIncomplete). It goes over the older copy first, so torn it is the leg
 * as it was. The leg is busy (`inFlight`) until it has landed or failed: a leg that comes back, is given
 * away or is closed cannot meet one that is late. Afterwards it is a fence like any other (I12).
 */
export class OutNotices implements Completion {
  private readonly places: ReadonlyMap<string, SuperblockPlace>;
  /** By leg: the departure of which it was told, or was to be told. */
  private readonly said = new Map<string, number>();
  private readonly awaited = new Set<Leg>();
  private set: Mirror | null = null;
  private common: CommonSuperblock | null = null;
  private leg: Leg | null = null;
  /** The state directory hears of a departure after the legs, and takes its time. */
  private isAwaitingRecord = false;
  private whenDone: (() => void) | null = null;
  private waiters: readonly Waiter[] = [];

  constructor(places: ReadonlyMap<string, SuperblockPlace>) {
    this.places = places;
  }

  attach(set: Mirror): void {
    this.set = set;
  }

  /** Those who stay have this, in both copies. */
  say(common: CommonSuperblock): void {
    this.common = common;
    this.next();
  }

  /** A newer record is on its way: what is said from now on is said of that. */
  hold(): void {
    this.common = null;
  }

  /** `done` when nothing of it is under way, nor will be before the next record. */
  settle(done: () => void): void {
    this.whenDone = done;
    if (this.leg === null) this.next();
  }

  /** `done` when the leg has been told, or will not be. */
  whenTold(leg: Leg, done: () => void): void {
    this.waiters = [...this.waiters, { leg, done }];
    this.answerWaiters();
  }

  private answerWaiters(): void {
    if (this.waiters.length === 0) return;
    const told = this.waiters.filter(({ leg }) => !this.isToBeTold(leg));
    this.waiters = this.waiters.filter((waiter) => !told.includes(waiter));
    for (const { done } of told) done();
  }

  /** Also if only the next record can say. */
  private isToBeTold(leg: Leg): boolean {
    if (this.leg === leg) return true;
    if (!mayBeTold(leg)) return false;
    const entry = this.common === null ? null : entryOf(this.common, leg.uuid);
    if (entry === undefined) return false;
    return entry === null || isIn(entry.state) || !this.hasHeard(entry);
  }

  /** From the loop: a leg has ended what it was given. */
  complete(): void {
    if (this.leg === null) this.next();
  }

  private next(): void {
    if (this.leg !== null) return;
    const { common } = this;
    const leg = this.choose();
    if (leg !== null && common !== null) {
      this.leg = leg;
      leg.enter();
      this.tell(leg, common, false);
      return;
    }
    this.answerWaiters();
    if (this.whenDone === null) return;
    this.hold();
    const { whenDone } = this;
    this.whenDone = null;
    whenDone();
  }

  private choose(): Leg | null {
    const { common, owner } = this;
    if (common === null) return null;
    if (owner.commits.isBehind) {
      this.awaitRecord();
      return null;
    }
    for (const leg of owner.legs) {
      const entry = entryOf(common, leg.uuid);
      if (entry === undefined || !mayBeTold(leg)) continue;
      const isOut = !isIn(entry.state);
      if (!isOut || this.hasHeard(entry)) continue;
      if (leg.inFlight > 0) {
        this.await(leg);
        continue;
      }
      this.said.set(entry.uuid, entry.changedGeneration);
      return leg;
    }
    return null;
  }

  private hasHeard({ uuid, changedGeneration }: LegEntry): boolean {
    return this.said.get(uuid) === changedGeneration;
  }

  private awaitRecord(): void {
    if (this.isAwaitingRecord) return;
    this.isAwaitingRecord = true;
    const recorded = (errno: number): void => {
      this.isAwaitingRecord = false;
      // Else the next record says it.
      if (errno === ERRNO.OK) this.owner.loop.defer(this);
    };
    this.owner.commits.wait({ needVersion: 0, recorded });
  }

  private await(leg: Leg): void {
    if (this.awaited.has(leg)) return;
    this.awaited.add(leg);
    leg.whenIdle(() => {
      this.awaited.delete(leg);
      this.owner.loop.defer(this);
    });
  }

  /** Over its older copy first, then over the other. */
  private tell(leg: Leg, common: CommonSuperblock, isSecond: boolean): void {
    const { device } = leg;
    assert(device !== null, 'failure notice for a leg without a device');
    const place = this.placeOf(leg);
    const copy = otherCopy(place.copy);
    const superblock = { ...superblockOfLeg(common, leg), hasSums: place.hasSums };
    writeSuperblocks(this.owner.client, [{ device, copy, superblock }], ([errno = ERRNO.EIO]) => {
      if (errno === ERRNO.OK) {
        place.copy = copy;
        // What it shows from now on, if nobody puts it back.
        place.last = { run: common.run, sequence: common.sequence };
        if (!isSecond) {
          this.tell(leg, common, true);
          return;
        }
      } else {
        const facts = { device: this.owner.name, leg: leg.name, errno: errnoName(errno) };
        this.owner.log.info(
          facts,
          'cannot update the superblock of a leg that left the mirror; the leg may still claim to be in sync',
        );
      }
      this.leg = null;
      leg.leave();
      this.next();
    });
  }

  private placeOf({ uuid }: Leg): SuperblockPlace {
    const place = this.places.get(uuid ?? '');
    assert(place !== undefined, 'failure notice for an unknown leg');
    return place;
  }

  private get owner(): Mirror {
    assert(this.set !== null, 'the failure notices are not attached to a mirror');
    return this.set;
  }
}

/**
 * One that was out when the set was started may not have been told in the life before. Not one that may have
 * gone on by itself: what it carries is all there is to say so.
 */
function mayBeTold(leg: Leg): boolean {
  const isKnown = leg.state === 'stale' && leg.deltaPossible;
  if (leg.state !== 'failed' && !isKnown) return false;
  if (leg.isLeaving || leg.isStranger) return false;
  return leg.device !== null && !UNREACHABLE.includes(leg.lastErrno);
}
