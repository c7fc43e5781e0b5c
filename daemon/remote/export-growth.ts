import { setTimeout as sleep } from 'node:timers/promises';
import type { Dialer } from './dialer.ts';

/** Clients wait for new connections so long; half a second is what it takes. */
const RENEWAL_MS = 3000;
const LOOK_MS = 5;

/** An export that has grown: its server says so to who connects now, not on the connections in use. */
export interface Grown {
  readonly name: string;
  /**
   * Puts new connections in their place. Nothing of the leg's owner is in flight, and what it wrote is flushed.
   * False: the server has not answered.
   */
  renew(): Promise<boolean>;
  close(): void;
}

/** `renew` begins to put new connections in place of all. Null: it has not grown, or cannot be asked. */
export async function askGrown(
  name: string,
  dialer: Dialer,
  renew: () => void,
): Promise<Grown | null> {
  const another = await dialer.another();
  if (another === null) return null;
  const { socket, facts } = another;
  // Until the others are there: some servers end with their last client.
  const close = (): void => socket.destroy();
  const isHeard = (): boolean => dialer.sizeBytes >= facts.sizeBytes;
  if (isHeard()) {
    close();
    return null;
  }
  const renewed = async (): Promise<boolean> => {
    const endMs = performance.now() + RENEWAL_MS;
    renew();
    while (!isHeard() && dialer.obstacle === null && performance.now() < endMs) {
      await sleep(LOOK_MS);
    }
    return isHeard();
  };
  return { name, renew: renewed, close };
}
