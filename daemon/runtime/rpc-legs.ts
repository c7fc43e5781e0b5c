/** Calls that change the legs of a mirror, where it lives. They answer when the record says so. */
import type { LegMetadata } from '../../core/mirror/format/superblock.ts';
import { errnoName } from '../../core/base/errno.ts';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import type { ConfirmFencedReport, LegReport } from '../../core/control/status.ts';
import { probeOtherLegs } from '../../core/mirror/legs/probe.ts';
import {
  addLeg,
  detachDevice,
  failLeg,
  hasFreeSlot,
  ejectDeletedLeg,
  validateLegDevice,
  reAddLeg,
  removeLeg,
  waitForCommit,
} from '../../core/mirror/legs/membership.ts';
import type { LegLineage } from '../../core/mirror/assemble/lineage.ts';
import { findDroppedLastCopy } from '../../core/mirror/legs/last-copy.ts';
import { MAX_LEGS, type Leg } from '../../core/mirror/legs/leg.ts';
import type { MirrorDevice } from '../../core/mirror/mirror.ts';
import { countOutOfSyncBytes } from '../../core/mirror/status.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { RemoteDevice } from '../../core/remote/device.ts';
import type { SavedFingerprint } from '../../core/remote/fingerprints.ts';
import { RemoteLeg } from '../remote/leg.ts';
import type { BuiltDevice } from './build-device.ts';
import { ioSuspendedError, checkIoNotSuspended, listAwaitedLegs } from './peer-loss.ts';
import { submitBlockCommand, type BlockResult, type BlockCommand } from '../legs/proxy-device.ts';
import type { LegHandle } from '../legs/open-leg.ts';
import type { StackedLegHandle } from '../legs/stack.ts';
import { describeDeviceReason } from '../../core/control/device-text.ts';

export interface RpcReply<V> {
  done(value: V): void;
  reject(error: ControlError): void;
}

/** Where a leg of the set stands. */
export type LegInfo = Omit<LegReport, 'name'>;

export interface DetachedRemoteState {
  /** What a remote leg must hold when it is opened again; empty: nobody can say. */
  readonly remembered: readonly SavedFingerprint[];
  /** Its server has shown another content already. */
  readonly hasContentChanged: boolean;
}

export interface LegCalls {
  /** `leg`: as the user named it or its number, here and below. */
  'leg-facts': { readonly args: { readonly leg: string }; readonly value: LegInfo };
  /** Legs that are waited for are given up: these, or all if none is named. */
  'confirm-fenced': {
    readonly args: { readonly legs: readonly string[]; readonly force: boolean };
    readonly value: ConfirmFencedReport;
  };
  /** For who reads and writes the metadata of a set that is frozen. */
  'leg-block': {
    readonly args: { readonly leg: string; readonly order: BlockCommand };
    readonly value: BlockResult;
  };
  'fail-leg': { readonly args: { readonly leg: string }; readonly value: LegInfo };
  'remove-leg': { readonly args: { readonly leg: string }; readonly value: LegInfo };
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
      readonly device: LegHandle;
      readonly writeMostly: boolean;
      readonly replaces: string | null;
      /** Who it is from now on. */
      readonly uuid: string;
    };
    readonly value: LegInfo;
  };
  /** Answered when all that has changed so far is durable: then legs that were refused are given back. */
  'record-legs': { readonly args: null; readonly value: null };
  /**
   * The same, where there is nothing new: metadata on the legs is another one then, and those that have gone
   * unnoticed are out. Refused with `io`: all have gone.
   */
  'record-anew': { readonly args: null; readonly value: null };
  /** What a leg must show to come back, where legs carry metadata; null where they do not. */
  'leg-history': { readonly args: { readonly leg: string }; readonly value: LegLineage | null };
  /** The leg that says this of itself, wherever it is; null: the set has no such leg. */
  'leg-of-uuid': {
    readonly args: { readonly setUuid: string; readonly legUuid: string };
    readonly value: LegInfo | null;
  };
  /**
   * Answered when all that a leg was given has ended, also the notice that it is out: from now on others write there.
   * False: it is in again.
   */
  'leg-at-rest': { readonly args: { readonly leg: string }; readonly value: boolean };
  /** Its device may be closed and opened again; refused while requests are under way there. Null: it had none. */
  'detach-leg': {
    readonly args: { readonly leg: string };
    readonly value: DetachedRemoteState | null;
  };
  /** `isSame` false: it may hold anything. A leg that has been moved is called as its device from now on. */
  're-add-leg': {
    readonly args: {
      readonly leg: string;
      readonly device: LegHandle | StackedLegHandle;
      readonly isSame: boolean;
      /** What it carries, where legs carry metadata: that may say that it is not the same. */
      readonly found: LegMetadata | null;
    };
    readonly value: LegInfo;
  };
}

type LegHandlers = {
  readonly [C in keyof LegCalls]: (
    parts: BuiltDevice,
    args: LegCalls[C]['args'],
    reply: RpcReply<LegCalls[C]['value']>,
  ) => void;
};

export const LEG_HANDLERS: LegHandlers = {
  'leg-facts': (parts, { leg }, reply) => {
    const mirror = requireMirror(parts);
    reply.done(getLegInfo(mirror, requireLeg(mirror, leg)));
  },

  'leg-is-taken': ({ mirror }, args, reply) => {
    const leg = mirror?.legs.find(({ name }) => name === args.leg);
    // What an operator has taken out is his to give away; so is what was out from the start.
    const belongsToMirror = leg !== undefined && !leg.failedByHand && leg.state !== 'stale';
    if (belongsToMirror) mirror?.stopAfterTakeover(leg, args.why);
    reply.done(null);
  },

  'confirm-fenced': (parts, { legs, force }, reply) => {
    const mirror = requireMirror(parts);
    const named = legs.map((leg) => requireLeg(mirror, leg));
    const fenced = mirror.peerLossGate.awaitedLegs.filter(
      (leg) => named.length === 0 || named.includes(leg),
    );
    const givenUp = fenced.map(({ name }) => name);
    if (fenced.length > 0 && mirror.peerLossGate.policy === 'wait' && !force) {
      const reason = `${mirror.name} is configured to wait for ${givenUp.join(' and ')} (--on-peer-loss wait)`;
      throw new ControlError(
        'busy',
        `${reason}. If the other host is fenced, use --force to continue`,
      );
    }
    mirror.peerLossGate.abandonLegs(fenced);
    waitForCommit(mirror, (errno) => {
      const waitsFor = listAwaitedLegs(mirror);
      if (errno !== 0 && waitsFor.length === 0) reply.reject(commitFailedError(mirror, errno));
      else reply.done({ name: mirror.name, givenUp, waitsFor });
    });
  },

  'leg-block': (parts, { leg, order }, reply) => {
    const { device } = requireLeg(requireMirror(parts), leg);
    if (device === null) throw new ControlError('no-leg', `leg ${leg} is not open`);
    submitBlockCommand(device, order, (result) => reply.done(result));
  },

  'fail-leg': (parts, args, reply) => {
    const mirror = requireMirror(parts);
    const leg = requireLeg(mirror, args.leg);
    whenRedundant(mirror, leg, reply, () => {
      const respond = createLegReplier(mirror, leg, reply);
      const done = (errno: number): void => {
        if (errno === 0 || !leg.failedByHand) respond(errno);
        else reply.reject(failNotCommittedError(mirror, leg, errno));
      };
      if (!failLeg(mirror, leg, done)) throw lastCopyError(mirror, leg);
    });
  },

  'remove-leg': (parts, args, reply) => {
    const mirror = requireMirror(parts);
    const leg = requireLeg(mirror, args.leg);
    whenRedundant(mirror, leg, reply, () => {
      if (leg.isRemoving)
        throw new ControlError('busy', `leg ${leg.name} is already being removed`);
      if (!removeLeg(mirror, leg, createLegReplier(mirror, leg, reply)))
        throw lastCopyError(mirror, leg);
    });
  },

  'record-legs': (parts, _, reply) => replyWhenDurable(requireMirror(parts), reply),

  'record-anew': (parts, _, reply) => {
    const mirror = requireMirror(parts);
    checkIoNotSuspended(mirror);
    mirror.updateQueue.requestUpdate();
    waitForCommit(mirror, (errno) => {
      if (errno === 0) reply.done(null);
      else
        reply.reject(
          ioSuspendedError(mirror) ??
            new ControlError(
              'io',
              `${mirror.name}: ${describeDeviceReason({ code: 'all-legs-failed', canAssemble: true }, mirror.name)}`,
            ),
        );
    });
  },

  'leg-history': (parts, { leg }, reply) => {
    const { uuid } = requireLeg(requireMirror(parts), leg);
    reply.done(uuid === null ? null : (parts.legSuperblocks?.getLineage(uuid) ?? null));
  },

  'leg-of-uuid': (parts, { setUuid: mirrorUuid, legUuid }, reply) => {
    const mirror = requireMirror(parts);
    const leg = mirror.legs.find(({ uuid }) => uuid === legUuid);
    const history = leg === undefined ? null : (parts.legSuperblocks?.getLineage(legUuid) ?? null);
    const belongsToMirror = leg !== undefined && history?.mirrorUuid === mirrorUuid;
    reply.done(belongsToMirror ? getLegInfo(mirror, leg) : null);
  },

  'check-leg': (parts, { leg: name, device, replaces }, reply) => {
    const mirror = requireMirror(parts);
    const leg = name === null ? null : requireLeg(mirror, name);
    if (leg === null) checkCanAddLeg(mirror, device.name, replaces);
    else checkLegIdle(leg);
    checkLegFits(mirror, device, leg?.startSector ?? 0);
    reply.done(null);
  },

  'leg-is-cut': ({ mirror }, { leg: name }, reply) => {
    const leg = mirror?.legs.find((item) => item.name === name);
    if (leg !== undefined) mirror?.legErrors.handleTruncation(leg);
    reply.done(null);
  },

  'leg-is-deleted': ({ mirror }, { leg: name }, reply) => {
    const leg = mirror?.legs.find((item) => item.name === name);
    reply.done(mirror === null || leg === undefined || ejectDeletedLeg(mirror, leg));
  },

  'check-believed': (parts, { legs }, reply) => {
    const mirror = requireMirror(parts);
    const lastCopyLeg = findDroppedLastCopy(mirror, legs);
    if (lastCopyLeg === null) {
      reply.done(null);
      return;
    }
    const reason = `leg ${lastCopyLeg.name} has the only up-to-date copy of some data of ${mirror.name}`;
    const hint = 'Wait until the other legs are in sync, or load the table with --force';
    throw new ControlError(
      'would-lose-data',
      `${reason}, and the new table drops this leg. ${hint}`,
    );
  },

  'add-leg': (parts, { device, writeMostly, replaces, uuid }, reply) => {
    const mirror = requireMirror(parts);
    const replaced = checkCanAddLeg(mirror, device.path, replaces);
    const attached = attach(parts, mirror, device, 0);
    const options = { name: device.path, startSector: 0, writeMostly, replaces: replaced, uuid };
    const leg = addLeg(mirror, { ...options, device: attached }, (errno) => respond(errno));
    const respond = createLegReplier(mirror, leg, reply);
  },

  'leg-at-rest': (parts, args, reply) => {
    const mirror = requireMirror(parts);
    const leg = requireLeg(mirror, args.leg);
    const onNotified = (): void => {
      if (leg.isActive) reply.done(false);
      else leg.whenIdle(() => reply.done(true));
    };
    waitForCommit(mirror, () => {
      if (parts.legSuperblocks === null) onNotified();
      else parts.legSuperblocks.waitForFailureNotice(leg, onNotified);
    });
  },

  'detach-leg': (parts, args, reply) => {
    const mirror = requireMirror(parts);
    const leg = requireLeg(mirror, args.leg);
    checkLegIdle(leg);
    // Until it is on record that the leg is out, a restart would believe what it holds.
    waitForCommit(mirror, (errno) => {
      rejectOnError(reply, () => {
        // During a hold a restart is meant to believe it.
        if (errno !== 0 && !mirror.updateQueue.isSuspended) throw commitFailedError(mirror, errno);
        checkLegIdle(leg);
        const detached = leg.device === null ? null : captureRemoteState(leg.device);
        detachDevice(leg);
        reply.done(detached);
      });
    });
  },

  're-add-leg': (parts, { leg: name, device, isSame, found }, reply) => {
    const mirror = requireMirror(parts);
    const leg = requireLeg(mirror, name);
    checkLegIdle(leg);
    const attached = attach(parts, mirror, device, leg.startSector);
    const fullResyncReason = found === null ? null : mirror.checkReturningLeg(leg, found);
    if (fullResyncReason !== null) {
      mirror.log.info(
        { device: mirror.name, leg: leg.name, why: fullResyncReason },
        'leg needs a full resync',
      );
    }
    const canBitmapResync = isSame && fullResyncReason === null;
    leg.name = device.path;
    reAddLeg(mirror, leg, attached, canBitmapResync, (errno) => respond(errno));
    const respond = createLegReplier(mirror, leg, reply);
  },
};

type Rejecter = Pick<RpcReply<never>, 'reject'>;

/** What is thrown later than from the handler itself. */
function rejectOnError(reply: Rejecter, action: () => void): void {
  try {
    action();
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    reply.reject(error);
  }
}

/** Refuses when those that would stay do not answer; nothing has been done to the leg then. */
function whenRedundant(mirror: MirrorDevice, leg: Leg, reply: Rejecter, action: () => void): void {
  probeOtherLegs(mirror, leg, (unresponsive) => {
    rejectOnError(reply, () => {
      // One that another has replaced may have left meanwhile.
      requireLeg(mirror, leg.name);
      checkIoNotSuspended(mirror);
      if (unresponsive.length > 0) throw lastCopyError(mirror, leg, unresponsive);
      action();
    });
  });
}

/** In the thread of its device, or in this one. */
function captureRemoteState(device: BlockDevice): DetachedRemoteState {
  const isRemote = device instanceof RemoteDevice || device instanceof RemoteLeg;
  if (!isRemote) return NO_REMOTE_STATE;
  return device.isStale
    ? { remembered: [], hasContentChanged: true }
    : { remembered: device.exportFingerprints(), hasContentChanged: false };
}

export const NO_REMOTE_STATE: DetachedRemoteState = { remembered: [], hasContentChanged: false };

/** @throws ControlError unsupported */
export function requireMirror({
  mapped,
  mirror,
}: Pick<BuiltDevice, 'mapped' | 'mirror'>): MirrorDevice {
  if (mirror !== null) return mirror;
  throw new ControlError('unsupported', `device ${mapped.name} is not a running mirror`);
}

/** By name or number. @throws ControlError no-leg */
export function requireLeg(mirror: MirrorDevice, nameOrSlot: string): Leg {
  const leg =
    mirror.legs.find(({ name }) => name === nameOrSlot) ??
    mirror.legs.find(({ slot }) => String(slot) === nameOrSlot);
  if (leg !== undefined) return leg;
  throw new ControlError('no-leg', `device ${mirror.name} has no leg ${nameOrSlot}`, {
    code: 'unknown-leg',
    leg: nameOrSlot,
  });
}

/** @throws ControlError bad-leg: the device does not fit */
function attach(
  parts: BuiltDevice,
  mirror: MirrorDevice,
  device: LegHandle | StackedLegHandle,
  startSector: number,
): BlockDevice {
  const attached = parts.attach(device);
  checkLegFits(mirror, attached, startSector);
  return attached;
}

function checkLegFits(
  mirror: MirrorDevice,
  device: Pick<BlockDevice, 'name' | 'sectors' | 'limits'>,
  startSector: number,
): void {
  const errorText = validateLegDevice(mirror, device, startSector);
  if (errorText === null) return;
  const block = device.limits.logicalBlockSize;
  const hasLargerBlocks = isLegUri(device.name) && block > mirror.limits.logicalBlockSize;
  const hint = hasLargerBlocks
    ? `. To serve it with smaller blocks, run: nbdkit --filter=blocksize nbd uri=URI minblock=${block}`
    : '';
  throw new ControlError(
    'bad-leg',
    `cannot add leg ${device.name} to ${mirror.name}: ${errorText}${hint}`,
  );
}

/** Returns the leg that is to leave when the new one is in sync. */
function checkCanAddLeg(mirror: MirrorDevice, path: string, replaces: string | null): Leg | null {
  checkIoNotSuspended(mirror);
  const replaced = replaces === null ? null : requireLeg(mirror, replaces);
  const duplicate = mirror.legs.find(({ name }) => name === path);
  if (duplicate !== undefined)
    throw new ControlError('exists', `leg ${path} is already part of ${mirror.name}`);
  if (!hasFreeSlot(mirror)) {
    throw new ControlError('bad-leg', `${mirror.name} already has the maximum of ${MAX_LEGS} legs`);
  }
  checkNotBeingReplaced(mirror, replaced);
  return replaced;
}

function checkNotBeingReplaced(mirror: MirrorDevice, replaced: Leg | null): void {
  if (replaced === null) return;
  const next = mirror.legs.find(({ replaces }) => replaces === replaced.slot);
  if (next === undefined) return;
  throw new ControlError('busy', `leg ${replaced.name} is already being replaced by ${next.name}`);
}

function checkLegIdle(leg: Leg): void {
  if (leg.isRemoving) throw new ControlError('busy', `leg ${leg.name} is being removed`);
  if (leg.isActive)
    throw new ControlError('busy', `leg ${leg.name} is already active (${leg.reportedState})`);
  if (leg.inFlight === 0) return;
  const detail = `${leg.inFlight} request${leg.inFlight === 1 ? '' : 's'}`;
  throw new ControlError(
    'busy',
    `leg ${leg.name} still has ${detail} in flight from before it failed. Try again later`,
  );
}

/** What the leg lacks is told as of the change: when that is durable, some may have been copied. */
function createLegReplier(
  mirror: MirrorDevice,
  leg: Leg,
  reply: RpcReply<LegInfo>,
): (errno: number) => void {
  const bytesOutOfSync = countOutOfSyncBytes(mirror, leg);
  return (errno) => {
    if (errno === 0) reply.done({ ...getLegInfo(mirror, leg), outOfSyncBytes: bytesOutOfSync });
    else reply.reject(commitFailedError(mirror, errno));
  };
}

function getLegInfo(mirror: MirrorDevice, leg: Leg): LegInfo {
  const { name, slot: index, reportedState: state } = leg;
  return { leg: name, index, state, outOfSyncBytes: countOutOfSyncBytes(mirror, leg) };
}

function replyWhenDurable(mirror: MirrorDevice, reply: RpcReply<null>): void {
  waitForCommit(mirror, (errno) => {
    if (errno === 0) reply.done(null);
    else reply.reject(commitFailedError(mirror, errno));
  });
}

function commitFailedError(mirror: MirrorDevice, errno: number): ControlError {
  const reason = ioSuspendedError(mirror)?.message ?? errnoName(errno);
  return new ControlError('io', `cannot write the metadata of ${mirror.name}: ${reason}`);
}

function failNotCommittedError(mirror: MirrorDevice, { name }: Leg, errno: number): ControlError {
  const { code, message } = commitFailedError(mirror, errno);
  return new ControlError(code, `leg ${name} is marked as failed, but only in memory: ${message}`);
}

function lastCopyError(
  mirror: MirrorDevice,
  leg: Leg,
  unresponsive: readonly Leg[] = [],
): ControlError {
  const detail = `leg ${leg.name} has the only up-to-date copy of some or all data of ${mirror.name}`;
  const names = unresponsive.map(({ name }) => name).join(', ');
  const others = unresponsive.length === 0 ? '' : ` (no response from ${names})`;
  return new ControlError(
    'would-lose-data',
    `${detail}${others}, so data would be lost without it`,
  );
}
