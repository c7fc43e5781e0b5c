/** Keeps the connections of one leg: connects with a back-off, sees lost ones to their end. */
import type { Log } from '../../core/base/ports.ts';
import type { ServerInfo } from '../../core/nbd/client-handshake.ts';
import { REPLY } from '../../core/nbd/proto.ts';
import type { NbdUri } from '../../core/nbd/uri.ts';
import type { Writer } from '../../core/nbd/writer.ts';
import { findIncompatibleChange, validateRemoteExport } from '../../core/remote/capabilities.ts';
import type { TlsCloseInfo } from '../tls/tunnel.ts';
import { connectNbd, getReplyCode, type ConnectAttempt, type NbdConnection } from './connect.ts';
import { fenceConnection, type ConnectionRemnant } from './fence.ts';
import { recordConnection } from './ledger.ts';
import type { RemoteSocket } from './socket.ts';

const MIN_BACKOFF_MS = 100;
const MAX_BACKOFF_MS = 5000;
const CONNECT_TIMEOUT_MS = 5000;

/** A new connection may not take longer than a request. */
export function getConnectTimeoutMs({ timeoutMs }: NbdUri): number {
  return Math.min(timeoutMs, CONNECT_TIMEOUT_MS);
}

/** Where connections are used: in this thread or in that of a device. */
export interface DialerListener {
  onConnected(slot: number, socket: RemoteSocket, serverInfo: ServerInfo): void;
  /** `isCut`: the export is shorter than it was. */
  onRejected(reason: string, isTruncated: boolean): void;
}

export interface DialerOptions {
  readonly uri: NbdUri;
  /** As the user knows the leg. */
  readonly name: string;
  /** What the export is known by. */
  readonly keys: readonly string[];
  readonly serverInfo: ServerInfo;
  /** Connections that are used side by side. */
  readonly links: number;
  readonly readOnly: boolean;
  readonly log: Log;
}

export class Dialer {
  listener: DialerListener;
  /** Who new connections say that they are. */
  writer: Writer | undefined;
  /** The server has given the export to a later writer: it is never asked again. */
  onTakenOver: (reason: string) => void = () => undefined;
  private readonly options: DialerOptions;
  private readonly attempts = new Map<number, ConnectAttempt>();
  private readonly timers = new Map<number, NodeJS.Timeout>();
  /** Why the last try to connect was in vain; null: it was not, or there was none. */
  lastConnectError: string | null = null;
  /** By slot: how long the export is, as its connection was told. */
  private readonly sizeBySlot = new Map<number, number>();
  /** With the size that is relied on. */
  private serverInfo: ServerInfo;
  private isClosed = false;
  /** By slot: strikes its connection out of the ledger. */
  private readonly unregisterBySlot = new Map<number, () => void>();

  constructor(options: DialerOptions, listener: DialerListener) {
    this.options = options;
    this.serverInfo = options.serverInfo;
    this.sizeBySlot.set(0, options.serverInfo.sizeBytes);
    this.listener = listener;
  }

  /** As much as every connection was told: the export may have grown. */
  get sizeBytes(): number {
    const { sizeBytes } = this.serverInfo;
    return this.sizeBySlot.size === 0
      ? sizeBytes
      : Math.max(sizeBytes, Math.min(...this.sizeBySlot.values()));
  }

  /** From now on all of it is relied on. */
  refreshSize(): ServerInfo {
    this.serverInfo = { ...this.serverInfo, sizeBytes: this.sizeBytes };
    return this.serverInfo;
  }

  /** One more, told what its server says now; null: there is none to be had. */
  connectExtra(): Promise<NbdConnection | null> {
    const { uri } = this.options;
    return connectNbd(uri, getConnectTimeoutMs(uri), this.writer).connected.catch(() => null);
  }

  /** The one before it is over. */
  connect(slot: number): void {
    this.unregisterConnection(slot);
    this.sizeBySlot.delete(slot);
    this.scheduleAttempt(slot, 0, MIN_BACKOFF_MS);
  }

  /** A connection of the slot comes into use: before anything is sent on it that could take effect late. */
  registerConnection(slot: number, socket: RemoteSocket): void {
    const { keys, uri, readOnly } = this.options;
    const trace = readOnly ? undefined : socket.trace();
    const { timeoutMs } = uri;
    if (trace !== undefined)
      this.unregisterBySlot.set(slot, recordConnection({ keys, timeoutMs, trace }));
  }

  /** Nothing is under way on the connection of the slot, and nothing will be. */
  unregisterConnection(slot: number): void {
    this.unregisterBySlot.get(slot)?.();
    this.unregisterBySlot.delete(slot);
  }

  /** `then` is called unless the leg is closed meanwhile. */
  fence(
    slot: number,
    remnant: ConnectionRemnant,
    tlsClose: Promise<TlsCloseInfo> | null,
    onFenced: () => void,
  ): void {
    void fenceConnection(this.options.keys, remnant, tlsClose).then(() => {
      this.unregisterConnection(slot);
      if (!this.isClosed) onFenced();
    });
  }

  close(): void {
    this.isClosed = true;
    for (const timer of this.timers.values()) clearTimeout(timer);
    for (const attempt of this.attempts.values()) attempt.cancel();
  }

  private scheduleAttempt(slot: number, delayMs: number, backoffMs: number): void {
    const timer = setTimeout(() => void this.attempt(slot, backoffMs), delayMs);
    this.timers.set(slot, timer);
  }

  private async attempt(slot: number, backoffMs: number): Promise<void> {
    const { uri, links, readOnly, name, log } = this.options;
    const attempt = connectNbd(uri, getConnectTimeoutMs(uri), this.writer);
    this.attempts.set(slot, attempt);
    try {
      const connection = await attempt.connected;
      const reason =
        findIncompatibleChange(this.serverInfo, connection.serverInfo, links) ??
        validateRemoteExport(connection.serverInfo, readOnly) ??
        '';
      if (reason === '' && !this.isClosed) {
        this.lastConnectError = null;
        this.sizeBySlot.set(slot, connection.serverInfo.sizeBytes);
        this.registerConnection(slot, connection.socket);
        this.listener.onConnected(slot, connection.socket, connection.serverInfo);
        return;
      }
      connection.socket.destroy();
      if (this.isClosed) return;
      log.error(
        { leg: name, why: reason },
        'refusing to reconnect the remote leg, because the export has changed',
      );
      const isTruncated = connection.serverInfo.sizeBytes < this.serverInfo.sizeBytes;
      this.listener.onRejected(`the export has changed: ${reason}`, isTruncated);
    } catch (error) {
      if (this.isClosed) return;
      const reason = error instanceof Error ? error.message : String(error);
      if (this.lastConnectError !== reason)
        log.warn({ leg: name, why: reason }, 'the remote leg is unreachable');
      this.lastConnectError = reason;
      if (getReplyCode(error) === REPLY.ERR_TAKEN_OVER) {
        this.onTakenOver(reason);
        this.listener.onRejected(reason, false);
      } else this.scheduleAttempt(slot, backoffMs, Math.min(2 * backoffMs, MAX_BACKOFF_MS));
    } finally {
      this.attempts.delete(slot);
    }
  }
}
