/*
 * Resource limits of the NBD server, and their defaults.
 *
 * The arena is the preallocated memory from which requests get their payload buffers. All
 * connections of one data plane (a thread that serves I/O) share one arena.
 */

/**
 * The limits that the `[limits]` section of the config file can set. The defaults are safe without
 * that section.
 */

export interface ServerLimits {
  /** The maximum number of simultaneous connections on all listeners for clients together. */
  readonly maxConnections: number;
  /** The maximum number of connections from one IP address, or from one user on Unix sockets. */
  readonly maxConnectionsPerClient: number;
  /** The number of connections that peers have in addition to `maxConnections`. */
  readonly peerConnections: number;
  /** The maximum number of connections to the port of `[peers]` that have not presented the key yet. */
  readonly peerHandshakes: number;
  /** The server drops a client that has not reached the NBD transmission phase within this time. */
  readonly handshakeTimeoutMs: number;
  /**
   * The server drops a client that makes no progress for this long while holding arena memory that
   * other clients are waiting for. If no client is waiting for memory, a client may stall
   * indefinitely, as a suspended virtual machine does.
   */
  readonly stallTimeoutMs: number;
  /**
   * The maximum arena memory that one connection may hold. A single request may exceed this limit.
   * If undefined, the connection gets a fair share of the arena.
   */
  readonly maxHeldBytes: number | undefined;
  /**
   * The size of each arena, which must be a power of two. The size of an existing arena cannot
   * change.
   */
  readonly arenaBytes: number;
}

/**
 * Twice the 32 MiB of the largest request, because an unaligned request needs slightly more than
 * its payload, and the arena rounds each buffer up to a power of two.
 */
export const MIN_ARENA_BYTES = 64 * 2 ** 20;
/**
 * The limit keeps offsets in the arena within V8's small integers, which need no heap allocation.
 */
export const MAX_ARENA_BYTES = 2 ** 30;

/** The connection limits allow 500 mirrors of one host to have a leg here, with two connections each. */
export const DEFAULT_SERVER_LIMITS: ServerLimits = {
  maxConnections: 2048,
  maxConnectionsPerClient: 1536,
  peerConnections: 0,
  peerHandshakes: 0,
  handshakeTimeoutMs: 10_000,
  stallTimeoutMs: 30_000,
  maxHeldBytes: undefined,
  arenaBytes: MIN_ARENA_BYTES,
};

/** Allows 500 mirrors to have a leg here with two connections each, and their forwarders to connect too. */
const PEER_CONNECTIONS = 2048;

/**
 * Adds the places for peers to the limits. A peer also needs a file descriptor, so clients get at most
 * half of the `maxFds` of the process, and strangers on the port of `[peers]` an eighth.
 */
export function reserveForPeers(limits: ServerLimits, maxFds: number): ServerLimits {
  return {
    ...limits,
    maxConnections: Math.min(limits.maxConnections, Math.floor(maxFds / 2)),
    peerConnections: PEER_CONNECTIONS,
    peerHandshakes: Math.min(PEER_CONNECTIONS, Math.floor(maxFds / 8)),
  };
}

/**
 * The number of connections that are reserved, in addition to `maxConnections`, for clients that
 * the daemon arranges itself, such as attached /dev/nbdN devices. This covers 64 such devices with
 * the default of 4 connections each.
 */
export const INTERNAL_CONNECTIONS = 256;
/**
 * The highest configurable connection limit. Each connection has a 256 KiB buffer, so more
 * connections would make a thread map too much memory.
 */
export const MAX_CONNECTIONS = 4096;
