import { assert } from '../../base/assert.ts';
import { errnoName } from '../../base/errno.ts';
import { bytesOfSectors } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { retireNative } from '../format/write.ts';
import { Leg, MAX_LEGS } from './leg.ts';
import { isLastCopyOfSome } from './last-copy.ts';
import type { MirrorRecord } from '../superblock/update.ts';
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
export type LegChangeDone = (errno: number) => void;

export interface NewLeg {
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
export function legProblem(
  set: Mirror,
  device: Pick<BlockDevice, 'sectors' | 'limits'>,
  startSector: number,
): string | null {
  const { limits, sectors } = device;
  const wanted = startSector + set.sectors;
  if (limits.readOnly) return 'it is read-only';
  if (sectors < wanted) {
    return `it is too small: it has ${bytesOfSectors(sectors)} bytes, but needs ${bytesOfSectors(wanted)}`;
  }
  const block = set.limits.logicalBlockSize;
  if (limits.logicalBlockSize <= block) return set.dirtyLog.legProblem(device);
  return `its logical block size (${limits.logicalBlockSize} bytes) exceeds that of the mirror (${block} bytes)`;
}

/** A new leg. Its content is overwritten; the caller has checked that it may be. */
export function addLeg(set: Mirror, options: NewLeg, done: LegChangeDone): Leg {
  assert(hasRoom(set), 'a mirror of more than 64 legs');
  assert(
    legProblem(set, options.device, options.startSector) === null,
    'the device is not usable as a leg',
  );
  const { name, startSector, device, writeMostly, replaces } = options;
  const slot = freeSlot(set);
  const leg = new Leg(slot, name, startSector, device, 'resyncing', set.regions, writeMostly);
  leg.replaces = replaces?.slot ?? -1;
  leg.uuid = options.uuid ?? null;
  leg.timeoutMs = set.timeoutOf(name);
  leg.lacksAll();
  set.legs.push(leg);
  set.legsChanged();
  set.emit({ kind: 'leg-added', leg: name });
  set.resync.kick();
  whenDurable(set, (errno) => {
    if (errno !== 0 && !leg.isLeaving) takeBack(set, leg);
    done(errno);
  });
  return leg;
}

/**
 * Refused means unchanged. But the record may name the leg all the same: till one is durable that does not,
 * it is kept (`endRefusals`).
 */
function takeBack(set: Mirror, leg: Leg): void {
  leg.replaces = -1;
  // It holds what no other leg has any more: it stays.
  if (leg.isActive && !failLegByHand(set, leg, true)) return;
  leg.isLeaving = true;
  leg.isRefused = true;
  takeOff(set, leg);
}

/** `record` is durable, however late: refused legs that it does not name are given back. */
export function endRefusals(set: Mirror, record: MirrorRecord): void {
  for (const leg of set.leaving.filter(({ isRefused }) => isRefused)) {
    if (record.legs.some(({ slot }) => slot === leg.slot)) continue;
    set.leaving.splice(set.leaving.indexOf(leg), 1);
    letGo(set, leg);
  }
}

/**
 * `record` is durable: new members that it calls in sync are called so from now on. Before, a restart would not have
 * believed them, and whoever had been told might have taken the other legs away.
 */
export function endAdmissions(set: Mirror, { generation }: MirrorRecord): void {
  const admitted = set.legs.filter((leg) => leg.admittedIn > 0 && leg.admittedIn <= generation);
  if (admitted.length === 0) return;
  for (const leg of admitted) leg.admittedIn = 0;
  for (const leg of admitted) {
    // Else something has been repaired there since, and the end of that says so.
    if (leg.shownState === 'in-sync') set.emit({ kind: 'leg-in-sync', leg: leg.name });
  }
  set.resync.kick();
}

/** Nobody may wait in vain for a new member to be called in sync: its record is tried until it is there. */
export function recordAdmissions(set: Mirror): void {
  if (!set.legs.some(({ admittedIn }) => admittedIn > 0)) return;
  whenDurable(set, (errno) => {
    if (errno !== 0) set.resync.retryLater();
  });
}

/** True: one more leg may be added. */
export function hasRoom(set: Mirror): boolean {
  return set.legs.length + set.leaving.length < MAX_LEGS;
}

/**
 * An operator's wish. False: without it data would be lost, so it stays. `forGood`: it is being
 * removed, which is no failure: nobody is to be woken for it.
 */
export function failLegByHand(set: Mirror, leg: Leg, forGood = false): boolean {
  if (isLastCopyOfSome(set, leg)) return false;
  // Before the record of it begins: a crash must not make it one that comes back by itself.
  leg.failedByHand = true;
  // Nor is it waited for: the operator knows.
  const { mayStartAlone } = leg;
  leg.mayStartAlone = false;
  if (set.expel(leg, { code: forGood ? 'being-removed' : 'failed-manually' }, !forGood))
    return true;
  leg.failedByHand = false;
  leg.mayStartAlone = mayStartAlone;
  return false;
}

/**
 * The file of a leg has lost its name, and is gone when the daemon stops; what has the name now was never given
 * anything. False: without the leg data would be lost, so it stays, says so, and is to be asked about again.
 */
export function leaveDeleted(set: Mirror, leg: Leg): boolean {
  if (!leg.isActive) {
    set.legErrors.noteEmptied(leg);
    return true;
  }
  if (!isLastCopyOfSome(set, leg)) {
    // Before the record of it begins, as by hand.
    leg.isEmptied = true;
    if (set.expel(leg, { code: 'file-deleted' })) return true;
    leg.isEmptied = false;
  }
  if (leg.reason?.code === 'last-copy-deleted') return false;
  leg.reason = { code: 'last-copy-deleted' };
  set.emit({ kind: 'leg-failed', leg: leg.name, cause: leg.reason, isKept: true });
  return false;
}

/**
 * An operator takes a leg out, and nobody but an operator takes it in again. False: without it data
 * would be lost; nothing has changed then. With an errno, one that was in is out all the same, and one that was out is
 * as it was.
 */
export function failLeg(set: Mirror, leg: Leg, done: LegChangeDone): boolean {
  if (leg.isActive || leg.failedByHand) {
    if (leg.isActive && !failLegByHand(set, leg)) return false;
    whenDurable(set, done);
    return true;
  }
  const { reason } = leg;
  const byHand = { code: 'kept-out-manually', previous: reason } as const;
  leg.failedByHand = true;
  leg.reason = byHand;
  set.legsChanged();
  whenDurable(set, (errno) => {
    // Not if somebody has taken it in meanwhile.
    if (errno !== 0 && leg.reason === byHand) {
      leg.failedByHand = false;
      leg.reason = reason;
      set.legsChanged();
    }
    done(errno);
  });
  return true;
}

/**
 * A leg that is out gets what it lacks. `device`: as it is now open; `isSame` false: it may hold
 * anything, so it lacks everything.
 */
export function readdLeg(
  set: Mirror,
  leg: Leg,
  device: BlockDevice,
  isSame: boolean,
  done: LegChangeDone,
): void {
  assert(!leg.isActive && !leg.isLeaving, 'cannot re-add a leg that is active or being removed');
  assert(leg.inFlight === 0, 're-added a leg that still has requests in flight');
  assert(legProblem(set, device, leg.startSector) === null, 'the device is not usable as a leg');
  leg.use(device);
  // As it left: then its metadata lies where it was found, and the leg may have grown since.
  if (!isSame || !set.dirtyLog.isOnLegs) {
    if (leg.deviceSectors < device.sectors) leg.laidBefore ||= leg.deviceSectors;
    leg.deviceSectors = device.sectors;
  }
  leg.state = 'resyncing';
  leg.beginLife();
  leg.failedByHand = false;
  leg.isEmptied = false;
  leg.isAway = false;
  leg.reason = null;
  leg.recentReadErrors = 0;
  if (!isSame) leg.lacksAll();
  // A copy that began before must not vouch for what the leg got then.
  set.resync.spoilAll();
  set.legsChanged();
  set.emit({ kind: 'leg-re-added', leg: leg.name });
  set.resync.kick();
  // Another leg is waited for still: there is no record before all are back, one after the other.
  if (set.commits.isHeld) {
    set.loop.defer({ complete: () => done(0) });
    return;
  }
  whenDurable(set, (errno) => {
    if (errno !== 0 && leg.state === 'resyncing') {
      set.expel(leg, { code: 're-add-not-recorded', errno: errnoName(errno) });
    }
    done(errno);
  });
}

/** The event says that the device may be closed: nothing is under way there, nothing will be sent. */
function letGo(set: Mirror, leg: Leg): void {
  for (const other of set.legs) if (other.replaces === leg.slot) other.replaces = -1;
  set.departing.push(leg);
  leg.whenIdle(() => {
    wipe(set, leg, () => {
      // The wiping itself may have been given up on.
      leg.whenIdle(() => {
        set.departing.splice(set.departing.indexOf(leg), 1);
        detachDevice(leg);
        set.emit({ kind: 'leg-removed', leg: leg.name });
      });
    });
  });
}

/** What is given back must not call itself a leg: its own superblock still says that it is in sync. */
function wipe(set: Mirror, leg: Leg, done: () => void): void {
  const { device, deviceSectors } = leg;
  if (!set.dirtyLog.isOnLegs || device === null) {
    done();
    return;
  }
  leg.enter();
  retireNative(set.client, { device, deviceSectors }, (errno) => {
    leg.leave();
    if (errno !== 0) {
      const facts = { device: set.name, leg: leg.name, errno: errnoName(errno) };
      set.log.warn(facts, 'cannot mark the superblock of the removed leg as removed');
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
export function removeLeg(set: Mirror, leg: Leg, done: LegChangeDone): boolean {
  assert(!leg.isLeaving, 'a leg was removed twice');
  if (leg.isActive && !failLegByHand(set, leg, true)) return false;
  leg.isLeaving = true;
  whenDurable(set, (errno) => {
    if (errno === 0) {
      dropDurably(set, leg, done);
      return;
    }
    leg.isLeaving = false;
    done(errno);
  });
  return true;
}

/**
 * `record` is durable: legs that it calls in sync stand for those they replace. It was recorded
 * first that the new one is in sync, so a crash here leaves both, and the next record ends it.
 */
export function endReplacements(set: Mirror, record: MirrorRecord): void {
  for (const leg of set.legs) {
    if (leg.replaces < 0 || leg.state !== 'in-sync') continue;
    const isDurable = record.legs.some(
      ({ slot, state }) => slot === leg.slot && state === 'in-sync',
    );
    const old = set.replacedBy(leg);
    if (!isDurable || old === null || old.isLeaving) continue;
    // When it is the last copy of something it stays, and the next record asks again.
    removeLeg(set, old, (errno) => {
      if (errno === 0) return;
      set.log.warn(
        { device: set.name, leg: old.name, errno: errnoName(errno) },
        'cannot remove the replaced leg',
      );
    });
    return;
  }
}

/** `done` from the loop, when all that has changed so far is durable, or with the errno; also of a hold. */
export function whenDurable(set: Mirror, done: LegChangeDone): void {
  if (set.commits.isBehind) {
    set.commits.wait({ needVersion: 0, isCommand: true, recorded: done });
    return;
  }
  const complete = (): void => {
    done(0);
  };
  set.loop.defer({ complete });
}

function dropDurably(set: Mirror, leg: Leg, done: LegChangeDone): void {
  const index = takeOff(set, leg);
  whenDurable(set, (errno) => {
    set.leaving.splice(set.leaving.indexOf(leg), 1);
    if (errno === 0) {
      letGo(set, leg);
    } else {
      // Nobody has told it what it missed meanwhile.
      leg.isLeaving = false;
      leg.lacksAll();
      set.legs.splice(index, 0, leg);
      set.legsChanged();
    }
    done(errno);
  });
}

/** Off the list, not yet off the record. Its place in the list. */
function takeOff(set: Mirror, leg: Leg): number {
  const index = set.legs.indexOf(leg);
  assert(index >= 0, 'removed a leg of another mirror');
  set.legs.splice(index, 1);
  set.leaving.push(leg);
  set.legsChanged();
  set.resync.kick();
  return index;
}

function freeSlot(set: Mirror): number {
  let slot = 0;
  const isTaken = (leg: Leg): boolean => leg.slot === slot;
  while (set.legs.some(isTaken) || set.leaving.some(isTaken)) slot += 1;
  return slot;
}
