import { setTimeout as sleep } from 'node:timers/promises';
import type { Dialer } from './dialer.ts';

/** Clients wait for new connections so long; half a second is what it takes. */
const RECONNECT_TIMEOUT_MS = 3000;
const POLL_MS = 5;

/** An export that has grown: its server says so to who connects now, not on the connections in use. */
export interface GrownExport {
  readonly name: string;
  /**
   * Puts new connections in their place. Nothing of the leg's owner is in flight, and what it wrote is flushed.
   * False: the server has not answered.
   */
  reconnect(): Promise<boolean>;
  close(): void;
}

/** `renew` begins to put new connections in place of all. Null: it has not grown, or cannot be asked. */
export async function probeExportGrowth(
  name: string,
  dialer: Dialer,
  startReconnect: () => void,
): Promise<GrownExport | null> {
  const probe = await dialer.connectExtra();
  if (probe === null) return null;
  const { socket, serverInfo } = probe;
  // Until the others are there: some servers end with their last client.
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
