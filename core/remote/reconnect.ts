/*
 * Makes a remote device (device.ts, an NBD client) notice that its export has grown. An NBD server
 * reports the size only during the handshake, so the device has to reconnect.
 */

import type { Clock } from '../base/ports.ts';
import type { RemoteDevice } from './device.ts';

const RETRY_MS = 10;

/**
 * Drops all of the device's connections so that the device reconnects. First waits in the
 * background, polling every 10 ms, until no request is outstanding, and has the device flush any
 * unflushed writes. Reconnecting at such a moment cannot fail a request or lose a write. Does
 * nothing if the device has failed.
 */
export function reconnectWhenIdle(device: RemoteDevice, clock: Clock): void {
  if (!device.tryReconnect()) clock.after(RETRY_MS, () => reconnectWhenIdle(device, clock));
}
