/**
 * The peer-loss policies of a RAID 1 mirror. The policy decides what
 * happens when the mirror loses a remote leg (a copy of the data on another host). The other host
 * could start the mirror from that leg, and if both hosts then accept writes, the result is a split
 * brain. core/mirror/legs/fencing.ts implements the policies:
 *
 * - `continue` keeps serving I/O from the remaining legs.
 * - `wait-for-fence` suspends I/O until the leg returns or `dmio confirm-fenced` is run.
 */

/** Superblocks store the position in this list, so the order must not change. */
export const ON_PEER_LOSS = ['continue', 'wait-for-fence'] as const;
export type OnPeerLoss = (typeof ON_PEER_LOSS)[number];
