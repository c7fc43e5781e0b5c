/*
 * Reports the clients that the server drops for a protocol error, so that they become events of their device.
 *
 * Any client can cause such errors at will, and each event takes a place in the bounded history and sends an alert.
 * Within a day, a device therefore reports each client once, and at most `MAX_CLIENTS` clients. An error in the
 * handshake is only logged, because it belongs to no device, and because every port scan causes one.
 */
import { assert } from '../../../core/base/assert.ts';
import { escapeControlChars } from '../../../core/base/control-chars.ts';
import { PROTOCOL_ERRORS, type ProtocolError } from '../../../core/base/reasons.ts';
import { createClientKey, describeClient } from './client-key.ts';
import { isInternalClient } from './client.ts';
import type { NodeConnection } from './node-connection.ts';

const MAX_CLIENTS = 3;
const WINDOW_MS = 24 * 3_600_000;

export type ProtocolErrorListener = (device: string, client: string, cause: ProtocolError) => void;

type Connection = Pick<NodeConnection, 'identity' | 'peer' | 'target'>;

/** Watches the connections of one server. */
export class ProtocolErrorReporter {
  private readonly report: ProtocolErrorListener;
  private readonly clientNames = new WeakMap<Connection, string>();
  /** The clients that each device has reported in the current window. */
  private readonly reported = new Map<string, readonly string[]>();
  private windowEndMs = 0;

  constructor(report: ProtocolErrorListener) {
    this.report = report;
  }

  /** Looks up the name of a client that has selected an export, because a dropped process may exit at once. */
  onConnected(connection: Connection): void {
    const { identity, peer } = connection;
    const name = isInternalClient(identity) ? peer : describeClient(createClientKey(identity));
    this.clientNames.set(connection, escapeControlChars(name));
  }

  /** Reports the client if `reason` is a protocol error. */
  onClosed(connection: Connection, reason: string, nowMs = performance.now()): void {
    const cause = PROTOCOL_ERRORS.find((code) => code === reason);
    if (cause === undefined) return;
    const { target } = connection;
    const client = this.clientNames.get(connection);
    assert(
      target !== undefined && client !== undefined,
      'a request before the end of the handshake',
    );
    if (nowMs >= this.windowEndMs) {
      this.reported.clear();
      this.windowEndMs = nowMs + WINDOW_MS;
    }
    const device = (target.parent ?? target).name;
    const clients = this.reported.get(device) ?? [];
    if (clients.includes(client) || clients.length === MAX_CLIENTS) return;
    this.reported.set(device, [...clients, client]);
    this.report(device, client, cause);
  }
}
