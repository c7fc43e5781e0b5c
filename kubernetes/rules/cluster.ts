// The controller's decisions: placement, the replacement of legs, failover and the summary.
import type { Leg, NodeInfo, Nodes, Volume, VolumeStatus } from '../api/resources.ts';
import { ACCEPT_DATA_LOSS } from '../api/resources.ts';
import { describeOutdated, isOutdated } from './outdated.ts';
import {
  computePromisedBytes,
  computeStoreBytes,
  dependsOnNode,
  describeMissingLegs,
  FILESYSTEM_FAILED,
  findDiskProblem,
  formatQuantity,
  getAvailableListedLegs,
  getHealthyLegs,
  getListedLegs,
  getZone,
  isDisposable,
  isLegAvailable,
  isLegLost,
  isLegWritable,
  isNodeReady,
  isOnFullDisk,
  isUnlistedMember,
  toExportName,
  isRetired,
  sumProvisionedBytes,
  usesStore,
} from './volume.ts';

/** The taints of a node that has a problem or is about to be removed. */
const SYSTEM_TAINT = /^(node\.(cloudprovider\.)?kubernetes\.io\/|karpenter\.sh\/|ToBeDeletedBy)/;

/** The controller's cached view of all nodes and volumes. */
export interface Cluster {
  readonly nodes: Nodes;
  readonly volumes: readonly Volume[];
  /** The labels that a node must have to store legs. */
  readonly selector: Readonly<Record<string, string>>;
  /** Returns true if the node has no Node, and its driver has stopped reporting. */
  readonly hasLeft: (node: string) => boolean;
}

/** Returns the space that a node has left once all its legs have been written completely. */
export function getUnprovisionedBytes({ volumes }: Cluster, node: NodeInfo): number {
  return Math.max(0, node.status.usableBytes - sumProvisionedBytes(volumes, node.name));
}

/** Returns the cluster as it would be after a change of one volume. */
export function replaceVolume<T extends Pick<Cluster, 'volumes'>>(cluster: T, volume: Volume): T {
  const others = cluster.volumes.filter(({ metadata }) => metadata.name !== volume.metadata.name);
  return { ...cluster, volumes: [...others, volume] };
}

/**
 * Says which node could not keep its promises if the volume were changed to `wanted`, or returns
 * undefined if all nodes of its legs could.
 */
export function findShortage(
  cluster: Pick<Cluster, 'nodes' | 'volumes'>,
  wanted: Volume,
): string | undefined {
  const short = listSpareBytes(cluster, wanted).find(({ spareBytes }) => spareBytes < 0);
  return short && `node ${short.node} lacks ${formatQuantity(-short.spareBytes)}`;
}

/**
 * Returns the space that the node of each leg would have left if the volume were changed to `wanted`,
 * which is negative for a shortage. A lost or retired leg receives no writes, and is left out.
 */
function listSpareBytes(cluster: Pick<Cluster, 'nodes' | 'volumes'>, wanted: Volume) {
  const { nodes, volumes } = replaceVolume(cluster, wanted);
  return wanted.spec.legs
    .filter((leg) => !isLegLost(nodes, leg) && !isRetired(wanted.status, leg.id))
    .map(({ node }) => {
      const usableBytes = nodes.get(node)?.status.usableBytes ?? Infinity;
      return { node, spareBytes: usableBytes - sumProvisionedBytes(volumes, node) };
    });
}

/** Returns true if the primary has asked for a larger store, and that space has not been promised. */
export function wantsLargerStore(volume: Volume): boolean {
  return usesStore(volume) && volume.status.wantedStoreBytes > computeStoreBytes(volume);
}

/** Returns the change that lets a nearly full store grow, as far as the nodes of all legs have space. */
export function planStoreGrowth(
  cluster: Cluster,
  volume: Volume,
): Partial<VolumeStatus> | undefined {
  if (!wantsLargerStore(volume)) return undefined;
  const { wantedStoreBytes } = volume.status;
  const wanted = { ...volume, status: { ...volume.status, storeBytes: wantedStoreBytes } };
  const missing = listSpareBytes(cluster, wanted).map(({ spareBytes }) => -spareBytes);
  const storeBytes = wantedStoreBytes - Math.max(0, ...missing);
  return storeBytes > computeStoreBytes(volume) ? { storeBytes } : undefined;
}

/** Returns why a node cannot take another leg of this size, or undefined if it can. */
export function findObstacle(
  cluster: Cluster,
  node: NodeInfo,
  sizeBytes: number,
): string | undefined {
  if (!node.isReady || node.kubelet !== 'True') return 'is not ready';
  if (findDiskProblem(cluster.nodes, node.name) !== undefined) return 'cannot use its disk';
  if (!node.isReachable) return 'cannot be reached by the other nodes';
  if (node.evacuate) return 'is being evacuated';
  if (node.isCordoned) return 'is cordoned';
  const labels = Object.entries(cluster.selector);
  if (labels.some(([key, value]) => node.labels[key] !== value))
    return 'does not match storageNodeSelector';
  // Dedicated storage nodes are often tainted, so the selector overrides an administrator's taints.
  const taint = node.taints.find((key) => labels.length === 0 || SYSTEM_TAINT.test(key));
  if (taint !== undefined) return `has the taint ${taint}`;
  const freeBytes = getUnprovisionedBytes(cluster, node);
  return freeBytes < sizeBytes ? `has only ${formatQuantity(freeBytes)} left` : undefined;
}

/**
 * Returns the best node for another leg: the preferred node, then a node in another zone, then the
 * node with the most unprovisioned space.
 * @param taken the nodes of the volume's other legs
 * @param getPreference is positive for a node to prefer, and negative for a last resort
 */
export function chooseNode(
  cluster: Cluster,
  sizeBytes: number,
  taken: readonly string[],
  getPreference: (name: string) => number,
): string | undefined {
  const zones = taken.map((name) => getZone(cluster.nodes, name));
  const isZoneTaken = ({ name }: NodeInfo) => Number(zones.includes(getZone(cluster.nodes, name)));
  return [...cluster.nodes.values()]
    .filter((node) => !taken.includes(node.name) && !findObstacle(cluster, node, sizeBytes))
    .sort(
      (a, b) =>
        getPreference(b.name) - getPreference(a.name) ||
        isZoneTaken(a) - isZoneTaken(b) ||
        getUnprovisionedBytes(cluster, b) - getUnprovisionedBytes(cluster, a),
    )[0]?.name;
}

/**
 * Returns the legs for which `replaceLegAfter` is running. That time does not count while the primary is to
 * blame: it has nowhere to start, or has yet to remove a replaced leg. Each further replacement would add to
 * the backlog of a slow primary, so that no new leg would ever join in time.
 */
export function listAwaitedLegs(volume: Volume, nodes: Nodes): Leg[] {
  const { spec, status } = volume;
  const awaitsRemoval = ({ id, retiring }: Leg): boolean =>
    retiring === true && [undefined, 'retired'].includes(status.legs[id]);
  const hasBacklog = status.provisioned && spec.legs.some(awaitsRemoval);
  if (hasBacklog || status.summary?.state === 'Unavailable') return [];
  return spec.legs.filter((leg) => !getHealthyLegs(volume, nodes).includes(leg));
}

/** Returns true if the leg is neither healthy nor on its way there. */
export function isLegDown({ status }: Volume, nodes: Nodes, leg: Leg): boolean {
  const isActive = status.inSync.includes(leg.id) || status.resyncing.includes(leg.id);
  return !isActive || !isLegWritable(nodes, leg);
}

/** Returns `legs` with `old` marked as retiring, and with its replacement if there is one. */
export function replaceLeg(legs: readonly Leg[], old: Leg | undefined, ...added: Leg[]): Leg[] {
  return [...legs.map((leg) => (leg === old ? { ...leg, retiring: true } : leg)), ...added];
}

/**
 * Returns the legs that the spec should have next. A call adds, replaces or retires at most one leg.
 * @param isOverdue says whether a leg is down, and was last in sync more than `replaceLegAfter` ago
 */
export function planSpecLegs(
  cluster: Cluster,
  volume: Volume,
  isOverdue: (leg: Leg) => boolean,
  newId: string,
): Leg[] {
  const { nodes } = cluster;
  const { spec, status } = volume;
  const legs = spec.legs.filter(({ id }) => status.legs[id] !== 'deleted');
  const hasSource = !status.provisioned || getAvailableListedLegs(volume, nodes).length > 0;
  if (isDisposable(volume) || !hasSource || status.lossAccepted) return legs;
  const current = legs.filter(({ retiring }) => retiring !== true);
  if (status.provisioned && current.length > spec.legCount) {
    const healthy = getHealthyLegs(volume, nodes);
    const rank = (leg: Leg) =>
      healthy.includes(leg) ? 1 + Number(leg.node === status.primary) : 0;
    return replaceLeg(legs, current.toSorted((a, b) => rank(a) - rank(b))[0]);
  }
  // No resync would ever let the drains of these nodes finish.
  const isDrained = current.every(({ node }) => nodes.get(node)?.isCordoned);
  const unwanted = current.filter((old) => {
    const isLeaving = nodes.get(old.node)?.evacuate === true || cluster.hasLeft(old.node);
    // An adopted leg can land on a node that already has one.
    const isSecond = current.find(({ node }) => node === old.node) !== old;
    // A new volume cannot start without all its legs, and has no data that is worth waiting for.
    const isBlocking = !status.provisioned && !isLegWritable(nodes, old);
    const isGone = isRetired(status, old.id) || isLegLost(nodes, old);
    return isDrained || isLeaving || isSecond || isBlocking || isGone || isOverdue(old);
  });
  const needsMore = status.provisioned && current.length < spec.legCount;
  for (const old of needsMore ? [...unwanted, undefined] : unwanted) {
    const taken = current.filter((leg) => leg !== old).map(({ node }) => node);
    const legBytes = computePromisedBytes(volume);
    const node = chooseNode(cluster, legBytes, taken, (name) => -Number(name === old?.node));
    if (node !== undefined) return replaceLeg(legs, old, { id: newId, node });
  }
  return legs;
}

/**
 * Returns the change that lists only a stale leg, or undefined if `id` is no such leg or an up-to-date
 * leg is available. The other legs remain members until a mirror has started (`recordLegs`), because
 * dmiod refuses to start from a leg that was being resynced.
 */
export function acceptDataLoss(
  volume: Volume,
  nodes: Nodes,
  id: string,
): Partial<VolumeStatus> | undefined {
  const { status } = volume;
  if (!isUnlistedMember(status, id)) return undefined;
  if (getAvailableListedLegs(volume, nodes).length > 0 && !status.lossAccepted) return undefined;
  return { inSync: [id], lossAccepted: true, primary: '', staged: false };
}

/** Returns false for a volume in use, unless its node is not ready and may thus never unstage it. */
export function mayDelete({ spec, status }: Volume, nodes: Nodes): boolean {
  return spec.deleted || !status.staged || !isNodeReady(nodes, status.primary);
}

/** What rule 6 needs to know about a pod that uses the volume on a node that is not Ready. */
export interface PodInfo {
  readonly hasController: boolean;
  /** True if the pod also uses another driver's ReadWriteOnce volume, which cannot follow it. */
  readonly hasForeignVolume: boolean;
}

/** Returns why the controller must not delete the pod, or undefined if it may (rule 6). */
export function findFailoverObstacle(
  volume: Volume,
  nodes: Nodes,
  pod: PodInfo,
): string | undefined {
  const readyCount = [...nodes.values()].filter((n) => n.isReady && n.kubelet === 'True').length;
  if (volume.spec.failover === 'manual') return 'the failover policy is manual';
  if (getAvailableListedLegs(volume, nodes).length === 0) return 'no up-to-date leg is available';
  const nodeCount = [...nodes.values()].filter(({ kubelet }) => kubelet !== 'Absent').length;
  if (2 * readyCount < nodeCount) return 'most nodes are not ready';
  if (!pod.hasController) return 'no controller would create the pod again';
  return pod.hasForeignVolume ? "the pod also uses another driver's volume" : undefined;
}

type Summary = NonNullable<VolumeStatus['summary']>;

/** Returns the columns for kubectl, and the message that the claim gets as an event. */
export function summarize(volume: Volume, nodes: Nodes): Summary {
  const { spec, status } = volume;
  const size = formatQuantity(spec.sizeBytes);
  // Any further advice would be about legs that the volume may no longer have.
  if (isOutdated(volume))
    return {
      state: 'Unavailable',
      message: describeOutdated(volume),
      size,
      inSync: `?/${spec.legCount}`,
    };
  const [state, text] = describeState(volume, nodes);
  const lost = Object.keys(status.snapshots).filter((name) => status.snapshots[name]?.lost);
  const isExpanding = status.sizeBytes > 0 && status.sizeBytes < spec.sizeBytes;
  const full = spec.legs.filter((leg) => isOnFullDisk(nodes, leg));
  const drained = spec.legs.filter(
    ({ node }) => nodes.get(node)?.isCordoned === true && dependsOnNode(volume, nodes, node),
  );
  const sentences = [
    text,
    ...describeSickNodes(volume, nodes),
    ...describeDivergedFiles(volume, nodes),
    full.length > 0 ? `The data directory on ${join(full)} is full. Free some space there` : '',
    drained.length > 0
      ? `A drain of ${join(drained)} waits until an uncordoned node has an in-sync leg. To accept an ` +
        'outage instead, drain with --pod-selector app.kubernetes.io/component!=guard'
      : '',
    isExpanding && state !== 'Healthy' ? 'The expansion waits until all legs are in sync' : '',
    volume.metadata['deletionTimestamp'] !== undefined && !spec.deleted
      ? 'The object stays as long as its data. To delete both, delete the claim or set spec.deleted'
      : '',
    spec.deleted && status.hasHolds === true
      ? 'The deletion waits until dmio has released the held snapshots'
      : '',
    lost.length > 0 ? `These snapshots are lost: ${lost.join(', ')}` : '',
    status.corruptBytes > 0
      ? `The last scrub could not repair ${status.corruptBytes} bytes. Restore the data from a backup`
      : '',
    status.error === '' ? '' : `Last error: ${status.error}`,
  ];
  return {
    state,
    message: sentences.filter((sentence) => sentence !== '').join('. '),
    size,
    inSync: `${getHealthyLegs(volume, nodes).length}/${spec.legCount}`,
  };
}

/** Returns a sentence for each leg whose node is Ready, but cannot serve that leg. */
function describeSickNodes(volume: Volume, nodes: Nodes): string[] {
  return volume.spec.legs.flatMap(({ node }) => {
    const problem = findDiskProblem(nodes, node);
    if (problem !== undefined) return [`Node ${node} reports: ${problem}`];
    const { isReachable = true, status } = nodes.get(node) ?? {};
    return isReachable ? [] : [`The other nodes cannot connect to ${node} at ${status?.address}`];
  });
}

/** Returns a sentence for each kept file of a diverged leg, until an administrator has deleted that file. */
export function describeDivergedFiles(volume: Volume, nodes: Nodes): string[] {
  const files = volume.status.diverged.map((id) => toExportName(volume, { id }));
  return [...nodes.values()].flatMap((node) =>
    files
      .filter((file) => node.status.unknownFiles.includes(file))
      .map(
        (file) =>
          `The file legs/${file} in the data directory on ${node.name} has writes that the volume ` +
          'lacks (split brain). Copy what you need from that file, and then delete it',
      ),
  );
}

function join(legs: readonly Leg[]): string {
  return legs.map(({ node }) => node).join(', ');
}

/** Says what an administrator can do for a volume that has only outdated legs. */
function describeOutdatedLegs(volume: Volume, nodes: Nodes): string {
  const { metadata, spec, status } = volume;
  const unlisted = spec.legs.filter(({ id }) => isUnlistedMember(status, id));
  const problem = status.lossAccepted
    ? `The volume tries to start from the outdated leg on ${join(getListedLegs(volume))}. ` +
      'That fails if a resync of the leg was interrupted, or if another leg is newer. ' +
      `In that case, the volume needs a leg on one of these nodes: ${join(unlisted)}`
    : `The volume waits, because ${describeMissingLegs(volume, nodes)}`;
  const command = `kubectl annotate dmiodvolume ${metadata.name} ${ACCEPT_DATA_LOSS}`;
  const remedies = unlisted
    .filter((leg) => isLegAvailable(nodes, leg))
    .map(({ id, node }) => `To continue with the older data on ${node}, run: ${command}=${id}`);
  return [problem, ...remedies].join('. ');
}

function describeState(volume: Volume, nodes: Nodes): [Summary['state'], string] {
  const { spec, status } = volume;
  const current = spec.legs.filter(({ retiring }) => retiring !== true);
  if (isDisposable(volume)) return ['Deleting', `Deleting the legs on ${join(spec.legs)}`];
  if (!status.provisioned) {
    const copy = spec.source ? `, and copying ${spec.source.volume}@${spec.source.snapshot}` : '';
    return ['Creating', `Creating legs on ${join(current)}${copy}`];
  }
  if (getAvailableListedLegs(volume, nodes).length === 0 || status.lossAccepted)
    return ['Unavailable', describeOutdatedLegs(volume, nodes)];
  if (status.staged && !isNodeReady(nodes, status.primary))
    return ['Unavailable', `The volume is in use on ${status.primary}, which is not ready`];
  if (status.failure !== '') return ['Unavailable', status.failure];
  if (status.filesystemFailed) return ['Unavailable', FILESYSTEM_FAILED];
  return describeLegs(volume, nodes, current);
}

function describeLegs(volume: Volume, nodes: Nodes, current: Leg[]): [Summary['state'], string] {
  const { spec } = volume;
  const inSync = getHealthyLegs(volume, nodes);
  const behind = current.filter((leg) => !inSync.includes(leg));
  const down = behind.filter((leg) => isLegDown(volume, nodes, leg));
  const good = `The legs on ${join(inSync) || 'no node'} are in sync`;
  if (down.length > 0 && inSync.length < spec.legCount)
    return [
      'Degraded',
      inSync.length > 0
        ? `${good}, but those on ${join(down)} are not healthy`
        : `The legs on ${join(down)} are not healthy`,
    ];
  if (behind.length > 0) return ['Resyncing', `${good}. Resyncing the legs on ${join(behind)}`];
  if (current.length < spec.legCount)
    return ['Degraded', `${good}. Another leg needs a schedulable node with enough space`];
  return ['Healthy', good];
}
