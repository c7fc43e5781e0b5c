/*
 * Makes a remote device (device.ts, an NBD client) notice that its export has grown. An NBD server
 * reports the size only during the handshake, so the device has to reconnect.
 */

import type { Clock } from '../base/ports.ts';
import type { RemoteDevice } from './device.ts';

const RETRY_MS = 10;

/**
 * Makes the device reconnect at a moment when that cannot fail a request or lose a write:
 *
 * 1. Waits in the background, polling every 10 ms, until no request is outstanding.
 * 2. Has the device flush any unflushed writes, and waits again.
 * 3. Drops all of the device's connections, so that the device reconnects.
 *
 * Does nothing if the device has failed.
 */
export function reconnectWhenIdle(device: RemoteDevice, clock: Clock): void {
  if (!device.tryReconnect()) clock.after(RETRY_MS, () => reconnectWhenIdle(device, clock));
}
