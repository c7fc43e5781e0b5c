// What the reports of the agents and the kubelets say about the health of a node.
import type { DmiodNode, KubeletState } from '../api/resources.ts';
import { isDriverReady, LEASE_SECONDS } from './volume.ts';

/** Each agent probes this many nodes, so that the number of probes grows only linearly with the cluster. */
const PROBED_NODES = 3;
/** The kubelet or the driver alone gets this many Lease durations to return, for example from an upgrade. */
const PATIENCE_LEASES = 10;

type Statuses = ReadonlyMap<string, DmiodNode['status']>;

/** Returns the names of the nodes whose agents are reporting, in the order in which they probe each other. */
function listRing(statuses: Statuses): string[] {
  return [...statuses].flatMap(([name, status]) => (isDriverReady(status) ? [name] : [])).sort();
}

function listSuccessors(ring: readonly string[], index: number): string[] {
  const count = Math.min(PROBED_NODES, ring.length - 1);
  return Array.from({ length: count }, (_, i) => ring[(index + 1 + i) % ring.length] ?? '');
}

/** Returns the nodes whose ports the agent of node `name` probes. */
export function listProbeTargets(statuses: Statuses, name: string): string[] {
  const ring = listRing(statuses);
  return ring.includes(name) ? listSuccessors(ring, ring.indexOf(name)) : [];
}

/**
 * Returns the nodes that none of their probers can reach. One success is enough, because an isolated node
 * blames all others. A report about an earlier run of a node does not count.
 */
export function findUnreachableNodes(statuses: Statuses): Set<string> {
  const ring = listRing(statuses).reverse();
  return new Set(
    ring.filter((name, index) => {
      const probers = listSuccessors(ring, index).flatMap((prober) => statuses.get(prober) ?? []);
      const runId = statuses.get(name)?.runId;
      return probers.length > 0 && probers.every((one) => one.unreachableNodes[name] === runId);
    }),
  );
}

/** What the controller has observed of a node. */
export interface Observation {
  readonly kubelet: KubeletState;
  /** For how long the Node has not been Ready. */
  readonly notReadySeconds: number;
  /** The time since the agent renewed its Lease, as a multiple of the Lease's duration. */
  readonly silentLeases: number;
}

/**
 * Returns true if the node's volumes fail over (rule 6). That takes two signs, or one that lasts for minutes.
 * Kubernetes sets `Unknown` only after a long silence. `False` and a missing Node can be momentary.
 */
export function isNodeLost({ kubelet, notReadySeconds, silentLeases }: Observation): boolean {
  const notReadyLeases = notReadySeconds / LEASE_SECONDS;
  if (Math.max(silentLeases, notReadyLeases) >= PATIENCE_LEASES) return true;
  return silentLeases >= 1 && (kubelet === 'Unknown' || notReadyLeases >= 1);
}

/** Returns true if the node has left the cluster permanently, so that its legs are replaced at once. */
export function hasNodeLeft({ kubelet, silentLeases }: Observation): boolean {
  return kubelet === 'Absent' && silentLeases >= 1;
}
