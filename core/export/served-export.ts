/*
 * The interface through which the NBD server manages an export, whichever thread does the export's
 * I/O.
 */

import type { NegotiableExport } from '../nbd/directory.ts';

/**
 * An export as the server sees it. This is either an `Export` in the server's thread, or a proxy
 * for an export in a worker thread, which takes over each connection after the handshake.
 */
export interface ServedExport extends NegotiableExport {
  readonly readOnly: boolean;
  /** The smallest unit that can be written without a read-modify-write. */
  readonly logicalBlockBytes: number;
  /** The number of connections that have completed the handshake. */
  readonly connections: number;
  /** Greater than 0 whenever the device is executing a request. */
  readonly requestsInFlight: number;
  /**
   * Starts answering new requests with ESHUTDOWN and new clients with ERR_SHUTDOWN. The promise
   * resolves when the device has completed all requests, although their replies may not have been
   * sent yet.
   */
  beginShutdown(): Promise<void>;
  /**
   * Resolves to true if a mirror other than the one with writer ID `id` is connected for writing or
   * still has requests in flight. A writer ID identifies a mirror that uses this export as a leg.
   * The server lets a mirror take the export over only once the result is false, so that the
   * previous mirror cannot write afterward (core/nbd/writer.ts).
   */
  hasOtherWriter(id: string): Promise<boolean>;
}
