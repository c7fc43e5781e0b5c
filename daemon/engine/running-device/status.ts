/**
 * Collects the status of a running device, in the thread that performs the device's I/O. The result
 * is the basis of `dmio status`.
 */
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { DeviceReason, DeviceStatus, ScrubStatus } from '../../../core/control/status.ts';
import { getMirrorStatus, formatStatusMap } from '../../../core/mirror/status.ts';
import { type DeviceSpec, withLegs } from '../../state/spec/spec.ts';
import { findRemoteDevice, type BuiltDevice } from './build-device.ts';
import { listBadRanges, locateRanges } from './store-repair.ts';
import { getSnapshotSummary } from './rpc-snapshots.ts';
import { computeLegStatesToken, listAwaitedLegs } from './peer-loss.ts';
import { isPeerLeg } from '../../../core/control/leg-name.ts';
import { legReasonFields } from '../../../core/control/leg-text.ts';
import { describeScrubFailure } from '../../../core/control/device-text.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';

export interface RuntimeStatus extends Pick<
  DeviceStatus,
  | 'state'
  | 'waitsFor'
  | 'legStatesToken'
  | 'eventNr'
  | 'regions'
  | 'bitmap'
  | 'resync'
  | 'failedResyncs'
  | 'zeroing'
  | 'scrub'
  | 'checksumCoverage'
  | 'badBlocks'
  | 'snapshots'
  | 'regionMap'
  | 'legs'
> {
  readonly sizeBytes: number;
  /** The live spec, which lists the current legs of a mirror. */
  readonly spec: DeviceSpec;
  /**
   * The reason why the device has failed, or null. Each leg of a mirror has its own reason in
   * `legs`.
   */
  readonly reason: DeviceReason | null;
  /** Whether the mirror keeps checksums, which also depends on its legs and its region size. */
  readonly keepsChecksums: boolean;
}

export interface StatusQuery {
  /** The width of the region map, in which each character summarizes a range of regions. 0 omits the map. */
  readonly cells: number;
  /** Ignores the pauses of a resize, because they end without `dmio resume`. */
  readonly isResizing: boolean;
}

/**
 * Returns the current status of a device. The state is `suspended` both after `dmio suspend` and
 * while the peer-loss policy suspends I/O. A device without a mirror is otherwise `in-sync`, or
 * `failed` if its file or remote export is unavailable.
 *
 * This call has one side effect on a device without a mirror. A remote export that failed because
 * it may have lost writes can become usable again if the device has no clients.
 */
export function getRuntimeStatus(
  parts: BuiltDevice,
  { cells, isResizing }: StatusQuery,
): RuntimeStatus {
  const { suspendable, mirror, exported } = parts;
  const currentLegs = mirror?.legs.map(({ name }) => ({ path: name }));
  const common = {
    keepsChecksums: (mirror?.checksums ?? null) !== null,
    waitsFor: listAwaitedLegs(mirror),
    legStatesToken: mirror && computeLegStatesToken(mirror),
    sizeBytes: sectorsToBytes(parts.top.sectors),
    snapshots: getSnapshotSummary(parts),
    spec: withLegs(parts.spec, currentLegs ?? []),
  };
  const needsResume = suspendable.isSuspended && !isResizing;
  const suspendedState = needsResume || common.waitsFor.length > 0 ? 'suspended' : null;
  if (mirror === null) {
    // A remote export that may have lost writes can serve new clients once the clients that made
    // those writes are gone. Check for that first, so that the status does not report an outdated
    // failure.
    exported.checkWritersGone();
    const reason = findFileLoss(parts) ?? findRemoteError(parts);
    return {
      ...common,
      state: suspendedState ?? (reason === null ? 'in-sync' : 'failed'),
      reason,
      eventNr: 0,
      regions: null,
      bitmap: null,
      resync: null,
      scrub: null,
      checksumCoverage: null,
      badBlocks: [],
      regionMap: null,
      legs: [],
    };
  }
  const { state, reason: found, legs, ...rest } = getMirrorStatus(mirror);
  const reason =
    found?.code === 'unrecoverable-corruption'
      ? { ...found, ranges: locateRanges(parts.top, found.ranges) }
      : found;
  const { areConfirmed, failedRuns } = mirror.resync.obstacles;
  const all = {
    ...common,
    ...rest,
    ...(areConfirmed && { failedResyncs: failedRuns }),
    badBlocks: locateRanges(parts.top, listBadRanges(parts)),
    scrub: withStoreRanges(getScrubStatus(mirror), parts),
    regionMap: cells > 0 ? formatStatusMap(mirror, cells) : null,
    legs: legs.map((leg) => ({
      ...leg,
      ...legReasonFields(leg.reason),
      note: null,
      recovery: null,
    })),
  };
  const lastLegs = mirror.peerLossGate.awaitedLastLegs.map(({ name }) => name);
  // Only a mirror whose in-sync legs are all unreachable has such legs. Its clients get no errors.
  if (lastLegs.length > 0 && lastLegs.every(isPeerLeg) && reason?.code !== 'taken-over')
    return { ...all, state: 'suspended', reason: { code: 'awaiting-last-leg', legs: lastLegs } };
  const storeError = state === 'failed' ? null : findStoreError(parts);
  if (storeError !== null) return { ...all, state: suspendedState ?? 'failed', reason: storeError };
  if (parts.top.isLoading && suspendedState === null && state !== 'failed')
    return { ...all, state: 'starting', reason: { code: 'starting' } };
  const transfer = state === 'failed' ? null : findTransfer(parts);
  return { ...all, state: suspendedState ?? state, reason: reason ?? transfer };
}

function findFileLoss({ linear, spec }: BuiltDevice): DeviceReason | null {
  const loss = linear?.fileLoss ?? null;
  return loss && { code: 'file-lost', leg: spec.legs[0] ?? '', loss };
}

function findTransfer({ top: { layer } }: BuiltDevice): DeviceReason | null {
  if (layer?.intent?.kind !== 'incoming') return null;
  const snapshot = layer.find(layer.intent.snapshotId ?? '')?.name ?? null;
  return { code: 'transfer-unfinished', snapshot };
}

/** Says for each mismatch without a correct copy what it holds, if it starts in the snapshot store. */
function withStoreRanges(scrub: ScrubStatus | null, { top }: BuiltDevice): ScrubStatus | null {
  const mismatches = scrub?.mismatches.map((mismatch) => {
    const store = mismatch.noCorrectCopy && top.layer?.findPlace(mismatch.sector);
    return store === undefined ? mismatch : { ...mismatch, store };
  });
  return scrub && { ...scrub, mismatches: mismatches ?? [] };
}

/** Returns the reason why the snapshot layer rejects all client I/O until an operator acts, or null. */
function findStoreError({ top }: BuiltDevice): DeviceReason | null {
  if (top.failure !== null) return { code: 'snapshot-store-unusable', failure: top.failure };
  const isStuck = top.layer?.intent?.kind === 'rollback' && !top.isSuspended;
  return isStuck ? { code: 'rollback-unfinished' } : null;
}

/**
 * Returns the status of the running or last scrub (comparison of the legs), or null if there has
 * been none. If the scrub failed, `reason` is a message and `cause` holds the machine-readable
 * code.
 */
export function getScrubStatus(mirror: MirrorDevice): ScrubStatus | null {
  const scrub = mirror.scrub.status();
  if (scrub === null) return null;
  if (scrub.reason === null) return { ...scrub, cause: null };
  return { ...scrub, reason: describeScrubFailure(scrub.reason), cause: { code: scrub.reason } };
}

function findRemoteError(parts: BuiltDevice): DeviceReason | null {
  const remote = findRemoteDevice(parts);
  if (remote === undefined || remote.unavailableReason === null) return null;
  return {
    code: 'all-legs-failed',
    canAssemble: false,
    detail: `${remote.name}: ${remote.unavailableReason}`,
    legs: [remote.name],
  };
}
