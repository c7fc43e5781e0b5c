/*
 * The interface through which the NBD server manages an export, whichever thread does the export's
 * I/O.
 */

import { INCOMING_NAME, type Checkpoint } from '../base/snapshots.ts';
import type { NegotiableExport } from '../nbd/directory.ts';
import type { SnapshotExports } from './snapshot-exports.ts';

/**
 * An export as the server sees it. This is either an `Export` in the server's thread, or a proxy
 * for an export in a worker thread, which takes over each connection after the handshake.
 */
export interface ServedExport extends NegotiableExport {
  readonly readOnly: boolean;
  /** The exports of the device's snapshots. They shut down together with this export. */
  readonly snapshots?: Pick<SnapshotExports<ServedExport>, 'find' | 'list' | 'connections'>;
  /** The export `DEVICE@incoming`, through which a restore or replication writes to the device. */
  readonly incoming?: ServedExport | undefined;
  readonly snapshot?: Checkpoint | undefined;
  /** Returns the end of each snapshot's description. The device's owner may set this. */
  describeSettings?: () => string;
  /** Returns the end of this export's own description. The device's owner may set this. */
  describeServer?: () => string;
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
   * Lets the connections of the mirror `activation` write, and resolves to true if no other client
   * with write access is connected or has requests in flight. The server repeats this call during a
   * takeover, and admits the mirror only once the result is true, so that no earlier write can land
   * afterward (core/nbd/writer.ts).
   */
  handOver(activation: string): Promise<boolean>;
  /** Resolves to true while a request of this session of a mirror can still take effect. */
  hasSession(sessionId: string): Promise<boolean>;
}

/** Returns the export `DEVICE@ref`, where `ref` is the name or ID of a snapshot, or `incoming`. */
export function findChildExport<E>(
  device: {
    readonly incoming?: E | undefined;
    readonly snapshots?: { find(ref: string): E | undefined };
  },
  ref: string,
): E | undefined {
  return ref === INCOMING_NAME ? device.incoming : device.snapshots?.find(ref);
}
