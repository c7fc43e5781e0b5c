/**
 * Decides what an agent has to do for a volume. The agent first asks with cached objects, and then
 * asks again with fresh ones before it acts.
 */
import type { CheckpointInfo } from '../../core/control/snapshots.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { REPLICA_LABEL } from '../../core/control/transfers.ts';
import type { Leg, LegLabel, Nodes, Volume, VolumeStatus } from '../api/resources.ts';
import { isInSync, isPrimary } from '../../core/failover/protocol.ts';
import { isBlocked, mayRetire } from './protocol.ts';
import {
  computeLegBytes,
  computeMaxStoreBytes,
  computeMinStoreBytes,
  computeStoreBytes,
  findDiskProblem,
  getAvailableListedLegs,
  getListedLegs,
  hasRecord,
  isDisposable,
  isLegAvailable,
  isLegLost,
  isLegReachable,
  isNodeReady,
  isOnFullDisk,
  isUnlistedMember,
  isRetired,
  MIB,
  parseLegId,
  usesStore,
} from './volume.ts';

const FRESH_SCRUB_MS = 60_000;

const STORE_GROW_FRACTION = 0.75;
/** Limits the writes that report the progress of a resync, each of which reaches every node. */
const RESYNC_STEPS = 20;
const SCRUB_INTERVAL_MS = 30 * 86_400_000;

export interface View {
  readonly node: string;
  readonly nodes: Nodes;
  readonly volume: Volume;
  readonly mirror: DeviceStatus | undefined;
  readonly isAttached: boolean;
  /** True while a CSI call may be about to attach the mirror. */
  readonly isStaging: boolean;
}

/**
 * `step-down` removes the local mirror because another node is the primary (rule 4). `release`
 * removes it and leaves the volume without a primary. `take-over` starts it with a new epoch.
 */
export type RoleAction = 'step-down' | 'release' | 'take-over' | 'mark-staged' | 'mark-unstaged';

/** Decides whether this node starts or stops the mirror, or corrects `staged`. */
export function planRole(view: View): RoleAction | undefined {
  const { node, nodes, volume, mirror, isAttached, isStaging } = view;
  const { status } = volume;
  if (status.primary !== node) {
    if (mirror !== undefined) return 'step-down';
    // A primary whose disk has failed may be unable to release the volume.
    const hasPrimary =
      isNodeReady(nodes, status.primary) && findDiskProblem(nodes, status.primary) === undefined;
    if (status.staged || isDisposable(volume) || hasPrimary) return;
    return chooseIdleLeg(volume, nodes)?.node === node ? 'take-over' : undefined;
  }
  if (isAttached || isStaging) {
    if (status.staged || !isAttached) return;
    // The controller has cleared `staged`, and would do so again while the kubelet is down.
    if (isDisposable(volume)) return 'release';
    return nodes.get(node)?.kubelet === 'True' ? 'mark-staged' : undefined;
  }
  if (status.staged) return 'mark-unstaged';
  if (isDisposable(volume) || !mayKeepIdleVolume(view)) return 'release';
  return needsRestart(view) && canStart(volume, nodes) ? 'take-over' : undefined;
}

/** Returns the legs that have the data or are going to get it. */
function listLiveLegs({ spec, status }: Volume): Leg[] {
  return spec.legs.filter(({ id, retiring }) =>
    status.legs[id] === undefined ? retiring !== true : !isRetired(status, id),
  );
}

/** Returns the leg whose node starts a volume that has no primary. */
function chooseIdleLeg(volume: Volume, nodes: Nodes): Leg | undefined {
  const legs = volume.status.inSync.length > 0 ? getListedLegs(volume) : listLiveLegs(volume);
  return (
    legs.find((leg) => isLegReachable(nodes, leg)) ?? legs.find((leg) => isLegAvailable(nodes, leg))
  );
}

/** Returns false if the primary of an unstaged volume has no usable leg, or another node would do better. */
function mayKeepIdleVolume(view: View): boolean {
  const { node, nodes, volume } = view;
  const own = listLiveLegs(volume).filter((leg) => leg.node === node);
  if (own.length === 0 || findDiskProblem(nodes, node) !== undefined) return false;
  const best = chooseIdleLeg(volume, nodes);
  if (best === undefined || best.node === node) return true;
  // An unreachable node can still run the mirror itself, and copy its leg to the others.
  const isOnlySource =
    !isLegReachable(nodes, best) && !own.some((l) => volume.status.inSync.includes(l.id));
  if (isOnlySource) return !needsRestart(view);
  return nodes.get(node)?.isReachable !== false || !isLegReachable(nodes, best);
}

/** Returns false if an assembly could only find stale legs. */
export function canStart(volume: Volume, nodes: Nodes): boolean {
  return volume.status.inSync.length === 0 || getAvailableListedLegs(volume, nodes).length > 0;
}

/**
 * Returns true unless the local mirror belongs to the record and can make progress. A mirror that
 * has started from a stale leg cannot re-add a newer leg, so only a new assembly helps.
 */
export function needsRestart(view: View): boolean {
  const { node, volume, mirror } = view;
  if (mirror === undefined || !isPrimary(volume, node, mirror.epoch)) return true;
  if (mirror.state === 'starting' && mirror.legStatesToken === null) return false;
  if (mirror.state === 'failed' || isBlocked(volume, mirror)) return true;
  return haveLegsMoved(view, mirror) || hasOnlySickLegs(view, mirror);
}

/**
 * Returns true if each in-sync leg of the mirror is on a disk that has failed or was rolled back. The other
 * legs then stay listed, because the volume is going to need them.
 */
export function hasOnlySickLegs({ nodes, volume }: View, mirror: DeviceStatus): boolean {
  return mirror.legs
    .filter(isInSync)
    .every(({ leg }) => findDiskProblem(nodes, findLegNode(volume, leg) ?? '') !== undefined);
}

function findLegNode({ spec }: Volume, uri: string): string | undefined {
  return spec.legs.find(({ id }) => id === parseLegId(uri))?.node;
}

/** Returns true if the mirror has an outdated address for each of its in-sync legs. */
function haveLegsMoved({ node, nodes, volume }: View, mirror: DeviceStatus): boolean {
  return mirror.legs.filter(isInSync).every(({ leg: uri }) => {
    const host = findLegNode(volume, uri) ?? node;
    const address = nodes.get(host)?.status.address ?? '';
    return host !== node && !uri.includes(address);
  });
}

/**
 * Returns `status.failure`. The agent restarts a failed mirror only if no pod uses the mirror, because
 * a restart would turn the pod's waiting requests into errors.
 */
export function describeFailure(view: View): string {
  const { node, volume, mirror, isAttached } = view;
  if (mirror?.state === 'suspended' && !isBlocked(volume, mirror)) return '';
  if (!isAttached || mirror?.state !== 'failed')
    return isServing(mirror) ? '' : `The mirror on ${node} has not started`;
  const hosts = getListedLegs(volume).map((leg) => leg.node);
  const problem = `The mirror on ${node} cannot use the in-sync legs on ${hosts.join(', ')}`;
  return haveLegsMoved(view, mirror)
    ? `${problem}, because their addresses have changed. Delete the pods that use the volume, ` +
        `and then run in the driver's pod on ${node}: dmio remove --force ${volume.metadata.name}`
    : `${problem}. Check the network and the data directories of those nodes. After repairing a ` +
        "disk or freeing space, delete the driver's pod on that node. Restart any pod that has had I/O errors";
}

/** Returns true if the monthly scrub is due, or the last scrub was interrupted or incomplete. */
export function needsScrub({ status }: Volume, mirror: DeviceStatus, nowMs: number): boolean {
  if (!status.provisioned || mirror.state !== 'in-sync') return false;
  if (mirror.scrub?.state === 'done' && mirror.scrub.incomplete === true) return true;
  return mirror.scrub?.state === 'stopped' || nowMs > status.scrubTimeMs + SCRUB_INTERVAL_MS;
}

/** Returns true if the mirror runs and waits for nothing. */
export function isServing(mirror: DeviceStatus | undefined): mirror is DeviceStatus {
  return ['in-sync', 'degraded', 'resyncing'].includes(mirror?.state ?? '');
}

/**
 * Returns the legs from which to start the mirror. Leaving a leg out is as safe as not reaching it,
 * and saves the wait for a dead node.
 */
export function chooseStartLegs({ spec, status }: Volume, nodes: Nodes): Leg[] {
  const members = spec.legs.filter(({ id }) => status.legs[id] === 'member');
  if (members.length === 0) return spec.legs.filter((leg) => leg.retiring !== true);
  return members.filter((leg) => isLegAvailable(nodes, leg));
}

/** Decides what happens to a leg file of this node. `device` is the leg's export. */
export function planLegFile(
  { volume, nodes, mirror }: View,
  leg: Leg,
  device: DeviceStatus | undefined,
): 'create' | 'grow' | 'delete' | undefined {
  const state = volume.status.legs[leg.id];
  if (state === 'deleted') return undefined;
  if (state === 'removed') return 'delete';
  if (isDisposable(volume))
    return mirror !== undefined || isNodeReady(nodes, volume.status.primary) ? undefined : 'delete';
  // A new file for a member would have forgotten its writer epoch, so the leg is replaced instead.
  if (device === undefined) return state === undefined ? 'create' : undefined;
  const isTooSmall = (device.sizeBytes ?? Infinity) < computeLegBytes(volume);
  return isTooSmall && isServing(device) && !isLegLost(nodes, leg) ? 'grow' : undefined;
}

/** Returns a leg's label. A volume that has not started keeps its old labels, which know more. */
export function buildLabel(volume: Volume, { id }: Leg): LegLabel | undefined {
  if (!hasRecord(volume)) return undefined;
  const { metadata, spec, status } = volume;
  const { name, uid, generation = 0 } = metadata;
  const { epoch, inSync } = status;
  const legs = spec.legs.filter((leg) => !isRetired(status, leg.id));
  return { volume: name, uid, id, epoch, generation, inSync, spec: { ...spec, legs } };
}

export interface LegAction {
  readonly kind: 'leg-add' | 'leg-re-add' | 'retire' | 'mark-diverged';
  readonly leg: Leg;
}

/**
 * Returns true if dmiod refuses an unlisted member as a split brain. The protocol prevents that, unless a disk
 * or etcd was rolled back unnoticed, so the leg may hold the only copy of acknowledged writes.
 */
function hasDiverged({ status }: Volume, mirror: DeviceStatus, id: string): boolean {
  if (!isServing(mirror) || !isUnlistedMember(status, id)) return false;
  return mirror.conditions.some(
    ({ code, leg }) => code === 'split-brain' && parseLegId(leg ?? '') === id,
  );
}

/** Returns the changes that bring the legs of the primary's mirror in line with the spec. */
export function planLegs({ volume, nodes }: View, mirror: DeviceStatus): LegAction[] {
  return volume.spec.legs.flatMap((leg): LegAction[] => {
    const { status } = volume;
    if (hasDiverged(volume, mirror, leg.id)) return [{ kind: 'mark-diverged', leg }];
    if (leg.retiring === true && status.legs[leg.id] !== 'removed' && mayRetire(volume, leg.id))
      return isServing(mirror) ? [{ kind: 'retire', leg }] : [];
    if (isRetired(status, leg.id) || !isLegAvailable(nodes, leg)) return [];
    if (isOnFullDisk(nodes, leg)) return [];
    const state = mirror.legs.find((item) => parseLegId(item.leg) === leg.id)?.state;
    if (state === undefined) return isServing(mirror) ? [{ kind: 'leg-add', leg }] : [];
    return state === 'in-sync' || state === 'resyncing' ? [] : [{ kind: 'leg-re-add', leg }];
  });
}

/** Returns true if the leg is in sync, and no scrub has just repaired the legs that would remain. */
export function mayHaveOnlyGoodCopy(
  { legs, scrub }: DeviceStatus,
  id: string,
  nowMs: number,
): boolean {
  const isScrubbed =
    scrub?.state === 'done' &&
    scrub.repair === 'majority' &&
    nowMs - (scrub.incompleteAtMs ?? scrub.atMs ?? 0) < FRESH_SCRUB_MS;
  return !isScrubbed && legs.some((leg) => isInSync(leg) && parseLegId(leg.leg) === id);
}

/** Returns the fields of the status that only repeat the mirror's status. */
export function reportMirror(volume: Volume, mirror: DeviceStatus): Partial<VolumeStatus> {
  const { resync, snapshots: store } = mirror;
  const resyncing = mirror.legs.filter(
    ({ state, recovery }) => state === 'resyncing' || (state === 'in-sync' && recovery !== null),
  );
  const percent =
    resync &&
    (100 / RESYNC_STEPS) * Math.floor((RESYNC_STEPS * resync.doneBytes) / (resync.totalBytes || 1));
  const storeBytes = store?.storeBytes ?? 0;
  const isNearlyFull =
    store !== null && store.usedBytes > STORE_GROW_FRACTION * store.capacityBytes;
  const stepBytes = Math.min(storeBytes, volume.spec.sizeBytes);
  const nextBytes = Math.min(storeBytes + stepBytes, computeMaxStoreBytes(volume));
  const hasHolds = store?.held !== undefined;
  // A store that is still loading says nothing about holds. Once the deletion has begun, the legs decide.
  const changesHolds =
    store !== null && !isDisposable(volume) && hasHolds !== (volume.status.hasHolds ?? false);
  return {
    resyncing: resyncing.map(({ leg }) => parseLegId(leg)).sort(),
    resync: percent === null ? '' : `${percent}%`,
    sizeBytes: mirror.sizeBytes ?? 0,
    // A running scrub would change the count with every region.
    ...(mirror.scrub?.state === 'done' && { corruptBytes: mirror.scrub.mismatchedBytes }),
    storeBytes: Math.max(computeStoreBytes(volume), storeBytes),
    wantedStoreBytes: isNearlyFull ? nextBytes : 0,
    ...(changesHolds && { hasHolds }),
  };
}

/** Returns the next change of the mirror's size. Only the store grows while a leg is not in sync. */
export function planResize(
  volume: Volume,
  mirror: DeviceStatus,
): 'grow' | 'grow-store' | 'shrink-store' | undefined {
  // A mirror with a single leg is always `degraded`.
  const areAllInSync =
    mirror.resync === null && mirror.legs.every(({ state }) => state === 'in-sync');
  if (areAllInSync && needsShrink(volume, mirror)) return 'shrink-store';
  if (areAllInSync && (mirror.sizeBytes ?? 0) < volume.spec.sizeBytes) return 'grow';
  const storeBytes = mirror.snapshots?.storeBytes ?? 0;
  const isStoreTooSmall = storeBytes + MIB <= computeStoreBytes(volume);
  return isStoreTooSmall && (areAllInSync || usesStore(volume)) ? 'grow-store' : undefined;
}

/** Returns true if an empty store has grown, so that the next snapshot would need too large a promise. */
function needsShrink(volume: Volume, mirror: DeviceStatus): boolean {
  // An expansion also leaves the store slightly larger than it has asked for.
  const hasGrown = volume.status.storeBytes > 1.5 * computeMinStoreBytes(volume);
  const isEmpty = !usesStore(volume) && mirror.snapshots?.count === 0;
  return hasGrown && isEmpty && mirror.sizeBytes === volume.spec.sizeBytes;
}

/** Returns true if the spec, the status and the mirror may disagree about the snapshots. */
export function needsSnapshotUpdate({ spec, status }: Volume, mirror: DeviceStatus): boolean {
  const intact = Object.values(status.snapshots).filter(({ lost }) => !lost);
  return (
    String(spec.snapshots.toSorted()) !== String(Object.keys(status.snapshots).sort()) ||
    intact.some(({ id }) => id === '') ||
    status.hasOtherSnapshots !== false ||
    mirror.snapshots?.count !== intact.length
  );
}

/** The label of the snapshots that the driver takes. */
export const DRIVER_LABEL = 'dmiod-csi';

/** Returns true if the driver has made the checkpoint. One that has no label is known by its name. */
export function isOwnCheckpoint(
  { spec, status }: Volume,
  { name, label }: CheckpointInfo,
): boolean {
  if (label !== null) return label === DRIVER_LABEL || label === REPLICA_LABEL;
  return spec.snapshots.includes(name) || Object.hasOwn(status.snapshots, name);
}

/** Returns true for a snapshot that an administrator has taken, scheduled or held. */
export function isOtherSnapshot(volume: Volume, checkpoint: CheckpointInfo): boolean {
  const { kind, isHeld } = checkpoint;
  return isHeld || (kind === 'snapshot' && !isOwnCheckpoint(volume, checkpoint));
}

/**
 * Returns the status of the wanted snapshots that exist or have existed. A lost snapshot keeps its
 * entry, so that it is never created again with newer content.
 */
export function reportSnapshots(
  { spec, status }: Volume,
  checkpoints: readonly CheckpointInfo[],
  formatted: boolean,
): VolumeStatus['snapshots'] {
  const snapshots: VolumeStatus['snapshots'] = {};
  for (const name of spec.snapshots) {
    const found = checkpoints.find((checkpoint) => checkpoint.name === name);
    const entry = status.snapshots[name];
    const known = entry?.id === '' ? (found ?? entry) : (entry ?? found);
    if (known === undefined) continue;
    const lost = found?.id !== known.id || found.kind !== 'snapshot';
    const { id, sizeBytes, timeMs } = known;
    snapshots[name] = { formatted, ...entry, id, sizeBytes, timeMs, lost };
  }
  return snapshots;
}
