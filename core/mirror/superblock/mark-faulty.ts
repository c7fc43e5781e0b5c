import { assert } from '../../base/assert.ts';
import { ERRNO, errnoName } from '../../base/errno.ts';
import type { Completion } from '../../block/loop.ts';
import { isActiveState, type Leg } from '../legs/leg.ts';
import { writeSuperblocks } from '../format/write.ts';
import type { Mirror } from '../state.ts';
import {
  findLegEntry,
  type CommonSuperblock,
  type LegEntry,
  type UpdateId,
  type SuperblockCopy,
  otherCopy,
} from '../format/superblock.ts';
import { buildLegSuperblock } from './update.ts';

/** Where the leg's newest superblock is, and which it is: kept by the recorder, and kept true here. */
export interface SuperblockLocation {
  lastUpdate: UpdateId;
  copy: SuperblockCopy;
  /** What it says of the leg's checksums. They stay those of what the leg holds: `dmio verify` reads them. */
  hasSums: boolean;
}

interface NoticeWaiter {
  readonly currentLeg: Leg;
  readonly done: () => void;
}

/** It was given up on for this: what is sent there only waits once more. */
const UNREACHABLE_ERRNOS: readonly number[] = [ERRNO.ETIMEDOUT, ERRNO.ENOTCONN, ERRNO.ENXIO];

/**
 * A leg that has left still calls itself in sync, and started alone it would be believed. So it is told,
 * as well as may be: the superblock that those who stay have, which says that it is out.
 *
 * Nobody waits for it, and nothing depends on it. It is said after the departure is durable on every leg
 * that stays, in both copies there, and while no newer record is on its way: whoever finds it may take
 * its word (assemble.ts, canDiscardUpdate). It goes over the older copy first, so torn it is the leg
 * as it was. The leg is busy (`inFlight`) until it has landed or failed: a leg that comes back, is given
 * away or is closed cannot meet one that is late. Afterwards it is a fence like any other (I12).
 */
export class FailureNotices implements Completion {
  private readonly locations: ReadonlyMap<string, SuperblockLocation>;
  /** By leg: the departure of which it was told, or was to be told. */
  private readonly notifiedGenerations = new Map<string, number>();
  private readonly drainingLegs = new Set<Leg>();
  private mirror: Mirror | null = null;
  private common: CommonSuperblock | null = null;
  private currentLeg: Leg | null = null;
  /** The state directory hears of a departure after the legs, and takes its time. */
  private isAwaitingCommit = false;
  private onDrained: (() => void) | null = null;
  private waiters: readonly NoticeWaiter[] = [];

  constructor(locations: ReadonlyMap<string, SuperblockLocation>) {
    this.locations = locations;
  }

  attach(mirror: Mirror): void {
    this.mirror = mirror;
  }

  /** Those who stay have this, in both copies. */
  publish(common: CommonSuperblock): void {
    this.common = common;
    this.sendNext();
  }

  /** A newer record is on its way: what is said from now on is said of that. */
  pause(): void {
    this.common = null;
  }

  /** `done` when nothing of it is under way, nor will be before the next record. */
  drain(done: () => void): void {
    this.onDrained = done;
    if (this.currentLeg === null) this.sendNext();
  }

  /** `done` when the leg has been told, or will not be. */
  waitForNotice(currentLeg: Leg, done: () => void): void {
    this.waiters = [...this.waiters, { currentLeg, done }];
    this.completeWaiters();
  }

  private completeWaiters(): void {
    if (this.waiters.length === 0) return;
    const finished = this.waiters.filter(({ currentLeg }) => !this.isNoticePending(currentLeg));
    this.waiters = this.waiters.filter((waiter) => !finished.includes(waiter));
    for (const { done } of finished) done();
  }

  /** Also if only the next record can say. */
  private isNoticePending(currentLeg: Leg): boolean {
    if (this.currentLeg === currentLeg) return true;
    if (!canReceiveNotice(currentLeg)) return false;
    const entry = this.common === null ? null : findLegEntry(this.common, currentLeg.uuid);
    if (entry === undefined) return false;
    return entry === null || isActiveState(entry.state) || !this.wasNotified(entry);
  }

  /** From the loop: a leg has ended what it was given. */
  complete(): void {
    if (this.currentLeg === null) this.sendNext();
  }

  private sendNext(): void {
    if (this.currentLeg !== null) return;
    const { common } = this;
    const currentLeg = this.selectNextLeg();
    if (currentLeg !== null && common !== null) {
      this.currentLeg = currentLeg;
      currentLeg.beginIo();
      this.writeNotice(currentLeg, common, false);
      return;
    }
    this.completeWaiters();
    if (this.onDrained === null) return;
    this.pause();
    const { onDrained } = this;
    this.onDrained = null;
    onDrained();
  }

  private selectNextLeg(): Leg | null {
    const { common, attachedMirror } = this;
    if (common === null) return null;
    if (attachedMirror.updateQueue.blocksWrites) {
      this.awaitCommit();
      return null;
    }
    for (const leg of attachedMirror.legs) {
      const entry = findLegEntry(common, leg.uuid);
      if (entry === undefined || !canReceiveNotice(leg)) continue;
      const isInactive = !isActiveState(entry.state);
      if (!isInactive || this.wasNotified(entry)) continue;
      if (leg.inFlight > 0) {
        this.awaitLegIdle(leg);
        continue;
      }
      this.notifiedGenerations.set(entry.uuid, entry.changedGeneration);
      return leg;
    }
    return null;
  }

  private wasNotified({ uuid, changedGeneration }: LegEntry): boolean {
    return this.notifiedGenerations.get(uuid) === changedGeneration;
  }

  private awaitCommit(): void {
    if (this.isAwaitingCommit) return;
    this.isAwaitingCommit = true;
    const onCommitted = (errno: number): void => {
      this.isAwaitingCommit = false;
      // Else the next record says it.
      if (errno === ERRNO.OK) this.attachedMirror.loop.defer(this);
    };
    this.attachedMirror.updateQueue.wait({ requiredVersion: 0, onCommitted });
  }

  private awaitLegIdle(leg: Leg): void {
    if (this.drainingLegs.has(leg)) return;
    this.drainingLegs.add(leg);
    leg.whenIdle(() => {
      this.drainingLegs.delete(leg);
      this.attachedMirror.loop.defer(this);
    });
  }

  /** Over its older copy first, then over the other. */
  private writeNotice(leg: Leg, common: CommonSuperblock, isSecondCopy: boolean): void {
    const { device } = leg;
    assert(device !== null, 'failure notice for a leg without a device');
    const location = this.getLocation(leg);
    const copy = otherCopy(location.copy);
    const superblock = { ...buildLegSuperblock(common, leg), hasChecksums: location.hasSums };
    writeSuperblocks(
      this.attachedMirror.ioClient,
      [{ device, copy, superblock }],
      ([errno = ERRNO.EIO]) => {
        if (errno === ERRNO.OK) {
          location.copy = copy;
          // What it shows from now on, if nobody puts it back.
          location.lastUpdate = { run: common.run, sequence: common.sequence };
          if (!isSecondCopy) {
            this.writeNotice(leg, common, true);
            return;
          }
        } else {
          const logFields = {
            device: this.attachedMirror.name,
            leg: leg.name,
            errno: errnoName(errno),
          };
          this.attachedMirror.log.info(
            logFields,
            'cannot update the superblock of a leg that left the mirror; the leg may still claim to be in sync',
          );
        }
        this.currentLeg = null;
        leg.finishIo();
        this.sendNext();
      },
    );
  }

  private getLocation({ uuid }: Leg): SuperblockLocation {
    const location = this.locations.get(uuid ?? '');
    assert(location !== undefined, 'failure notice for an unknown leg');
    return location;
  }

  private get attachedMirror(): Mirror {
    assert(this.mirror !== null, 'the failure notices are not attached to a mirror');
    return this.mirror;
  }
}

/**
 * One that was out when the set was started may not have been told in the life before. Not one that may have
 * gone on by itself: what it carries is all there is to say so.
 */
function canReceiveNotice(leg: Leg): boolean {
  const isKnownStale = leg.state === 'stale' && leg.canResyncFromBitmap;
  if (leg.state !== 'failed' && !isKnownStale) return false;
  if (leg.isRemoving || leg.needsFullResync) return false;
  return leg.device !== null && !UNREACHABLE_ERRNOS.includes(leg.lastErrno);
}
