import { assert } from '../../base/assert.ts';
import { errnoName } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { retireSuperblocks } from '../format/write.ts';
import { Leg, MAX_LEGS } from './leg.ts';
import { holdsLastCopy } from './last-copy.ts';
import type { SuperblockUpdate } from '../superblock/update.ts';
import type { Mirror } from '../state.ts';

/**
 * Legs that come and go while the set serves. Each change is made in memory at once, and `done` is
 * called from the loop when the record says so: until then no write is acknowledged (D2), and while
 * a member is leaving no read is answered. With an errno the record could not be written.
 *
 *   add      -> resyncing, lacks everything -> copied -> in-sync
 *               no record of it -> out of the list -> durable, however late, and idle: `leg-removed`
 *   re-add   -> resyncing, lacks what `outOfSync` says -> copied -> in-sync
 *   remove   -> failed, durable -> out of the list, durable -> idle: `leg-removed`, close its device
 *   replace  -> NEW is added -> in-sync, durable -> OLD is removed
 */
export type LegChangeCallback = (errno: number) => void;

export interface AddLegOptions {
  readonly name: string;
  readonly startSector: number;
  readonly device: BlockDevice;
  readonly writeMostly: boolean;
  /** Leaves when the new one is in sync. */
  readonly replaces: Leg | null;
  /** With a log on the legs: drawn at random by the caller, as core has no randomness. */
  readonly uuid?: string;
}

/** Why a device cannot be a leg of the set, as a sentence; null when it can. */
export function validateLegDevice(
  mirror: Mirror,
  device: Pick<BlockDevice, 'sectors' | 'limits'>,
  startSector: number,
): string | null {
  const { limits, sectors } = device;
  const requiredSectors = startSector + mirror.sectors;
  if (limits.readOnly) return 'it is read-only';
  if (sectors < requiredSectors) {
    return `it is too small: it has ${sectorsToBytes(sectors)} bytes, but needs ${sectorsToBytes(requiredSectors)}`;
  }
  const blockBytes = mirror.limits.logicalBlockSize;
  if (limits.logicalBlockSize <= blockBytes) return mirror.dirtyLog.validateLegDevice(device);
  return `its logical block size (${limits.logicalBlockSize} bytes) exceeds that of the mirror (${blockBytes} bytes)`;
}

/** A new leg. Its content is overwritten; the caller has checked that it may be. */
export function addLeg(mirror: Mirror, options: AddLegOptions, done: LegChangeCallback): Leg {
  assert(hasFreeSlot(mirror), 'a mirror of more than 64 legs');
  assert(
    validateLegDevice(mirror, options.device, options.startSector) === null,
    'the device is not usable as a leg',
  );
  const { name, startSector, device, writeMostly, replaces } = options;
  const slot = findFreeSlot(mirror);
  const leg = new Leg(slot, name, startSector, device, 'resyncing', mirror.regions, writeMostly);
  leg.replaces = replaces?.slot ?? -1;
  leg.uuid = options.uuid ?? null;
  leg.timeoutMs = mirror.getLegTimeoutMs(name);
  leg.requireFullResync();
  mirror.legs.push(leg);
  mirror.onLegsChanged();
  mirror.emit({ kind: 'leg-added', leg: name });
  mirror.resync.kick();
  waitForCommit(mirror, (errno) => {
    if (errno !== 0 && !leg.isRemoving) abortAdd(mirror, leg);
    done(errno);
  });
  return leg;
}

/**
 * Refused means unchanged. But the record may name the leg all the same: till one is durable that does not,
 * it is kept (`finishAbortedAdds`).
 */
function abortAdd(mirror: Mirror, leg: Leg): void {
  leg.replaces = -1;
  // It holds what no other leg has any more: it stays.
  if (leg.isActive && !ejectLegManually(mirror, leg, true)) return;
  leg.isRemoving = true;
  leg.isAddAborted = true;
  unlistLeg(mirror, leg);
}

/** `record` is durable, however late: refused legs that it does not name are given back. */
export function finishAbortedAdds(mirror: Mirror, update: SuperblockUpdate): void {
  for (const leg of mirror.removingLegs.filter(({ isAddAborted }) => isAddAborted)) {
    if (update.legs.some(({ slot }) => slot === leg.slot)) continue;
    mirror.removingLegs.splice(mirror.removingLegs.indexOf(leg), 1);
    releaseLeg(mirror, leg);
  }
}

/**
 * `record` is durable: new members that it calls in sync are called so from now on. Before, a restart would not have
 * believed them, and whoever had been told might have taken the other legs away.
 */
export function finishPromotions(mirror: Mirror, { generation }: SuperblockUpdate): void {
  const promoted = mirror.legs.filter(
    (leg) => leg.promotionGeneration > 0 && leg.promotionGeneration <= generation,
  );
  if (promoted.length === 0) return;
  for (const leg of promoted) leg.promotionGeneration = 0;
  for (const leg of promoted) {
    // Else something has been repaired there since, and the end of that says so.
    if (leg.reportedState === 'in-sync') mirror.emit({ kind: 'leg-in-sync', leg: leg.name });
  }
  mirror.resync.kick();
}

/** Nobody may wait in vain for a new member to be called in sync: its record is tried until it is there. */
export function commitPromotions(mirror: Mirror): void {
  if (!mirror.legs.some(({ promotionGeneration }) => promotionGeneration > 0)) return;
  waitForCommit(mirror, (errno) => {
    if (errno !== 0) mirror.resync.retryLater();
  });
}

/** True: one more leg may be added. */
export function hasFreeSlot(mirror: Mirror): boolean {
  return mirror.legs.length + mirror.removingLegs.length < MAX_LEGS;
}

/**
 * An operator's wish. False: without it data would be lost, so it stays. `isRemoval`: it is being
 * removed, which is no failure: nobody is to be woken for it.
 */
export function ejectLegManually(mirror: Mirror, leg: Leg, isRemoval = false): boolean {
  if (holdsLastCopy(mirror, leg)) return false;
  // Before the record of it begins: a crash must not make it one that comes back by itself.
  leg.failedByHand = true;
  // Nor is it waited for: the operator knows.
  const { mayStartAlone } = leg;
  leg.mayStartAlone = false;
  if (mirror.ejectLeg(leg, { code: isRemoval ? 'being-removed' : 'failed-manually' }, !isRemoval))
    return true;
  leg.failedByHand = false;
  leg.mayStartAlone = mayStartAlone;
  return false;
}

/**
 * The file of a leg has lost its name, and is gone when the daemon stops; what has the name now was never given
 * anything. False: without the leg data would be lost, so it stays, says so, and is to be asked about again.
 */
export function ejectDeletedLeg(mirror: Mirror, leg: Leg): boolean {
  if (!leg.isActive) {
    mirror.legErrors.markTruncated(leg);
    return true;
  }
  if (!holdsLastCopy(mirror, leg)) {
    // Before the record of it begins, as by hand.
    leg.isTruncated = true;
    if (mirror.ejectLeg(leg, { code: 'file-deleted' })) return true;
    leg.isTruncated = false;
  }
  if (leg.reason?.code === 'last-copy-deleted') return false;
  leg.reason = { code: 'last-copy-deleted' };
  mirror.emit({ kind: 'leg-failed', leg: leg.name, cause: leg.reason, isKept: true });
  return false;
}

/**
 * An operator takes a leg out, and nobody but an operator takes it in again. False: without it data
 * would be lost; nothing has changed then. With an errno, one that was in is out all the same, and one that was out is
 * as it was.
 */
export function failLeg(mirror: Mirror, leg: Leg, done: LegChangeCallback): boolean {
  if (leg.isActive || leg.failedByHand) {
    if (leg.isActive && !ejectLegManually(mirror, leg)) return false;
    waitForCommit(mirror, done);
    return true;
  }
  const { reason } = leg;
  const manualReason = { code: 'kept-out-manually', previous: reason } as const;
  leg.failedByHand = true;
  leg.reason = manualReason;
  mirror.onLegsChanged();
  waitForCommit(mirror, (errno) => {
    // Not if somebody has taken it in meanwhile.
    if (errno !== 0 && leg.reason === manualReason) {
      leg.failedByHand = false;
      leg.reason = reason;
      mirror.onLegsChanged();
    }
    done(errno);
  });
  return true;
}

/**
 * A leg that is out gets what it lacks. `device`: as it is now open; `isSame` false: it may hold
 * anything, so it lacks everything.
 */
export function reAddLeg(
  mirror: Mirror,
  leg: Leg,
  device: BlockDevice,
  isUnchanged: boolean,
  done: LegChangeCallback,
): void {
  assert(!leg.isActive && !leg.isRemoving, 'cannot re-add a leg that is active or being removed');
  assert(leg.inFlight === 0, 're-added a leg that still has requests in flight');
  assert(
    validateLegDevice(mirror, device, leg.startSector) === null,
    'the device is not usable as a leg',
  );
  leg.attachDevice(device);
  // As it left: then its metadata lies where it was found, and the leg may have grown since.
  if (!isUnchanged || !mirror.dirtyLog.isOnLegs) {
    if (leg.deviceSectors < device.sectors) leg.oldDeviceSectors ||= leg.deviceSectors;
    leg.deviceSectors = device.sectors;
  }
  leg.state = 'resyncing';
  leg.resetForReAdd();
  leg.failedByHand = false;
  leg.isTruncated = false;
  leg.isUnreachable = false;
  leg.reason = null;
  leg.recentReadErrors = 0;
  if (!isUnchanged) leg.requireFullResync();
  // A copy that began before must not vouch for what the leg got then.
  mirror.resync.invalidateAllCopies();
  mirror.onLegsChanged();
  mirror.emit({ kind: 'leg-re-added', leg: leg.name });
  mirror.resync.kick();
  // Another leg is waited for still: there is no record before all are back, one after the other.
  if (mirror.updateQueue.isSuspended) {
    mirror.loop.defer({ complete: () => done(0) });
    return;
  }
  waitForCommit(mirror, (errno) => {
    if (errno !== 0 && leg.state === 'resyncing') {
      mirror.ejectLeg(leg, { code: 're-add-not-recorded', errno: errnoName(errno) });
    }
    done(errno);
  });
}

/** The event says that the device may be closed: nothing is under way there, nothing will be sent. */
function releaseLeg(mirror: Mirror, leg: Leg): void {
  for (const other of mirror.legs) if (other.replaces === leg.slot) other.replaces = -1;
  mirror.drainingLegs.push(leg);
  leg.whenIdle(() => {
    retireMetadata(mirror, leg, () => {
      // The wiping itself may have been given up on.
      leg.whenIdle(() => {
        mirror.drainingLegs.splice(mirror.drainingLegs.indexOf(leg), 1);
        detachDevice(leg);
        mirror.emit({ kind: 'leg-removed', leg: leg.name });
      });
    });
  });
}

/** What is given back must not call itself a leg: its own superblock still says that it is in sync. */
function retireMetadata(mirror: Mirror, leg: Leg, done: () => void): void {
  const { device, deviceSectors } = leg;
  if (!mirror.dirtyLog.isOnLegs || device === null) {
    done();
    return;
  }
  leg.beginIo();
  retireSuperblocks(mirror.ioClient, { device, deviceSectors }, (errno) => {
    leg.finishIo();
    if (errno !== 0) {
      const logFields = { device: mirror.name, leg: leg.name, errno: errnoName(errno) };
      mirror.log.warn(logFields, 'cannot mark the superblock of the removed leg as removed');
    }
    done();
  });
}

/** The device of a leg that is out, for the caller to close. Nothing is sent to it any more. */
export function detachDevice(leg: Leg): void {
  assert(!leg.isActive && leg.inFlight === 0, 'detached the device of a leg that is in use');
  leg.device = null;
}

/**
 * Takes a leg out of the set, durably. Its device is the set's until the event `leg-removed`, which
 * may come long after `done` when the leg does not answer. False: without it data would be lost;
 * nothing has changed then.
 */
export function removeLeg(mirror: Mirror, leg: Leg, done: LegChangeCallback): boolean {
  assert(!leg.isRemoving, 'a leg was removed twice');
  if (leg.isActive && !ejectLegManually(mirror, leg, true)) return false;
  leg.isRemoving = true;
  waitForCommit(mirror, (errno) => {
    if (errno === 0) {
      commitRemoval(mirror, leg, done);
      return;
    }
    leg.isRemoving = false;
    done(errno);
  });
  return true;
}

/**
 * `record` is durable: legs that it calls in sync stand for those they replace. It was recorded
 * first that the new one is in sync, so a crash here leaves both, and the next record ends it.
 */
export function finishReplacements(mirror: Mirror, update: SuperblockUpdate): void {
  for (const leg of mirror.legs) {
    if (leg.replaces < 0 || leg.state !== 'in-sync') continue;
    const isDurable = update.legs.some(
      ({ slot, state }) => slot === leg.slot && state === 'in-sync',
    );
    const replaced = mirror.findReplacedLeg(leg);
    if (!isDurable || replaced === null || replaced.isRemoving) continue;
    // When it is the last copy of something it stays, and the next record asks again.
    removeLeg(mirror, replaced, (errno) => {
      if (errno === 0) return;
      mirror.log.warn(
        { device: mirror.name, leg: replaced.name, errno: errnoName(errno) },
        'cannot remove the replaced leg',
      );
    });
    return;
  }
}

/** `done` from the loop, when all that has changed so far is durable, or with the errno; also of a hold. */
export function waitForCommit(mirror: Mirror, done: LegChangeCallback): void {
  if (mirror.updateQueue.blocksWrites) {
    mirror.updateQueue.wait({ requiredVersion: 0, isCommand: true, onCommitted: done });
    return;
  }
  const complete = (): void => {
    done(0);
  };
  mirror.loop.defer({ complete });
}

function commitRemoval(mirror: Mirror, leg: Leg, done: LegChangeCallback): void {
  const index = unlistLeg(mirror, leg);
  waitForCommit(mirror, (errno) => {
    mirror.removingLegs.splice(mirror.removingLegs.indexOf(leg), 1);
    if (errno === 0) {
      releaseLeg(mirror, leg);
    } else {
      // Nobody has told it what it missed meanwhile.
      leg.isRemoving = false;
      leg.requireFullResync();
      mirror.legs.splice(index, 0, leg);
      mirror.onLegsChanged();
    }
    done(errno);
  });
}

/** Off the list, not yet off the record. Its place in the list. */
function unlistLeg(mirror: Mirror, leg: Leg): number {
  const index = mirror.legs.indexOf(leg);
  assert(index >= 0, 'removed a leg of another mirror');
  mirror.legs.splice(index, 1);
  mirror.removingLegs.push(leg);
  mirror.onLegsChanged();
  mirror.resync.kick();
  return index;
}

function findFreeSlot(mirror: Mirror): number {
  let slot = 0;
  const isTaken = (leg: Leg): boolean => leg.slot === slot;
  while (mirror.legs.some(isTaken) || mirror.removingLegs.some(isTaken)) slot += 1;
  return slot;
}
