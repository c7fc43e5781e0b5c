/**
 * Makes and remakes the connections of one remote leg. The dialer retries with exponential backoff,
 * checks that the export is still compatible, and passes each new connection to its listener.
 *
 * Terms:
 *
 * - A leg can use several connections in parallel. A slot is the index of one of them.
 * - To fence a lost connection means to wait until no request that was sent on it can still take
 *   effect (fence.ts).
 * - The ledger is a file that lists the open connections, so that the next daemon can fence them
 *   after a crash (ledger.ts).
 * - A writer is the identity with which a mirror announces itself to a dmiod server. The identity
 *   includes an epoch number. A writer with a higher epoch takes the export over, and the server
 *   refuses the previous writer from then on (core/nbd/writer.ts).
 */
import { fallBackOn, isOperationalError } from '../../../core/base/expected-errors.ts';
import type { Log } from '../../../core/base/ports.ts';
import type { ServerInfo } from '../../../core/nbd/client-handshake.ts';
import { REPLY } from '../../../core/nbd/proto.ts';
import type { NbdUri } from '../../../core/nbd/uri.ts';
import type { WriterRequest } from '../../../core/nbd/writer.ts';
import { findIncompatibleChange, validateRemoteExport } from '../../../core/remote/capabilities.ts';
import { KnownServer } from '../../../core/remote/known-server.ts';
import {
  connectNbd,
  getConnectTimeoutMs,
  getReplyCode,
  type ConnectAttempt,
  type NbdConnection,
} from './connect.ts';
import {
  addLostSession,
  confirmFence,
  markUnfencedUntil,
  waitForClose,
  type ConnectionRemnant,
  type LostSession,
} from './fence.ts';
import { recordConnection } from './ledger.ts';
import type { RemoteSocket } from './socket.ts';
import { getErrorMessage } from '../../../core/control/error.ts';

const MIN_BACKOFF_MS = 100;
const MAX_BACKOFF_MS = 5000;

/**
 * Receives the dialer's connections, for use either in the main thread or in the device's I/O
 * thread.
 */
export interface DialerListener {
  /** Passes ownership of a socket that has completed the handshake with a compatible export. */
  onConnected(slot: number, socket: RemoteSocket, serverInfo: ServerInfo): void;
  /**
   * Called when the dialer gives up on a slot, because the export has changed incompatibly or
   * another host has taken it over. `isTruncated` is true if the export has become smaller.
   */
  onRejected(reason: string, isTruncated: boolean): void;
}

export interface DialerOptions {
  readonly uri: NbdUri;
  /** The leg's name in messages, as the user specified it. */
  readonly name: string;
  /**
   * The strings that identify the export: one made from the URI, and usually one made from the
   * server's actual address. Ledger entries and unfenced connections are tracked under these
   * strings, so that another URI for the same export finds them too.
   */
  readonly keys: readonly string[];
  /**
   * The export's properties from the first connection, which the caller has already made for slot
   * 0.
   */
  readonly serverInfo: ServerInfo;
  readonly links: number;
  readonly readOnly: boolean;
  readonly log: Log;
}

/** Connects the slots of one leg, and keeps the ledger entries of their connections up to date. */
export class Dialer {
  listener: DialerListener;
  /**
   * The identity that new connections announce to the server (core/nbd/writer.ts), or undefined for
   * none.
   */
  writer: WriterRequest | undefined;
  /**
   * Called when the server refuses a slot's connection because another writer now owns the export.
   * The dialer does not retry that slot.
   */
  onTakenOver: (reason: string) => void = () => undefined;
  private readonly options: DialerOptions;
  private readonly attempts = new Map<number, ConnectAttempt>();
  private readonly timers = new Map<number, NodeJS.Timeout>();
  /**
   * The reason why the last attempt to connect or to complete the handshake failed, on any slot.
   * Null initially, and again once a connection is accepted. Rejecting an incompatible export
   * leaves this field unchanged, because that reason goes to `listener.onRejected`.
   */
  lastConnectError: string | null = null;
  private readonly sizeBySlot = new Map<number, number>();
  /**
   * The export properties that a new connection must be compatible with. They include the size that
   * the leg currently uses, below which the export must not shrink.
   */
  private serverInfo: ServerInfo;
  readonly server: KnownServer;
  /** The write verifier that the newest connection has reported. */
  verifier: string | undefined;
  private isClosed = false;
  private readonly unregisterBySlot = new Map<number, () => void>();

  constructor(options: DialerOptions, listener: DialerListener) {
    this.options = options;
    this.serverInfo = options.serverInfo;
    this.sizeBySlot.set(0, options.serverInfo.sizeBytes);
    this.server = new KnownServer(options.uri.tls !== null);
    this.server.onConnected(0, options.serverInfo);
    this.verifier = options.serverInfo.verifier;
    this.listener = listener;
  }

  /**
   * The export size that is usable on all current connections: the smallest size that any of them
   * reported, but never less than the size that the leg already uses. If the export grows, this
   * value increases once every connection has been replaced.
   */
  get sizeBytes(): number {
    const { sizeBytes } = this.serverInfo;
    return this.sizeBySlot.size === 0
      ? sizeBytes
      : Math.max(sizeBytes, Math.min(...this.sizeBySlot.values()));
  }

  /**
   * Makes the current value of the `sizeBytes` getter the size that the leg uses, and returns the
   * updated export properties. A later connection that reports a smaller size is rejected.
   */
  refreshSize(): ServerInfo {
    this.serverInfo = { ...this.serverInfo, sizeBytes: this.sizeBytes };
    return this.serverInfo;
  }

  /**
   * Opens an additional connection, outside of any slot, to learn the export's current properties.
   * Makes a single attempt, and resolves to null on failure. The connection is neither checked for
   * compatibility nor recorded in the ledger, and the caller must close it.
   */
  connectExtra(): Promise<NbdConnection | null> {
    return this.dial().connected.catch(fallBackOn(isOperationalError, null));
  }

  /**
   * Starts connecting `slot` in the background, with retries. First forgets the export size that
   * the slot's previous connection reported, and removes that connection from the ledger. The
   * previous connection must therefore have no request that can still take effect.
   */
  connect(slot: number): void {
    this.unregisterConnection(slot);
    this.sizeBySlot.delete(slot);
    this.scheduleAttempt(slot, 0, MIN_BACKOFF_MS);
  }

  /**
   * Records the slot's connection in the ledger. Call this before sending any request that could
   * take effect after a crash of the daemon.
   *
   * Silently records nothing if the leg is read-only, or if the socket has no trace (an entry in
   * the kernel's socket tables), as happens when the socket is no longer connected. Also records
   * nothing if the server knows the writer, even before a claim, because the server then waits for this
   * connection's requests before it grants the claim of the next activation.
   */
  registerConnection(slot: number, socket: RemoteSocket): void {
    const { keys, uri, readOnly } = this.options;
    const isFencedByServer = this.serverInfo.owner !== undefined && this.writer !== undefined;
    const trace = readOnly || isFencedByServer ? undefined : socket.trace();
    const { timeoutMs } = uri;
    if (trace !== undefined)
      this.unregisterBySlot.set(slot, recordConnection({ keys, timeoutMs, trace }));
  }

  /**
   * Removes the slot's connection from the ledger. Call this only when the connection has no
   * requests in flight and will get none.
   */
  unregisterConnection(slot: number): void {
    this.unregisterBySlot.get(slot)?.();
    this.unregisterBySlot.delete(slot);
  }

  /**
   * Fences the slot's lost connection in the background, and then calls `onFenced` if the dialer is
   * still open. Does not reconnect the slot.
   * @param remnant What is left of the connection: its socket, or a string that says how it ended.
   */
  fence(slot: number, remnant: ConnectionRemnant, onFenced: () => void): void {
    const { writer, server } = this;
    const { keys } = this.options;
    const finish = (): void => {
      this.unregisterConnection(slot);
      if (!this.isClosed) onFenced();
    };
    const sessionId = server.findSession(slot);
    if (writer === undefined || sessionId === undefined) {
      void markUnfencedUntil(keys, waitForClose(remnant)).then(finish);
      return;
    }
    if (typeof remnant !== 'string') remnant.destroy();
    const session = { keys, writer, sessionId, serverId: server.id };
    addLostSession(session);
    void this.requestFence(slot, session, MIN_BACKOFF_MS, finish);
  }

  /**
   * Cancels all connection attempts and retries. Established connections stay open. Lost connections
   * still have to be fenced before the export can be opened again.
   */
  close(): void {
    this.isClosed = true;
    for (const timer of this.timers.values()) clearTimeout(timer);
    for (const attempt of this.attempts.values()) attempt.cancel();
  }

  /** Repeats `confirmFence` with exponential backoff, until it succeeds or the dialer is closed. */
  private async requestFence(
    slot: number,
    session: LostSession,
    backoffMs: number,
    onFenced: () => void,
  ): Promise<void> {
    try {
      await confirmFence(this.options.uri, session);
    } catch (error) {
      if (this.isClosed) return;
      if (getReplyCode(error) !== REPLY.ERR_NOT_YET) this.noteFailure(getErrorMessage(error));
      const nextMs = Math.min(2 * backoffMs, MAX_BACKOFF_MS);
      const retry = (): void => void this.requestFence(slot, session, nextMs, onFenced);
      this.timers.set(slot, setTimeout(retry, backoffMs));
      return;
    }
    onFenced();
  }

  private dial(): ConnectAttempt {
    const { uri } = this.options;
    return connectNbd(uri, getConnectTimeoutMs(uri), this.writer, { serverId: this.server.id });
  }

  private noteFailure(why: string): void {
    const { name, log } = this.options;
    if (this.lastConnectError !== why)
      log.warn({ leg: name, why }, 'the remote leg is unreachable');
    this.lastConnectError = why;
  }

  private scheduleAttempt(slot: number, delayMs: number, backoffMs: number): void {
    const timer = setTimeout(() => void this.attempt(slot, backoffMs), delayMs);
    this.timers.set(slot, timer);
  }

  /**
   * Makes one connection attempt for `slot`, with one of these outcomes:
   *
   * - The export is compatible: clears `lastConnectError`, notes the export's size, records the
   *   connection in the ledger, and calls `listener.onConnected`.
   * - The export has changed incompatibly: closes the socket, logs an error, and calls
   *   `listener.onRejected`. There is no retry.
   * - Another writer owns the export: calls `onTakenOver` and then `listener.onRejected`. There is
   *   no retry.
   * - Any other failure: tries again after `backoffMs`, which doubles each time, up to 5 seconds.
   *
   * The last two outcomes also set `lastConnectError`, and log a warning if the reason differs from
   * the previous one. If the dialer was closed during the attempt, any new socket is closed and
   * nothing is reported.
   */
  private async attempt(slot: number, backoffMs: number): Promise<void> {
    const { links, readOnly, name, log } = this.options;
    const attempt = this.dial();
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
        this.server.onConnected(slot, connection.serverInfo);
        this.verifier = connection.serverInfo.verifier;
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
      const reason = getErrorMessage(error);
      this.noteFailure(reason);
      if (getReplyCode(error) === REPLY.ERR_TAKEN_OVER) {
        this.onTakenOver(reason);
        this.listener.onRejected(reason, false);
      } else this.scheduleAttempt(slot, backoffMs, Math.min(2 * backoffMs, MAX_BACKOFF_MS));
    } finally {
      this.attempts.delete(slot);
    }
  }
}
