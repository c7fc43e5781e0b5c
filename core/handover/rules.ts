/*
 * The rules by which a running mirror moves between hosts. README.md explains the protocol.
 *
 * One host serves the mirror, and every other host has a durable pointer to the host that it
 * believes to serve. A move is two atomic steps: the source replaces its mirror by a pointer to the
 * destination (the grant), and the destination then replaces its pointer by the mirror.
 */

/** Names the host that holds the mirror at a writer epoch (core/nbd/writer.ts). */
export interface Pointer {
  readonly holderId: string;
  readonly epoch: number;
}

/** The durable state of one host. `id` is the writer ID with which that host claims the legs. */
export type HostRole =
  | { readonly role: 'serve'; readonly id: string; readonly epoch: number }
  | ({ readonly role: 'forward'; readonly id: string } & Pointer);

/**
 * What a forwarder does about the state of the host that it points to.
 *
 * - `connect`: the peer serves, so send the clients' requests there.
 * - `take`: the mirror was granted to this host, so claim the legs with exactly `pointer.epoch`.
 * - `follow`: the mirror has moved on to a third host, so point there.
 * - `wait`: the peer has not taken the mirror yet, so ask again later.
 */
export type ContactDecision =
  | { readonly action: 'connect' | 'take' | 'follow'; readonly pointer: Pointer }
  | { readonly action: 'wait' };

/**
 * Decides what the forwarder `self` does after it has learned the state of `peer`.
 *
 * Only a pointer with a higher epoch is news. Suppose that A serves at epoch 7 and grants epoch 8
 * to B. Until B has taken the mirror, A points to (B, 8) and B points to (A, 7). B learns something
 * newer and takes the mirror. A learns something older and waits, although that pointer names A.
 */
export function decideContact(
  self: { readonly id: string } & Pointer,
  peer: HostRole,
): ContactDecision {
  if (peer.role === 'serve')
    return { action: 'connect', pointer: { holderId: peer.id, epoch: peer.epoch } };
  if (peer.epoch <= self.epoch) return { action: 'wait' };
  const { holderId, epoch } = peer;
  return { action: holderId === self.id ? 'take' : 'follow', pointer: { holderId, epoch } };
}

/** Returns the epoch that a destination asks for, given those of the source and of the legs' owners. */
export function chooseEpoch(sourceEpoch: number, ownerEpochs: readonly number[]): number {
  return Math.max(sourceEpoch, ...ownerEpochs) + 1;
}

/**
 * Returns true if `self` may grant `request`. A delayed request has an old epoch. Its sender would
 * ignore such a grant, and no host would serve.
 */
export function mayGrant(self: HostRole, request: Pointer): boolean {
  return self.role === 'serve' && request.holderId !== self.id && request.epoch > self.epoch;
}

/**
 * Returns the `peers` to which a host that is shutting down offers a mirror, in order. A host with an
 * in-sync leg comes first. If no peer has one, the mirror could not continue on any of them.
 */
export function listSuccessors(peers: readonly string[], inSyncHosts: readonly string[]): string[] {
  const preferred = peers.filter((host) => inSyncHosts.includes(host));
  return preferred.length === 0 ? [] : [...new Set([...preferred, ...peers])];
}
