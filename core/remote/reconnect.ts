/*
 * Makes a remote device (device.ts, an NBD client) notice that its export has grown. An NBD server
 * reports the size only during the handshake, so the device has to reconnect.
 */

import type { Clock } from '../base/ports.ts';
import type { RemoteConnector } from './options.ts';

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
export function reconnectWhenIdle(device: { tryReconnect(): boolean }, clock: Clock): void {
  if (!device.tryReconnect()) clock.after(RETRY_MS, () => reconnectWhenIdle(device, clock));
}

/*
 * Pauses the reconnect attempts of a failed remote device (device.ts, an NBD client) until the
 * device is needed again.
 *
 * The pause begins when a server accepts a connection but does not answer the READs that verify its
 * data. Without the pause, an idle device would connect and time out indefinitely.
 */

/** Collects the slots (connection indexes) that become ready to reconnect during a pause. */
export class LazyReconnect {
  private isActive = false;
  private slots: number[] = [];

  begin(): void {
    this.isActive = true;
  }

  /** Returns true, and remembers `slot` for `end`, if reconnecting is paused. */
  tryDefer(slot: number): boolean {
    if (this.isActive) this.slots.push(slot);
    return this.isActive;
  }

  /**
   * Ends the pause and reconnects the remembered slots. If `connector` is null, they stay
   * disconnected.
   */
  end(connector: RemoteConnector | null): void {
    if (!this.isActive) return;
    this.isActive = false;
    const { slots } = this;
    this.slots = [];
    if (connector !== null) for (const slot of slots) connector.connect(slot);
  }
}
