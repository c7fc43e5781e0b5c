/*
 * The configuration of a `RemoteDevice` (device.ts), which presents an NBD export as a block
 * device.
 */

import type { Clock, Log } from '../base/ports.ts';
import type { Loop } from '../block/loop.ts';
import type { ServerInfo } from '../nbd/client-handshake.ts';
import type { RemoteLink } from './link.ts';
import type { SavedFingerprint } from './fingerprints.ts';

/**
 * Opens connections for the device and waits for lost ones to end. daemon/nbd/remote implements this
 * with sockets.
 */
export interface RemoteConnector {
  /**
   * Starts connecting `slot`, and retries until it can call `device.onConnected` with a new link or
   * `device.rejectServer` for an incompatible server.
   */
  connect(slot: number): void;
  /**
   * Fences a lost link: calls `device.onFenced(link.slot)` once no request that was sent on the
   * link can still take effect. `link.isClosedByServer` and `link.hasNetworkError` say how the link
   * ended, which determines how long that takes.
   */
  fence(link: RemoteLink): void;
}

export interface RemoteDeviceOptions {
  readonly name: string;
  /** The result of the first handshake with the server. */
  readonly serverInfo: ServerInfo;
  readonly readOnly: boolean;
  /** How long a request may stay unanswered before it is overdue. */
  readonly timeoutMs: number;
  readonly links: number;
  readonly isOnThisHost?: boolean;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly logger: RemoteLegLogger;
  readonly connector: RemoteConnector;
  /**
   * Hashes of data that the export must still contain, from an earlier device for this export
   * (fingerprints.ts).
   */
  readonly savedFingerprints?: readonly SavedFingerprint[];
  /**
   * For tests: overrides the initial amount of written data after which the device flushes on its
   * own.
   */
  readonly unflushedBytes?: number;
}

/** Logs changes in the state of one remote leg (device.ts). Every entry includes the leg's name. */
export class RemoteLegLogger {
  private readonly leg: string;
  private readonly log: Log;

  constructor(leg: string, log: Log) {
    this.leg = leg;
    this.log = log;
  }

  logLinkLost(why: string): void {
    this.log.warn({ leg: this.leg, why }, 'lost a connection to the remote leg');
  }

  logFailed(why: string, mayHaveLostWrites: boolean): void {
    const message = mayHaveLostWrites
      ? 'giving up on the remote leg; unflushed writes may be lost'
      : 'giving up on the remote leg';
    this.log.error({ leg: this.leg, why }, message);
  }

  logRecovered(): void {
    this.log.info({ leg: this.leg }, 'the remote leg is reachable again');
  }
}
