/*
 * Makes a remote device (device.ts, an NBD client) notice that its export has grown. An NBD server
 * reports the size only during the handshake, so the device has to reconnect.
 */

import type { Clock } from '../base/ports.ts';
import type { RemoteDevice } from './device.ts';

const RETRY_MS = 10;

/**
 * Replaces all of the device's connections, polling until no request is outstanding and every write
 * has been flushed. Reconnecting at such a moment cannot fail a request or lose a write.
 */
export function reconnectWhenIdle(device: RemoteDevice, clock: Clock): void {
  if (!device.tryReconnect()) clock.after(RETRY_MS, () => reconnectWhenIdle(device, clock));
}
