import type { Clock } from '../base/ports.ts';
import type { RemoteDevice } from './device.ts';

const PAUSE_MS = 10;

/**
 * A server tells how long its export is when a connection is made. So the device gets new ones in place of all, in a
 * moment in which nothing is under way and all is flushed: nobody notices.
 */
export function renewLinks(device: RemoteDevice, clock: Clock): void {
  if (!device.renew()) clock.after(PAUSE_MS, () => renewLinks(device, clock));
}
