// Derives names from the name of a node, which can have 253 characters, for places that allow fewer.
import { hash } from 'node:crypto';

/** `DNS1123SubdomainMaxLength` in the validation package of k8s.io/apimachinery. */
const MAX_OBJECT_NAME_LENGTH = 253;
/** The message `Topology` in the CSI specification. The kubelet also makes the value a label. */
const MAX_TOPOLOGY_VALUE_LENGTH = 63;
/** NAME_MAX. */
const MAX_FILE_NAME_LENGTH = 255;
const HASH_LENGTH = 16;

export function toTopologyValue(node: string): string {
  return shorten(node, MAX_TOPOLOGY_VALUE_LENGTH);
}

export function toLeaseName(node: string): string {
  return shorten(`dmiod-node-${node}`, MAX_OBJECT_NAME_LENGTH);
}

export function toGuardName(node: string): string {
  return shorten(`dmiod-guard-${node}`, MAX_OBJECT_NAME_LENGTH);
}

export function toProbeFileName(node: string): string {
  return shorten(`probe.${node}`, MAX_FILE_NAME_LENGTH);
}

/** Replaces the end of a long name with a hash. A separator could follow a dot, which no object name allows. */
function shorten(name: string, maxLength: number): string {
  if (name.length <= maxLength) return name;
  return name.slice(0, maxLength - HASH_LENGTH) + hash('sha256', name).slice(0, HASH_LENGTH);
}
