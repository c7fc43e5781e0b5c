/** Calls that change the legs of a mirror, where it lives. They answer when the record says so. */
import type { LegMetadata } from '../../core/mirror/format/superblock.ts';
import { errnoName } from '../../core/base/errno.ts';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import type { ConfirmFencedReport, LegReport } from '../../core/control/status.ts';
import { askOthers } from '../../core/mirror/legs/probe.ts';
import {
  addLeg,
  detachDevice,
  failLeg,
  hasRoom,
  leaveDeleted,
  legProblem,
  readdLeg,
  removeLeg,
  whenDurable,
} from '../../core/mirror/legs/membership.ts';
import type { LegHistory } from '../../core/mirror/assemble/lineage.ts';
import { lastCopyBeside } from '../../core/mirror/legs/last-copy.ts';
import { MAX_LEGS, type Leg } from '../../core/mirror/legs/leg.ts';
import type { MirrorSet } from '../../core/mirror/mirror.ts';
import { outOfSyncBytes } from '../../core/mirror/status.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { RemoteDevice } from '../../core/remote/device.ts';
import type { Remembered } from '../../core/remote/fingerprints.ts';
import { RemoteLeg } from '../remote/leg.ts';
import type { Assembled } from './build-device.ts';
import { heldError, refuseWhileHeld, waitsForOf } from './peer-loss.ts';
import { orderBlock, type BlockAnswer, type BlockOrder } from '../legs/proxy-device.ts';
import type { OpenLeg } from '../legs/open-leg.ts';
import type { LowerLeg } from '../legs/stack.ts';
import { describeDeviceReason } from '../../core/control/device-text.ts';

export interface Answer<V> {
  done(value: V): void;
  refuse(error: ControlError): void;
}

/** Where a leg of the set stands. */
export type LegFacts = Omit<LegReport, 'name'>;

export interface Detached {
  /** What a remote leg must hold when it is opened again; empty: nobody can say. */
  readonly remembered: readonly Remembered[];
  /** Its server has shown another content already. */
  readonly isOther: boolean;
}

export interface LegCalls {
  /** `leg`: as the user named it or its number, here and below. */
  'leg-facts': { readonly args: { readonly leg: string }; readonly value: LegFacts };
  /** Legs that are waited for are given up: these, or all if none is named. */
  'confirm-fenced': {
    readonly args: { readonly legs: readonly string[]; readonly force: boolean };
    readonly value: ConfirmFencedReport;
  };
  /** For who reads and writes the metadata of a set that is frozen. */
  'leg-block': {
    readonly args: { readonly leg: string; readonly order: BlockOrder };
    readonly value: BlockAnswer;
  };
  'fail-leg': { readonly args: { readonly leg: string }; readonly value: LegFacts };
  'remove-leg': { readonly args: { readonly leg: string }; readonly value: LegFacts };
  /**
   * Refuses what `add-leg` would refuse of a device, or `re-add-leg` of `leg`'s, and changes nothing: for who
   * has to overwrite something first.
   */
  'check-leg': {
    readonly args: {
      readonly leg: string | null;
      readonly device: Pick<BlockDevice, 'name' | 'sectors' | 'limits'>;
      readonly replaces: string | null;
    };
    readonly value: null;
  };
  /** Its file ends before the leg does. Of a device that is no mirror nothing can be done. */
  'leg-is-cut': { readonly args: { readonly leg: string }; readonly value: null };
  /** Its server has given it to another host's mirror. */
  'leg-is-taken': {
    readonly args: { readonly leg: string; readonly why: string };
    readonly value: null;
  };
  /** Its file has no name any more. False: it stays, for want of another, and is to be asked about again. */
  'leg-is-deleted': { readonly args: { readonly leg: string }; readonly value: boolean };
  /** Refuses that another table believes only these legs, where a part of the data is on none of them. */
  'check-believed': {
    readonly args: { readonly legs: readonly string[] };
    readonly value: null;
  };
  'add-leg': {
    readonly args: {
      readonly device: OpenLeg;
      readonly writeMostly: boolean;
      readonly replaces: string | null;
      /** Who it is from now on. */
      readonly uuid: string;
    };
    readonly value: LegFacts;
  };
  /** Answered when all that has changed so far is durable: then legs that were refused are given back. */
  'record-legs': { readonly args: null; readonly value: null };
  /**
   * The same, where there is nothing new: metadata on the legs is another one then, and those that have gone
   * unnoticed are out. Refused with `io`: all have gone.
   */
  'record-anew': { readonly args: null; readonly value: null };
  /** What a leg must show to come back, where legs carry metadata; null where they do not. */
  'leg-history': { readonly args: { readonly leg: string }; readonly value: LegHistory | null };
  /** The leg that says this of itself, wherever it is; null: the set has no such leg. */
  'leg-of-uuid': {
    readonly args: { readonly setUuid: string; readonly legUuid: string };
    readonly value: LegFacts | null;
  };
  /**
   * Answered when all that a leg was given has ended, also the notice that it is out: from now on others write there.
   * False: it is in again.
   */
  'leg-at-rest': { readonly args: { readonly leg: string }; readonly value: boolean };
  /** Its device may be closed and opened again; refused while requests are under way there. Null: it had none. */
  'detach-leg': { readonly args: { readonly leg: string }; readonly value: Detached | null };
  /** `isSame` false: it may hold anything. A leg that has been moved is called as its device from now on. */
  're-add-leg': {
    readonly args: {
      readonly leg: string;
      readonly device: OpenLeg | LowerLeg;
      readonly isSame: boolean;
      /** What it carries, where legs carry metadata: that may say that it is not the same. */
      readonly found: LegMetadata | null;
    };
    readonly value: LegFacts;
  };
}

type LegHandlers = {
  readonly [C in keyof LegCalls]: (
    parts: Assembled,
    args: LegCalls[C]['args'],
    answer: Answer<LegCalls[C]['value']>,
  ) => void;
};

export const LEG_HANDLERS: LegHandlers = {
  'leg-facts': (parts, { leg }, answer) => {
    const set = setOf(parts);
    answer.done(factsOf(set, findLeg(set, leg)));
  },

  'leg-is-taken': ({ mirror }, args, answer) => {
    const leg = mirror?.legs.find(({ name }) => name === args.leg);
    // What an operator has taken out is his to give away; so is what was out from the start.
    const isOurs = leg !== undefined && !leg.failedByHand && leg.state !== 'stale';
    if (isOurs) mirror?.stopForOtherHost(leg, args.why);
    answer.done(null);
  },

  'confirm-fenced': (parts, { legs, force }, answer) => {
    const set = setOf(parts);
    const named = legs.map((leg) => findLeg(set, leg));
    const given = set.hold.waitsFor.filter((leg) => named.length === 0 || named.includes(leg));
    const givenUp = given.map(({ name }) => name);
    if (given.length > 0 && set.hold.rule === 'wait' && !force) {
      const why = `${set.name} is configured to wait for ${givenUp.join(' and ')} (--on-peer-loss wait)`;
      throw new ControlError(
        'busy',
        `${why}. If the other host is fenced, use --force to continue`,
      );
    }
    set.hold.giveUp(given);
    whenDurable(set, (errno) => {
      const waitsFor = waitsForOf(set);
      if (errno !== 0 && waitsFor.length === 0) answer.refuse(notRecorded(set, errno));
      else answer.done({ name: set.name, givenUp, waitsFor });
    });
  },

  'leg-block': (parts, { leg, order }, answer) => {
    const { device } = findLeg(setOf(parts), leg);
    if (device === null) throw new ControlError('no-leg', `leg ${leg} is not open`);
    orderBlock(device, order, (ended) => answer.done(ended));
  },

  'fail-leg': (parts, args, answer) => {
    const set = setOf(parts);
    const leg = findLeg(set, args.leg);
    whenSpare(set, leg, answer, () => {
      const tell = answerWith(set, leg, answer);
      const done = (errno: number): void => {
        if (errno === 0 || !leg.failedByHand) tell(errno);
        else answer.refuse(failedUnrecorded(set, leg, errno));
      };
      if (!failLeg(set, leg, done)) throw lastCopy(set, leg);
    });
  },

  'remove-leg': (parts, args, answer) => {
    const set = setOf(parts);
    const leg = findLeg(set, args.leg);
    whenSpare(set, leg, answer, () => {
      if (leg.isLeaving) throw new ControlError('busy', `leg ${leg.name} is already being removed`);
      if (!removeLeg(set, leg, answerWith(set, leg, answer))) throw lastCopy(set, leg);
    });
  },

  'record-legs': (parts, _, answer) => answerRecorded(setOf(parts), answer),

  'record-anew': (parts, _, answer) => {
    const set = setOf(parts);
    refuseWhileHeld(set);
    set.commits.changed();
    whenDurable(set, (errno) => {
      if (errno === 0) answer.done(null);
      else
        answer.refuse(
          heldError(set) ??
            new ControlError(
              'io',
              `${set.name}: ${describeDeviceReason({ code: 'all-legs-failed', canAssemble: true }, set.name)}`,
            ),
        );
    });
  },

  'leg-history': (parts, { leg }, answer) => {
    const { uuid } = findLeg(setOf(parts), leg);
    answer.done(uuid === null ? null : (parts.native?.pastOf(uuid) ?? null));
  },

  'leg-of-uuid': (parts, { setUuid, legUuid }, answer) => {
    const set = setOf(parts);
    const leg = set.legs.find(({ uuid }) => uuid === legUuid);
    const history = leg === undefined ? null : (parts.native?.pastOf(legUuid) ?? null);
    const isOurs = leg !== undefined && history?.setUuid === setUuid;
    answer.done(isOurs ? factsOf(set, leg) : null);
  },

  'check-leg': (parts, { leg: name, device, replaces }, answer) => {
    const set = setOf(parts);
    const leg = name === null ? null : findLeg(set, name);
    if (leg === null) refuseMore(set, device.name, replaces);
    else refuseBusy(leg);
    refuseUnfit(set, device, leg?.startSector ?? 0);
    answer.done(null);
  },

  'leg-is-cut': ({ mirror }, { leg: name }, answer) => {
    const leg = mirror?.legs.find((one) => one.name === name);
    if (leg !== undefined) mirror?.legErrors.noteCut(leg);
    answer.done(null);
  },

  'leg-is-deleted': ({ mirror }, { leg: name }, answer) => {
    const leg = mirror?.legs.find((one) => one.name === name);
    answer.done(mirror === null || leg === undefined || leaveDeleted(mirror, leg));
  },

  'check-believed': (parts, { legs }, answer) => {
    const set = setOf(parts);
    const last = lastCopyBeside(set, legs);
    if (last === null) {
      answer.done(null);
      return;
    }
    const why = `leg ${last.name} has the only up-to-date copy of some data of ${set.name}`;
    const remedy = 'Wait until the other legs are in sync, or load the table with --force';
    throw new ControlError(
      'would-lose-data',
      `${why}, and the new table drops this leg. ${remedy}`,
    );
  },

  'add-leg': (parts, { device, writeMostly, replaces, uuid }, answer) => {
    const set = setOf(parts);
    const old = refuseMore(set, device.path, replaces);
    const attached = attach(parts, set, device, 0);
    const options = { name: device.path, startSector: 0, writeMostly, replaces: old, uuid };
    const leg = addLeg(set, { ...options, device: attached }, (errno) => tell(errno));
    const tell = answerWith(set, leg, answer);
  },

  'leg-at-rest': (parts, args, answer) => {
    const set = setOf(parts);
    const leg = findLeg(set, args.leg);
    const told = (): void => {
      if (leg.isActive) answer.done(false);
      else leg.whenIdle(() => answer.done(true));
    };
    whenDurable(set, () => {
      if (parts.native === null) told();
      else parts.native.whenTold(leg, told);
    });
  },

  'detach-leg': (parts, args, answer) => {
    const set = setOf(parts);
    const leg = findLeg(set, args.leg);
    refuseBusy(leg);
    // Until it is on record that the leg is out, a restart would believe what it holds.
    whenDurable(set, (errno) => {
      orRefuse(answer, () => {
        // During a hold a restart is meant to believe it.
        if (errno !== 0 && !set.commits.isHeld) throw notRecorded(set, errno);
        refuseBusy(leg);
        const detached = leg.device === null ? null : detachedOf(leg.device);
        detachDevice(leg);
        answer.done(detached);
      });
    });
  },

  're-add-leg': (parts, { leg: name, device, isSame, found }, answer) => {
    const set = setOf(parts);
    const leg = findLeg(set, name);
    refuseBusy(leg);
    const attached = attach(parts, set, device, leg.startSector);
    const strange = found === null ? null : set.strangenessOf(leg, found);
    if (strange !== null) {
      set.log.info({ device: set.name, leg: leg.name, why: strange }, 'leg needs a full resync');
    }
    const isAsItLeft = isSame && strange === null;
    leg.name = device.path;
    readdLeg(set, leg, attached, isAsItLeft, (errno) => tell(errno));
    const tell = answerWith(set, leg, answer);
  },
};

type Refusal = Pick<Answer<never>, 'refuse'>;

/** What is thrown later than from the handler itself. */
function orRefuse(answer: Refusal, act: () => void): void {
  try {
    act();
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    answer.refuse(error);
  }
}

/** Refuses when those that would stay do not answer; nothing has been done to the leg then. */
function whenSpare(set: MirrorSet, leg: Leg, answer: Refusal, act: () => void): void {
  askOthers(set, leg, (silent) => {
    orRefuse(answer, () => {
      // One that another has replaced may have left meanwhile.
      findLeg(set, leg.name);
      refuseWhileHeld(set);
      if (silent.length > 0) throw lastCopy(set, leg, silent);
      act();
    });
  });
}

/** In the thread of its device, or in this one. */
function detachedOf(device: BlockDevice): Detached {
  const isRemote = device instanceof RemoteDevice || device instanceof RemoteLeg;
  if (!isRemote) return NOTHING;
  return device.isStale
    ? { remembered: [], isOther: true }
    : { remembered: device.remember(), isOther: false };
}

export const NOTHING: Detached = { remembered: [], isOther: false };

/** @throws ControlError unsupported */
export function setOf({ mapped, mirror }: Pick<Assembled, 'mapped' | 'mirror'>): MirrorSet {
  if (mirror !== null) return mirror;
  throw new ControlError('unsupported', `device ${mapped.name} is not a running mirror`);
}

/** By name or number. @throws ControlError no-leg */
export function findLeg(set: MirrorSet, wanted: string): Leg {
  const leg =
    set.legs.find(({ name }) => name === wanted) ??
    set.legs.find(({ slot }) => String(slot) === wanted);
  if (leg !== undefined) return leg;
  throw new ControlError('no-leg', `device ${set.name} has no leg ${wanted}`, {
    code: 'unknown-leg',
    leg: wanted,
  });
}

/** @throws ControlError bad-leg: the device does not fit */
function attach(
  parts: Assembled,
  set: MirrorSet,
  device: OpenLeg | LowerLeg,
  startSector: number,
): BlockDevice {
  const attached = parts.attach(device);
  refuseUnfit(set, attached, startSector);
  return attached;
}

function refuseUnfit(
  set: MirrorSet,
  device: Pick<BlockDevice, 'name' | 'sectors' | 'limits'>,
  startSector: number,
): void {
  const problem = legProblem(set, device, startSector);
  if (problem === null) return;
  const block = device.limits.logicalBlockSize;
  const isLong = isLegUri(device.name) && block > set.limits.logicalBlockSize;
  const way = isLong
    ? `. To serve it with smaller blocks, run: nbdkit --filter=blocksize nbd uri=URI minblock=${block}`
    : '';
  throw new ControlError(
    'bad-leg',
    `cannot add leg ${device.name} to ${set.name}: ${problem}${way}`,
  );
}

/** Returns the leg that is to leave when the new one is in sync. */
function refuseMore(set: MirrorSet, path: string, replaces: string | null): Leg | null {
  refuseWhileHeld(set);
  const old = replaces === null ? null : findLeg(set, replaces);
  const twin = set.legs.find(({ name }) => name === path);
  if (twin !== undefined)
    throw new ControlError('exists', `leg ${path} is already part of ${set.name}`);
  if (!hasRoom(set)) {
    throw new ControlError('bad-leg', `${set.name} already has the maximum of ${MAX_LEGS} legs`);
  }
  refuseSecond(set, old);
  return old;
}

function refuseSecond(set: MirrorSet, old: Leg | null): void {
  if (old === null) return;
  const next = set.legs.find(({ replaces }) => replaces === old.slot);
  if (next === undefined) return;
  throw new ControlError('busy', `leg ${old.name} is already being replaced by ${next.name}`);
}

function refuseBusy(leg: Leg): void {
  if (leg.isLeaving) throw new ControlError('busy', `leg ${leg.name} is being removed`);
  if (leg.isActive)
    throw new ControlError('busy', `leg ${leg.name} is already active (${leg.shownState})`);
  if (leg.inFlight === 0) return;
  const what = `${leg.inFlight} request${leg.inFlight === 1 ? '' : 's'}`;
  throw new ControlError(
    'busy',
    `leg ${leg.name} still has ${what} in flight from before it failed. Try again later`,
  );
}

/** What the leg lacks is told as of the change: when that is durable, some may have been copied. */
function answerWith(set: MirrorSet, leg: Leg, answer: Answer<LegFacts>): (errno: number) => void {
  const lacking = outOfSyncBytes(set, leg);
  return (errno) => {
    if (errno === 0) answer.done({ ...factsOf(set, leg), outOfSyncBytes: lacking });
    else answer.refuse(notRecorded(set, errno));
  };
}

function factsOf(set: MirrorSet, leg: Leg): LegFacts {
  const { name, slot: index, shownState: state } = leg;
  return { leg: name, index, state, outOfSyncBytes: outOfSyncBytes(set, leg) };
}

function answerRecorded(set: MirrorSet, answer: Answer<null>): void {
  whenDurable(set, (errno) => {
    if (errno === 0) answer.done(null);
    else answer.refuse(notRecorded(set, errno));
  });
}

function notRecorded(set: MirrorSet, errno: number): ControlError {
  const why = heldError(set)?.message ?? errnoName(errno);
  return new ControlError('io', `cannot write the metadata of ${set.name}: ${why}`);
}

function failedUnrecorded(set: MirrorSet, { name }: Leg, errno: number): ControlError {
  const { code, message } = notRecorded(set, errno);
  return new ControlError(code, `leg ${name} is marked as failed, but only in memory: ${message}`);
}

function lastCopy(set: MirrorSet, leg: Leg, silent: readonly Leg[] = []): ControlError {
  const what = `leg ${leg.name} has the only up-to-date copy of some or all data of ${set.name}`;
  const names = silent.map(({ name }) => name).join(', ');
  const others = silent.length === 0 ? '' : ` (no response from ${names})`;
  return new ControlError('would-lose-data', `${what}${others}, so data would be lost without it`);
}
