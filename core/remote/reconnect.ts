import type { Clock } from '../base/ports.ts';
import type { RemoteDevice } from './device.ts';

const RETRY_MS = 10;

/**
 * A server tells how long its export is when a connection is made. So the device gets new ones in place of all, in a
 * moment in which nothing is under way and all is flushed: nobody notices.
 */
export function reconnectWhenIdle(device: RemoteDevice, clock: Clock): void {
  if (!device.tryReconnect()) clock.after(RETRY_MS, () => reconnectWhenIdle(device, clock));
}
