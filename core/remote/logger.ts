/*
 * The log messages about a remote leg, which is a copy of a mirror's data on another NBD server.
 */

import type { Log } from '../base/ports.ts';

/** Logs changes in the state of one remote leg (device.ts). Every entry includes the leg's name. */
export class RemoteLegLogger {
  private readonly leg: string;
  private readonly log: Log;

  constructor(leg: string, log: Log) {
    this.leg = leg;
    this.log = log;
  }

  /** Logs the loss of one connection, which the leg may survive by reconnecting. */
  logLinkLost(why: string): void {
    this.log.warn({ leg: this.leg, why }, 'lost a connection to the remote leg');
  }

  /**
   * Logs that the leg has started failing all I/O, with a warning if unflushed writes may be lost.
   */
  logFailed(why: string, mayHaveLostWrites: boolean): void {
    const message = mayHaveLostWrites
      ? 'giving up on the remote leg; unflushed writes may be lost'
      : 'giving up on the remote leg';
    this.log.error({ leg: this.leg, why }, message);
  }

  /** Logs that a failed leg is serving I/O again. */
  logRecovered(): void {
    this.log.info({ leg: this.leg }, 'the remote leg is reachable again');
  }
}
