/** What a server grants its clients at most. `[limits]` of the config file; safe without it. */

export interface ServerLimits {
  /** Connections at one time, all listeners together. */
  readonly maxConnections: number;
  /** Of one client: of an address, or of a user on unix sockets. */
  readonly maxConnectionsPerClient: number;
  /** A client that has not reached transmission by then is dropped. */
  readonly handshakeTimeoutMs: number;
  /**
   * A client that holds payload memory others wait for, and neither reads nor sends for this long,
   * is dropped. While nobody waits, a client may stand still for ever (a suspended guest does).
   */
  readonly stallTimeoutMs: number;
  /** Payload memory one connection may hold with more than one request; undefined: its fair share. */
  readonly maxHeldBytes: number | undefined;
  /** Payload memory of a data plane, for all its connections; a power of two. Fixed once it runs. */
  readonly arenaBytes: number;
}

/** Two of the largest requests: an unaligned one needs a little more than its payload. */
export const MIN_ARENA_BYTES = 64 * 2 ** 20;
/** Places in it are small integers. */
export const MAX_ARENA_BYTES = 2 ** 30;

export const DEFAULT_SERVER_LIMITS: ServerLimits = {
  maxConnections: 256,
  maxConnectionsPerClient: 128,
  handshakeTimeoutMs: 10_000,
  stallTimeoutMs: 30_000,
  maxHeldBytes: undefined,
  arenaBytes: MIN_ARENA_BYTES,
};

/**
 * Places for those whom the daemon itself invites, beside all the others: sixteen /dev/nbdN, as many as the
 * kernel makes by itself, with sixteen connections each.
 */
export const INTERNAL_CONNECTIONS = 256;
/** More would need more memory mapped than a thread should have: a connection's buffer is 256 KiB. */
export const MAX_CONNECTIONS = 4096;
