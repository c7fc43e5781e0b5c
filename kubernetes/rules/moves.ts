/**
 * Moves legs that are not down: with their disk, to their pod, or away from a creation that is stuck.
 * Each `plan` function returns the legs that the spec should have next, or undefined to change nothing.
 */
import type { Leg, Nodes, Volume } from '../api/resources.ts';
import { chooseNode, findObstacle, getUnprovisionedBytes, replaceLeg } from './cluster.ts';
import type { Cluster } from './cluster.ts';
import { getHealthyLegs, getZone, isDisposable, isLegAvailable, isNew } from './volume.ts';
import { computePromisedBytes, MIB, toExportName } from './volume.ts';

/** How long a new volume may lack its mirror before one of its legs is replaced. */
export const CREATION_SECONDS = 60;
const MIN_STAY_SECONDS = 20;
const ASSUMED_COPY_BYTES_PER_SECOND = 100 * MIB;
/** Each attempt leaves a retiring leg behind, so a creation tries each node at most this often. */
const MAX_ATTEMPTS_PER_NODE = 2;

function hasFile(nodes: Nodes, volume: Volume, leg: Leg): boolean {
  return nodes.get(leg.node)?.status.legFiles.includes(toExportName(volume, leg)) === true;
}

/** Assigns each unavailable leg to the node that now has its file, as after a renaming or a moved disk. */
export function planAdoption(nodes: Nodes, volume: Volume): Leg[] | undefined {
  const legs = volume.spec.legs.map((leg) => {
    if (isLegAvailable(nodes, leg)) return leg;
    const moved = [...nodes.keys()].map((node) => ({ ...leg, node }));
    return moved.find((one) => isLegAvailable(nodes, one) && hasFile(nodes, volume, one)) ?? leg;
  });
  return legs.some((leg, index) => leg !== volume.spec.legs[index]) ? legs : undefined;
}

/** Returns true if the volume is new, and its mirror has never started. */
export function awaitsFirstStart(volume: Volume): boolean {
  return isNew(volume) && !isDisposable(volume) && volume.status.inSync.length === 0;
}

/**
 * Replaces one leg of a volume that has waited too long for its first start. That is a leg without a
 * file if there is one. Otherwise the cause is unknown, and the legs take turns, beginning with the oldest.
 */
export function planStuckCreation(cluster: Cluster, volume: Volume, id: string): Leg[] | undefined {
  const { legs, sizeBytes } = volume.spec;
  const current = legs.filter(({ retiring }) => retiring !== true);
  const old = current.find((leg) => !hasFile(cluster.nodes, volume, leg)) ?? current[0];
  const countAttempts = (name: string) => legs.filter((leg) => leg.node === name).length;
  const taken = legs
    .filter((leg) => current.includes(leg) || countAttempts(leg.node) >= MAX_ATTEMPTS_PER_NODE)
    .map((leg) => leg.node);
  const node = chooseNode(cluster, sizeBytes, taken, (name) => -countAttempts(name));
  return node === undefined ? undefined : replaceLeg(legs, old, { id, node });
}

/** Returns how long a volume must be staged on a node to get a leg there: about as long as the copy takes. */
export function computeStaySeconds({ spec }: Volume): number {
  return Math.max(MIN_STAY_SECONDS, spec.sizeBytes / ASSUMED_COPY_BYTES_PER_SECOND);
}

/** Moves a leg of a healthy volume to its primary: one from the same zone, or else from the fullest node. */
export function planLocalLeg(cluster: Cluster, volume: Volume, id: string): Leg[] | undefined {
  const { nodes } = cluster;
  const { legs, legCount } = volume.spec;
  const primary = nodes.get(volume.status.primary);
  const isSettled =
    legs.length === legCount &&
    getHealthyLegs(volume, nodes).filter(({ retiring }) => retiring !== true).length === legCount;
  if (primary === undefined || !isSettled || volume.spec.deleted) return undefined;
  if (legs.some(({ node }) => node === primary.name)) return undefined;
  if (findObstacle(cluster, primary, computePromisedBytes(volume)) !== undefined) return undefined;
  const isNear = ({ node }: Leg) => Number(getZone(nodes, node) === getZone(nodes, primary.name));
  const getSpace = ({ node }: Leg) => getUnprovisionedBytes(cluster, nodes.get(node) ?? primary);
  const [old] = legs.toSorted((a, b) => isNear(b) - isNear(a) || getSpace(a) - getSpace(b));
  return replaceLeg(legs, old, { id, node: primary.name });
}

/** Returns the legs that only wait for their deletion, on nodes that have left the cluster. */
export function listDroppedLegs({ hasLeft }: Cluster, volume: Volume): Leg[] {
  return volume.spec.legs.filter(
    ({ id, node }) =>
      hasLeft(node) && (volume.status.legs[id] === 'removed' || isDisposable(volume)),
  );
}

/**
 * Returns true if the leg of a file, whose name is `VOLUME.LEG_ID`, has been replaced or deleted. A missing
 * volume proves nothing, because the cluster may be waiting for a recovery.
 * @param dropped the names of the files of `listDroppedLegs`
 */
export function isObsoleteFile(
  volumes: ReadonlyMap<string, Volume>,
  file: string,
  dropped: readonly string[],
): boolean {
  const [, name = '', id = ''] = /^(.+)\.([0-9a-f]{8})$/.exec(file) ?? [];
  const { spec, status } = volumes.get(name) ?? {};
  if (spec?.legs.some((leg) => leg.id === id) === true) return false;
  if (status?.diverged.includes(id) === true) return false;
  return ['removed', 'deleted'].includes(status?.legs[id] ?? '') || dropped.includes(file);
}
