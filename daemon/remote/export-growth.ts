/*
 * Detects that the export behind a remote leg (a mirror leg on an NBD server) has grown, for `dmio
 * resize`. NBD reports the size of an export only in the handshake, so finding the new size takes a
 * new connection, and using the new space requires replacing all connections of the leg. The leg's
 * `Dialer` (dialer.ts) makes those connections.
 */

import { setTimeout as sleep } from 'node:timers/promises';
import type { Dialer } from './dialer.ts';

/**
 * The maximum time to wait for the replacement connections, during which client I/O waits too.
 * Reconnecting normally takes half a second.
 */
const RECONNECT_TIMEOUT_MS = 3000;
const POLL_MS = 5;

/** An export that is now larger than the size that the leg's current connections reported. */
export interface GrownExport {
  /** The name of the leg. */
  readonly name: string;
  /**
   * Replaces all connections of the leg. The caller must have no I/O in flight on the leg and must
   * have flushed its writes. Resolves to true once the leg's connections report the new size.
   * Resolves to false after 3 seconds, or as soon as the dialer reports a failed connection
   * attempt.
   */
  reconnect(): Promise<boolean>;
  /** Closes the probe connection. Call this after `reconnect`, or instead of it. */
  close(): void;
}

/**
 * Opens a probe connection and compares the export's size with the size that the leg knows. Returns
 * null if the export has not grown or the probe cannot connect. Otherwise the probe stays open
 * until the caller calls `close` on the result.
 *
 * `startReconnect` must begin replacing all connections of the leg, and is called by the result's
 * `reconnect`.
 */
export async function probeExportGrowth(
  name: string,
  dialer: Dialer,
  startReconnect: () => void,
): Promise<GrownExport | null> {
  const probe = await dialer.connectExtra();
  if (probe === null) return null;
  const { socket, serverInfo } = probe;
  // Keep the probe open until the new connections exist, because some servers exit when their last
  // client leaves.
  const close = (): void => socket.destroy();
  const hasNewSize = (): boolean => dialer.sizeBytes >= serverInfo.sizeBytes;
  if (hasNewSize()) {
    close();
    return null;
  }
  const reconnectAndWait = async (): Promise<boolean> => {
    const deadlineMs = performance.now() + RECONNECT_TIMEOUT_MS;
    startReconnect();
    while (!hasNewSize() && dialer.lastConnectError === null && performance.now() < deadlineMs) {
      await sleep(POLL_MS);
    }
    return hasNewSize();
  };
  return { name, reconnect: reconnectAndWait, close };
}
