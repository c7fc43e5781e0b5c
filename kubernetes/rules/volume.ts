// Names, sizes and facts that follow from a DmiodVolume and the nodes.
import type { DmiodNode, Leg, Nodes, Volume, VolumeStatus } from '../api/resources.ts';

export const MIB = 2 ** 20;
/** How long the reports of an agent remain valid. */
export const LEASE_SECONDS = 30;
/** The prefix of a clone's temporary snapshot, which the name of the clone follows. */
export const CLONE_PREFIX = 'clone.';
export const FILESYSTEM_FAILED = 'The filesystem has failed, so all its pods have to be replaced';
/** A store or leg file exceeds its content by this factor, plus a fixed margin, for metadata. */
const MARGIN_FACTOR = 1.01;
const STORE_MARGIN_MIB = 4;
const LEG_MARGIN_MIB = 16;
/** A store starts with the first of these multiples of the volume's size, and grows up to the second. */
const MIN_STORE_FACTOR = 0.1;
const MAX_STORE_FACTOR = 4;
const ZONE_LABEL = 'topology.kubernetes.io/zone';

export function toExportName({ metadata }: Volume, leg: Pick<Leg, 'id'>): string {
  return `${metadata.name}.${leg.id}`;
}

/** Returns the ID in a leg's URI. Nothing else identifies a leg, because each node uses other URIs. */
export function parseLegId(uri: string): string {
  return /\.([0-9a-f]{8})\?/.exec(uri)?.[1] ?? '';
}

/** Returns the size with which a store starts, and to which it returns after its last snapshot. */
export function computeMinStoreBytes({ spec }: Volume): number {
  return addMargin(MIN_STORE_FACTOR * spec.sizeBytes, STORE_MARGIN_MIB);
}

/** Returns the size at which a store stops growing. */
export function computeMaxStoreBytes({ spec }: Volume): number {
  return MAX_STORE_FACTOR * spec.sizeBytes;
}

/** Returns the size that the store has or is going to have. */
export function computeStoreBytes(volume: Volume): number {
  return Math.max(volume.status.storeBytes, computeMinStoreBytes(volume));
}

/** Returns true from the request for a first snapshot until the primary has removed the last one. */
export function usesStore({ spec, status }: Volume): boolean {
  const count = spec.snapshots.length + Object.keys(status.snapshots).length;
  return count > 0 || status.hasOtherSnapshots === true;
}

/** Returns the space that each leg may fill. A store without snapshots is a hole in the leg file. */
export function computePromisedBytes(volume: Volume): number {
  return volume.spec.sizeBytes + (usesStore(volume) ? computeStoreBytes(volume) : 0);
}

/** Returns the apparent size of a leg file: the data, the store, and room for dmiod's metadata. */
export function computeLegBytes(volume: Volume): number {
  return addMargin(volume.spec.sizeBytes + computeStoreBytes(volume), LEG_MARGIN_MIB);
}

function addMargin(bytes: number, extraMib: number): number {
  return (Math.ceil((bytes * MARGIN_FACTOR) / MIB) + extraMib) * MIB;
}

/** Formats a size as Kubernetes does, with up to three significant digits. */
export function formatQuantity(bytes: number): string {
  const units = ['Mi', 'Gi', 'Ti', 'Pi'];
  const power = Math.max(0, Math.floor(Math.log2(bytes / MIB) / 10));
  const value = bytes / MIB / 1024 ** power;
  return `${value < 100 ? Number(value.toFixed(1)) : Math.round(value)}${units[power] ?? ''}`;
}

/**
 * Returns true until the controller removes the marker of CreateVolume, which happens before any pod
 * gets the volume. A copy of the object has another UID, so no backup can bring the marker back.
 */
export function isNew({ metadata, spec }: Volume): boolean {
  return spec.createMarker === metadata.uid;
}

/** Returns true if the volume was created empty, and no pod has had access to it. */
export function mayFormat({ metadata, status }: Volume): boolean {
  return status.formatMarker === metadata.uid;
}

/**
 * Fills in the status of a volume that is not new but has no status, as after a restore from a backup.
 * Any leg may hold the only current data, so all become members, and none becomes listed. Each
 * snapshot gets an entry without an ID, so that a missing one is reported as lost and not taken again.
 */
export function fillMissingStatus(volume: Volume): Volume {
  const { spec, status } = volume;
  if (status.provisioned || isNew(volume) || spec.legs.length === 0) return volume;
  const members = Object.fromEntries(spec.legs.map(({ id }) => [id, 'member' as const]));
  const legs = { ...members, ...status.legs };
  const unknown = { id: '', sizeBytes: spec.sizeBytes, timeMs: 0, formatted: true, lost: false };
  const snapshots = Object.fromEntries(spec.snapshots.map((name) => [name, unknown]));
  return { ...volume, status: { ...status, legs, snapshots, provisioned: true } };
}

/** Returns true if a mirror has listed its legs in this object, which a recovered object has to wait for. */
export function hasRecord({ status }: Volume): boolean {
  return status.provisioned && status.inSync.length > 0 && !status.lossAccepted;
}

/** Returns true if nothing needs the volume's data anymore. Only a hold that an agent finds on its leg revokes that. */
export function isDisposable({ spec, status }: Volume): boolean {
  return spec.deleted && spec.snapshots.length === 0 && !status.staged && status.hasHolds !== true;
}

/** Returns true if the leg has been unlisted permanently. */
export function isRetired(status: VolumeStatus, id: string): boolean {
  return (status.legs[id] ?? 'member') !== 'member';
}

/** Returns true if the node's dmiod has answered its agent, and that report has not expired. */
export function isDriverReady({ conditions }: DmiodNode['status']): boolean {
  return conditions.some(({ type, status }) => type === 'Ready' && status === 'True');
}

/** Returns true if a node's driver is Ready, and false for an unknown or empty name. */
export function isNodeReady(nodes: Nodes, name: string): boolean {
  return nodes.get(name)?.isReady === true;
}

/** Returns true if the leg's agent has reported that its file or export has disappeared. */
export function isLegLost(nodes: Nodes, leg: Leg): boolean {
  return nodes.get(leg.node)?.status.lostLegs.includes(leg.id) === true;
}

/** Returns why a Ready node cannot use its disk, or undefined if the node reports no such problem. */
export function findDiskProblem(nodes: Nodes, name: string): string | undefined {
  const conditions = isNodeReady(nodes, name) ? nodes.get(name)?.status.conditions : [];
  return conditions?.find(({ type, status }) => type === 'CanStore' && status === 'False')?.message;
}

/** Returns true if the leg's node and disk seem to work. Safety never depends on the answer. */
export function isLegAvailable(nodes: Nodes, leg: Leg): boolean {
  const hasDisk = findDiskProblem(nodes, leg.node) === undefined;
  return isNodeReady(nodes, leg.node) && hasDisk && !isLegLost(nodes, leg);
}

/** Returns true if the leg is available, and not only to a mirror on its own node. */
export function isLegReachable(nodes: Nodes, leg: Leg): boolean {
  return isLegAvailable(nodes, leg) && nodes.get(leg.node)?.isReachable === true;
}

/** Returns true if the leg is reachable, and its disk has the space that a write to a sparse file needs. */
export function isLegWritable(nodes: Nodes, leg: Leg): boolean {
  return isLegReachable(nodes, leg) && !isOnFullDisk(nodes, leg);
}

/** Returns the legs that `status.inSync` names, from which a new primary may continue. */
export function getListedLegs({ spec, status }: Volume): Leg[] {
  return spec.legs.filter(({ id }) => status.inSync.includes(id));
}

export function getAvailableListedLegs(volume: Volume, nodes: Nodes): Leg[] {
  return getListedLegs(volume).filter((leg) => isLegAvailable(nodes, leg));
}

/** Returns true if the leg belongs to the mirror, but has missed writes or has never been in sync. */
export function isUnlistedMember({ legs, inSync }: VolumeStatus, id: string): boolean {
  return legs[id] === 'member' && !inSync.includes(id);
}

/** Returns true if the leg is listed, and needs no data from another leg. */
export function isLegComplete({ inSync, resyncing }: VolumeStatus, id: string): boolean {
  return inSync.includes(id) && !resyncing.includes(id);
}

/** Returns the legs that could each serve the volume alone. */
export function getHealthyLegs(volume: Volume, nodes: Nodes): Leg[] {
  return volume.spec.legs.filter(
    (leg) => isLegWritable(nodes, leg) && isLegComplete(volume.status, leg.id),
  );
}

/** Returns true if `name` has a listed leg, and no other healthy leg is going to stay. */
export function dependsOnNode(volume: Volume, nodes: Nodes, name: string): boolean {
  if (isDisposable(volume) || getListedLegs(volume).every(({ node }) => node !== name))
    return false;
  return getHealthyLegs(volume, nodes).every(
    ({ node, retiring }) => node === name || retiring === true || nodes.get(node)?.isCordoned,
  );
}

export function isOnFullDisk(nodes: Nodes, leg: Leg): boolean {
  return nodes.get(leg.node)?.status.full === true;
}

export function getZone(nodes: Nodes, name: string): string | undefined {
  return nodes.get(name)?.labels[ZONE_LABEL];
}

/** Returns the space that has been promised to the legs on a node. */
export function sumProvisionedBytes(volumes: readonly Volume[], node: string): number {
  const countLegs = ({ spec }: Volume) => spec.legs.filter((leg) => leg.node === node).length;
  return volumes.reduce((sum, volume) => sum + countLegs(volume) * computePromisedBytes(volume), 0);
}

/** Says what keeps each listed leg from starting the volume, and what can be done about that. */
export function describeMissingLegs(volume: Volume, nodes: Nodes): string {
  const legs = getListedLegs(volume);
  if (legs.length === 0)
    return 'no leg is known to be up to date. Bring back all legs, and delete any leg file that is blank';
  const advise = (leg: Leg): string => {
    if (!isNodeReady(nodes, leg.node)) return 'Bring back one of these nodes';
    if (findDiskProblem(nodes, leg.node) !== undefined)
      return 'Repair the disk of one of these nodes';
    if (!isLegLost(nodes, leg)) return 'Check the connection to these nodes';
    return 'If etcd has been restored, run kubernetes/recover.sh, because the leg is gone from these nodes';
  };
  const sentences = [...Map.groupBy(legs, advise)].map(
    ([advice, group]) => `${advice}: ${group.map(({ node }) => node).join(', ')}`,
  );
  return ['no up-to-date leg is available', ...sentences].join('. ');
}
