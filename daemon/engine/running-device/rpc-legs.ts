/**
 * Implements the device calls (see rpc.ts) that inspect and change the legs of
 * a running mirror.
 *
 * The control (main) thread makes these calls, and the handlers run in the thread that performs the
 * mirror's I/O. A call that adds, fails or removes a leg on request replies only after the
 * superblock update that records the change has committed, which means that it is durable. A `leg` argument is
 * a leg's name or slot number, except in the `report-leg-*` notifications, which take only a name.
 */
import { pluralize } from '../../../core/base/units.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { assert } from '../../../core/base/assert.ts';
import { ERRNO, errnoName } from '../../../core/base/errno.ts';
import type { CommonSuperblock } from '../../../core/mirror/format/superblock.ts';
import { MirrorStateFile } from '../../../core/mirror/superblock/state-file.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import type { ConfirmFencedReport, LegReport } from '../../../core/control/status.ts';
import { probeOtherLegs } from '../../../core/mirror/legs/probe.ts';
import {
  addLeg,
  failLeg,
  hasFreeSlot,
  ejectDeletedLeg,
  ejectLegOfHost,
  demoteAndEjectStoppingLeg,
  validateLegDevice,
  reAddLeg,
  removeLeg,
  waitForCommit,
} from '../../../core/mirror/legs/membership.ts';
import type { LegLineage } from '../../../core/mirror/superblock/lineage.ts';
import { MAX_LEGS, type Leg } from '../../../core/mirror/legs/leg.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { countOutOfSyncBytes } from '../../../core/mirror/status.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { RemoteDevice } from '../../../core/remote/device.ts';
import type { SavedFingerprint } from '../../../core/remote/fingerprints.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import type { BuiltDevice } from './build-device.ts';
import {
  ioSuspendedError,
  checkIoNotSuspended,
  computeLegStatesToken,
  listAwaitedLegs,
  survivesTakeover,
} from './peer-loss.ts';
import { HEAD_SECTORS } from '../../legs/inspect/unexpected-data.ts';
import type { LegHandle } from '../../legs/open-leg.ts';
import { describeDeviceReason } from '../../../core/control/problems.ts';
import type { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import { checkNewLegSize } from './small-leg.ts';
import { defineCall, type RpcReply } from './call.ts';
import type { LegStanding, MirrorVersion } from '../../../core/handover/outdating.ts';
import { getWholeDevice, viewFrom } from '../../../core/block/offset-device.ts';

/** The name, slot, state and out-of-sync byte count of a leg. */
export type LegInfo = Omit<LegReport, 'name'>;

export interface DetachedRemoteState {
  /**
   * Fingerprints (hashes of sample blocks) of data that the leg must still hold when it is
   * reopened. Empty if none are known.
   */
  readonly remembered: readonly SavedFingerprint[];
  /** True if the server has already returned content that differs from what the mirror wrote. */
  readonly hasContentChanged: boolean;
}

export interface ReportedLeg extends Pick<Leg, 'name' | 'uuid' | 'transitionCount'> {
  readonly standing: LegStanding | null;
  readonly version: MirrorVersion;
}

export const LEG_CALLS = {
  'get-leg-info': defineCall<{ leg: string }, LegInfo>((parts, { leg }, reply) => {
    const mirror = requireMirror(parts);
    reply.done(getLegInfo(mirror, requireLeg(mirror, leg)));
  }),
  /**
   * Reports that another host has taken over a remote leg, which stops this mirror. Has no effect
   * if the leg is unknown, stale, given up or was failed by an operator.
   */
  'report-leg-taken-over': defineCall<{ leg: string; why: string }, null>(
    ({ mirror }, args, reply) => {
      const leg = mirror?.legs.find(({ name }) => name === args.leg);
      // Ignore the takeover if an operator has failed the leg or the leg has been stale since the
      // start, because another host may legitimately take such a leg.
      const belongsToMirror =
        leg !== undefined && !leg.membership.failedByHand && leg.state !== 'stale';
      if (mirror !== null && belongsToMirror && !hasGivenUp(mirror, leg)) {
        const legs = mirror.legs.map(({ name, state }) => ({ path: name, state }));
        if (!survivesTakeover(mirror.peerLossGate.policy, legs))
          mirror.stopAfterTakeover(leg, args.why);
        else if (leg.isActive)
          mirror.transitions.ejectLeg(leg, { code: 'claimed-elsewhere', detail: args.why });
      }
      reply.done(null);
    },
  ),
  /**
   * Confirms that the other host is fenced, so that a mirror suspended by its peer-loss policy
   * stops waiting for the given legs. An empty list means all awaited legs. Returns the legs
   * that the mirror has stopped waiting for and those that are still awaited.
   */
  'confirm-fenced': defineCall<
    {
      legs: readonly string[];
      ifToken: string | undefined;
    },
    ConfirmFencedReport
  >((parts, { legs, ifToken }, reply) => {
    const mirror = requireMirror(parts);
    if (ifToken !== undefined && ifToken !== computeLegStatesToken(mirror)) {
      const reason = 'a leg has changed state or the mirror has restarted since the token was read';
      throw new ControlError(
        'busy',
        `cannot confirm fencing for ${mirror.name}: ${reason}. Read the status again`,
        { code: 'leg-states-changed' },
      );
    }
    const named = legs.map((leg) => requireLeg(mirror, leg));
    const fenced = mirror.peerLossGate.awaitedLegs.filter(
      (leg) => named.length === 0 || named.includes(leg),
    );
    const givenUp = fenced.map(({ name }) => name);
    mirror.peerLossGate.abandonLegs(fenced);
    waitForCommit(mirror, (errno) => {
      const waitsFor = listAwaitedLegs(mirror);
      if (errno !== 0 && waitsFor.length === 0) reply.reject(commitFailedError(mirror, errno));
      else reply.done({ name: mirror.name, givenUp, waitsFor });
    });
  }),
  /** Returns what to report to the hosts of the legs (core/handover/outdating.ts). */
  'list-leg-standings': defineCall<null, readonly ReportedLeg[]>((parts, _, reply) => {
    const mirror = requireMirror(parts);
    const describe = (leg: Leg): ReportedLeg[] => {
      const { name, uuid, transitionCount } = leg;
      if (parts.legSuperblocks === null || mirror.takeoverMessage !== null) return [];
      const { mirrorUuid, run } = parts.legSuperblocks.identity;
      const version = { mirrorUuid, run, generation: mirror.updateQueue.generation };
      return [
        { name, uuid, transitionCount, version, standing: mirror.peerLossGate.getStanding(leg) },
      ];
    };
    waitForCommit(mirror, () => reply.done(mirror.legs.flatMap(describe)));
  }),
  'report-leg-outdated': defineCall<ReportedLeg, null>(({ mirror }, reported, reply) => {
    const leg = mirror?.legs.find(({ uuid }) => uuid === reported.uuid);
    if (leg !== undefined) mirror?.peerLossGate.onLegOutdated(leg, reported.transitionCount);
    reply.done(null);
  }),
  /** Ejects a leg whose host is shutting down. Rejects like `fail-leg`. */
  'report-host-stopping': defineHostEjection('host-stopped'),
  /** Like `report-host-stopping`, for a host that cannot mark its leg as outdated. */
  'demote-stopping-leg': defineCall<{ leg: string }, null>((parts, args, reply) => {
    const mirror = requireMirror(parts);
    const leg = requireLeg(mirror, args.leg);
    whenRedundant(mirror, leg, reply, () => {
      demoteAndEjectStoppingLeg(mirror, leg, (hasLeft) => {
        if (hasLeft) reply.done(null);
        else reply.reject(lastCopyError(mirror, leg));
      });
    });
  }),
  /**
   * Ejects a leg whose host no longer answers, without waiting for the leg timeout. Rejects with code
   * `would-lose-data` if the leg has the only up-to-date copy of some data.
   */
  'report-host-lost': defineHostEjection('unreachable'),
  /**
   * Fails a leg at an operator's request, which also prevents its automatic re-add. Rejects with
   * code `would-lose-data` if the leg has the only up-to-date copy of some data, or if the other
   * in-sync legs do not respond.
   */
  'fail-leg': defineCall<{ leg: string }, LegInfo>((parts, args, reply) => {
    const mirror = requireMirror(parts);
    const leg = requireLeg(mirror, args.leg);
    whenRedundant(mirror, leg, reply, () => {
      const respond = createLegReplier(mirror, leg, reply);
      const done = (errno: number): void => {
        if (errno === 0 || !leg.membership.failedByHand) respond(errno);
        else reply.reject(failNotCommittedError(mirror, leg, errno));
      };
      if (!failLeg(mirror, leg, done)) throw lastCopyError(mirror, leg);
    });
  }),
  /**
   * Removes a leg permanently. Rejects like `fail-leg`, and with code `busy` if the leg is already
   * being removed.
   */
  'remove-leg': defineCall<{ leg: string }, LegInfo>((parts, args, reply) => {
    const mirror = requireMirror(parts);
    const leg = requireLeg(mirror, args.leg);
    whenRedundant(mirror, leg, reply, () => {
      if (leg.isRemoving)
        throw new ControlError('busy', `leg ${leg.name} is already being removed`);
      if (!removeLeg(mirror, leg, createLegReplier(mirror, leg, reply)))
        throw lastCopyError(mirror, leg);
    });
  }),
  /**
   * Replies when all changes so far have committed. The caller can then release legs that the
   * mirror did not accept.
   */
  'wait-for-commit': defineCall<null, null>((parts, _, reply) =>
    replyWhenDurable(requireMirror(parts), reply),
  ),
  /**
   * Forces a superblock update even if nothing has changed. The update changes the metadata on
   * every active leg, so an idle leg that has become unavailable is detected and failed. Rejects
   * with code `io` if all legs have failed.
   */
  'force-superblock-update': defineCall<null, null>((parts, _, reply) => {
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
  }),
  /**
   * Returns the superblock that belongs in the mirror state file, and whether the file has it. Returns
   * null for a read-only mirror.
   */
  'get-state-file': defineCall<null, { latest: CommonSuperblock; isCurrent: boolean } | null>(
    ({ rollbackGuard: guard }, _, reply) =>
      reply.done(guard && { latest: guard.latest, isCurrent: guard.isFileCurrent }),
  ),
  /** Makes a writable mirror continue without its state file, which the caller may then close. */
  'release-state-file': defineCall<null, null>((parts, _, reply) => {
    assert(parts.rollbackGuard !== null, 'the mirror cannot run without its state file');
    parts.rollbackGuard.releaseFile(() => reply.done(null));
  }),
  /** Passes a state file to a mirror that has none. */
  'set-state-file': defineCall<LegHandle | null, null>((parts, file, reply) => {
    if (file !== null) parts.rollbackGuard?.setFile(new MirrorStateFile(parts.attach(file)));
    reply.done(null);
  }),
  /**
   * Returns what the mirror knows about an inactive leg's past superblock updates. The caller
   * compares this with the leg's superblock before a re-add.
   */
  'leg-history': defineCall<{ leg: string }, LegLineage>((parts, { leg }, reply) => {
    const { uuid } = requireLeg(requireMirror(parts), leg);
    const lineage = uuid === null ? null : requireLegSuperblocks(parts).getLineage(uuid);
    assert(lineage !== null, 'the superblock store does not know the leg');
    reply.done(lineage);
  }),
  /**
   * Returns the leg with the given mirror UUID and leg UUID, regardless of its path, or null if
   * there is no such leg.
   */
  'find-leg-by-uuid': defineCall<{ mirrorUuid: string; legUuid: string }, LegInfo | null>(
    (parts, { mirrorUuid, legUuid }, reply) => {
      const mirror = requireMirror(parts);
      const leg = mirror.legs.find(({ uuid }) => uuid === legUuid);
      const history =
        leg === undefined ? null : (parts.legSuperblocks?.getLineage(legUuid) ?? null);
      const belongsToMirror = leg !== undefined && history?.mirrorUuid === mirrorUuid;
      reply.done(belongsToMirror ? getLegInfo(mirror, leg) : null);
    },
  ),
  /**
   * Runs the checks of `add-leg` (if `leg` is null) or `re-add-leg` without changing anything. The
   * caller uses this before it overwrites anything on the device.
   */
  'check-leg': defineCall<
    {
      leg: string | null;
      device: Pick<BlockDevice, 'name' | 'sectors' | 'limits'> & { readonly isDisk: boolean };
      replaces: string | null;
      /** The command that adds a new device. Null for a returning leg, which may lack room for checksums. */
      command: string | null;
    },
    null
  >((parts, { leg: name, device, replaces, command }, reply) => {
    const mirror = requireMirror(parts);
    const leg = name === null ? null : requireLeg(mirror, name);
    if (leg === null) checkCanAddLeg(mirror, device.name, replaces);
    else checkLegIdle(leg);
    if (command !== null) checkNewLegSize(mirror, parts.top, device, command);
    checkLegFits(mirror, device);
    reply.done(null);
  }),
  'report-leg-truncated': defineCall<{ leg: string }, null>((parts, { leg: name }, reply) => {
    const { mirror, linear } = parts;
    if (linear !== null) linear.fileLoss = 'truncated';
    const leg = mirror?.legs.find((item) => item.name === name);
    if (leg !== undefined) mirror?.legErrors.handleTruncation(leg);
    reply.done(null);
  }),
  /**
   * Reports that the file of a leg was deleted, which fails the leg. Returns false if the leg stays
   * active because it holds the last copy of some data, in which case the caller should repeat the
   * call later.
   */
  'report-leg-deleted': defineCall<{ leg: string }, boolean>((parts, { leg: name }, reply) => {
    const { mirror, linear } = parts;
    if (linear !== null) linear.fileLoss ??= 'deleted';
    const leg = mirror?.legs.find((item) => item.name === name);
    reply.done(mirror === null || leg === undefined || ejectDeletedLeg(mirror, leg));
  }),
  /**
   * Adds an open device as a new leg and starts its full resync. `replaces` names a leg to remove
   * once the new leg is in sync, or is null. A `writeMostly` leg is read only if no other leg has
   * the data.
   */
  'add-leg': defineCall<
    {
      device: LegHandle;
      dataOffsetSectors: number;
      writeMostly: boolean;
      replaces: string | null;
      uuid: string;
    },
    LegInfo
  >((parts, { device, dataOffsetSectors, writeMostly, replaces, uuid }, reply) => {
    const mirror = requireMirror(parts);
    const replaced = checkCanAddLeg(mirror, device.path, replaces);
    const attached = attach(parts, mirror, device, dataOffsetSectors);
    const options = { name: device.path, writeMostly, replaces: replaced, uuid };
    const leg = addLeg(mirror, { ...options, device: attached }, (errno) => respond(errno));
    const respond = createLegReplier(mirror, leg, reply);
  }),
  /** Returns the legs of a stopped device that may still execute a request that timed out. */
  'list-busy-legs': defineCall<null, readonly string[]>(({ mirror }, _, reply) => {
    reply.done(mirror?.listBusyLegs().map(({ name }) => name) ?? []);
  }),
  /**
   * Replies with true when all I/O to an inactive leg has completed, including the superblock write
   * that marks the leg as failed. Any later write to the leg comes from another program. Replies
   * with false if the leg is active again.
   */
  'wait-for-leg-idle': defineCall<{ leg: string }, boolean>((parts, args, reply) => {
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
  }),
  /**
   * Detaches the device of an inactive leg, so that the caller can close and reopen it. Rejects
   * while requests are in flight on the leg. Returns null if the leg had no device.
   */
  'detach-leg': defineCall<{ leg: string }, DetachedRemoteState | null>((parts, args, reply) => {
    const mirror = requireMirror(parts);
    const leg = requireLeg(mirror, args.leg);
    checkLegIdle(leg);
    // Wait for the commit, because a restart would trust the leg's data until the leg is recorded
    // as inactive.
    waitForCommit(mirror, (errno) => {
      rejectOnError(reply, () => {
        // Reject the call if the commit failed, unless the peer-loss policy has suspended
        // superblock updates. In that case, the leg deliberately remains recorded as in sync.
        if (errno !== 0 && !mirror.updateQueue.isSuspended) throw commitFailedError(mirror, errno);
        checkLegIdle(leg);
        const detached =
          leg.device === null ? null : captureRemoteState(getWholeDevice(leg.device));
        leg.detachDevice();
        reply.done(detached);
      });
    });
  }),
  /** Returns why the bitmaps cannot resync an inactive leg that has the metadata `found`, or null if they can. */
  'find-full-resync-reason': defineCall<{ leg: string; found: LegMetadata }, string | null>(
    (parts, { leg: name, found }, reply) => {
      const leg = requireLeg(requireMirror(parts), name);
      reply.done(requireLegSuperblocks(parts).findFullResyncReason(leg, found));
    },
  ),
  /**
   * Reactivates an inactive, idle leg with a reopened device, whose path becomes the name of the
   * leg. If `isSame` is true, the device still has the leg's content, and only the regions that it
   * missed are resynced. Otherwise the leg gets a full resync.
   */
  're-add-leg': defineCall<
    {
      leg: string;
      device: LegHandle;
      dataOffsetSectors: number;
      isSame: boolean;
      /** True if the device is another file or disk, which must not inherit the leg's errors. */
      isReplacement: boolean;
      /** The metadata found on the device. */
      found: LegMetadata;
      hasUnreadableHead: boolean;
    },
    LegInfo
  >((parts, args, reply) => {
    const { leg: name, device, dataOffsetSectors, isSame, isReplacement, found } = args;
    const mirror = requireMirror(parts);
    const leg = requireLeg(mirror, name);
    checkLegIdle(leg);
    const store = requireLegSuperblocks(parts);
    assert(
      found.kind !== 'superblock' ||
        (found.superblock.dataOffsetSectors ?? 0) === dataOffsetSectors,
      'a leg returns with a superblock that describes another layout',
    );
    const reason = store.findFullResyncReason(leg, found);
    if (isSame && reason !== null) {
      const message = `the mirror has changed while leg ${name} was inspected: ${reason}`;
      throw new ControlError('busy', `${message}. Run the command again`);
    }
    const attached = attach(parts, mirror, device, dataOffsetSectors);
    if (reason === null) store.adoptSuperblock(leg, found);
    leg.rename(device.path);
    if (isReplacement) leg.health.clearErrorCounts();
    if (args.hasUnreadableHead) repairHead(mirror, leg);
    reAddLeg(mirror, leg, attached, isSame, (errno) => respond(errno));
    const respond = createLegReplier(mirror, leg, reply);
  }),
  'repair-leg-head': defineCall<{ leg: string }, null>((parts, { leg }, reply) => {
    const mirror = requireMirror(parts);
    repairHead(mirror, requireLeg(mirror, leg));
    reply.done(null);
  }),
};

/** Rewrites the head of a leg, which an inspection could not read, like any range with a read error (I20). */
function repairHead(mirror: MirrorDevice, leg: Leg): void {
  const sectors = Math.min(HEAD_SECTORS, mirror.sectors);
  mirror.legErrors.handleReadError(leg, 0, sectors, ERRNO.EIO);
  if (!leg.isActive) mirror.legErrors.rewriteAfterReAdd(leg, 0, sectors, ERRNO.EIO);
}

function requireLegSuperblocks({ legSuperblocks }: BuiltDevice): LegSuperblockStore {
  assert(legSuperblocks !== null, 'a read-only mirror cannot re-add a leg');
  return legSuperblocks;
}

type Rejecter = Pick<RpcReply<never>, 'reject'>;

/**
 * Runs `action` and rejects the call if it throws a ControlError. Asynchronous callbacks need this,
 * because `callDevice` catches only errors that the handler throws synchronously.
 */
function rejectOnError(reply: Rejecter, action: () => void): void {
  try {
    action();
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    reply.reject(error);
  }
}

/**
 * Returns true if a mirror under `wait-for-fence` was told to continue without the leg. The mirror may then
 * have writes that the leg lacks, so a host that starts from that leg has no right to replace it.
 */
function hasGivenUp({ peerLossGate }: MirrorDevice, leg: Leg): boolean {
  return peerLossGate.policy !== 'continue' && peerLossGate.getStanding(leg) === 'abandoned';
}

/**
 * Checks that the other in-sync legs respond before `leg` is failed or removed, and then runs
 * `action`. Rejects the call instead if the other legs do not respond, if `leg` was removed
 * meanwhile, or if the peer-loss policy has suspended I/O. A ControlError from `action` also
 * rejects the call.
 */
function whenRedundant(mirror: MirrorDevice, leg: Leg, reply: Rejecter, action: () => void): void {
  probeOtherLegs(mirror, leg, (unresponsive) => {
    rejectOnError(reply, () => {
      // Check that the leg still exists, because a leg that was being replaced may have been
      // removed while the other legs were probed.
      requireLeg(mirror, leg.name);
      checkIoNotSuspended(mirror);
      if (unresponsive.length > 0) throw lastCopyError(mirror, leg, unresponsive);
      action();
    });
  });
}

/**
 * Returns the content fingerprints of a remote leg, or only `hasContentChanged` if the content is
 * known to have changed. Returns NO_REMOTE_STATE for a local leg. A remote leg is a RemoteDevice in
 * a worker thread and a RemoteLeg in the control thread.
 */
function captureRemoteState(device: BlockDevice): DetachedRemoteState {
  const isRemote = device instanceof RemoteDevice || device instanceof RemoteLeg;
  if (!isRemote) return NO_REMOTE_STATE;
  return device.isStale
    ? { remembered: [], hasContentChanged: true }
    : { remembered: device.exportFingerprints(), hasContentChanged: false };
}

export const NO_REMOTE_STATE: DetachedRemoteState = { remembered: [], hasContentChanged: false };

/**
 * Returns the mirror of a device.
 * @throws ControlError with code `unsupported` if the device is not a mirror
 */
export function requireMirror({
  suspendable,
  mirror,
}: Pick<BuiltDevice, 'suspendable' | 'mirror'>): MirrorDevice {
  if (mirror !== null) return mirror;
  throw new ControlError('unsupported', `device ${suspendable.name} is not a running mirror`);
}

/**
 * Returns the leg with the given name or slot number.
 * @throws ControlError with code `no-leg`
 */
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

function attach(
  parts: BuiltDevice,
  mirror: MirrorDevice,
  device: LegHandle,
  dataOffsetSectors: number,
): BlockDevice {
  const attached = viewFrom(parts.attach(device), dataOffsetSectors);
  checkLegFits(mirror, attached);
  return attached;
}

function checkLegFits(
  mirror: MirrorDevice,
  device: Pick<BlockDevice, 'name' | 'sectors' | 'limits'>,
): void {
  const errorText = validateLegDevice(mirror, device);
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
  const next = mirror.legs.find(({ replaces, isActive }) => isActive && replaces === replaced.slot);
  if (next === undefined) return;
  throw new ControlError('busy', `leg ${replaced.name} is already being replaced by ${next.name}`);
}

function checkLegIdle(leg: Leg): void {
  if (leg.isRemoving) throw new ControlError('busy', `leg ${leg.name} is being removed`);
  if (leg.isActive)
    throw new ControlError('busy', `leg ${leg.name} is already active (${leg.reportedState})`);
  if (leg.inFlight === 0) return;
  const detail = pluralize(leg.inFlight, 'request');
  throw new ControlError(
    'busy',
    `leg ${leg.name} still has ${detail} in flight from before it failed. Try again later`,
    { code: 'leg-not-ready' },
  );
}

/**
 * Returns a commit callback that replies with the state of the leg, or rejects the call if the
 * commit failed. The out-of-sync byte count is taken now, because the resync may already have
 * copied some data by the time the change commits.
 */
function createLegReplier(
  mirror: MirrorDevice,
  leg: Leg,
  reply: RpcReply<LegInfo>,
): (errno: number) => void {
  const outOfSyncBytes = countOutOfSyncBytes(mirror, leg);
  return (errno) => {
    if (errno === 0) reply.done({ ...getLegInfo(mirror, leg), outOfSyncBytes });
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
  const detail = `leg ${leg.name} has the only up-to-date copy of some data in mirror ${mirror.name}`;
  const names = unresponsive.map(({ name }) => name).join(', ');
  const others = unresponsive.length === 0 ? '' : ` (no response from ${names})`;
  return new ControlError(
    'would-lose-data',
    `${detail}${others}, so the mirror cannot continue without this leg`,
  );
}

/** Defines a call that ejects a leg because of its host, with `code` as the reason. */
function defineHostEjection(code: 'host-stopped' | 'unreachable') {
  return defineCall<{ leg: string }, null>((parts, args, reply) => {
    const mirror = requireMirror(parts);
    const leg = requireLeg(mirror, args.leg);
    whenRedundant(mirror, leg, reply, () => {
      if (leg.isActive && !ejectLegOfHost(mirror, leg, code)) throw lastCopyError(mirror, leg);
      reply.done(null);
    });
  });
}
