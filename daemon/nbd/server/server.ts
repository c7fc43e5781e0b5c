/*
 * The NBD server: accepts clients on its listeners, enforces the connection limits, drops stalled
 * clients, and shuts down in an orderly way. Each client is handled by a `NodeConnection`
 * (node-connection.ts).
 *
 * The arena is the memory for request payloads that the connections of this thread share. It also
 * has small spare slots, which are used when the main area is full. Internal clients are the
 * connections that the daemon arranges itself (attached /dev/nbdN devices, and incoming transfers);
 * connection limits and access rules do not apply to them. A `peer` is the name of a client in log
 * messages, such as `IP:PORT` or "/dev/nbd0".
 */

import { randomBytes } from 'node:crypto';
import { setTimeout as delay } from 'node:timers/promises';
import type { Socket } from 'node:net';

import { assert } from '../../../core/base/assert.ts';
import { allocateHashableMemory } from '../../../core/base/nh.ts';
import { SILENT_LOG, type Log } from '../../../core/base/ports.ts';
import { Arena, SPARE_SLOT_BYTES } from '../../../core/block/arena.ts';
import type { Loop } from '../../../core/block/loop.ts';
import type { ServedExport } from '../../../core/export/served-export.ts';
import type { ExportTable } from '../../../core/export/export-table.ts';
import { LIMIT } from '../../../core/nbd/proto.ts';
import { RateLimitedLog } from '../../host/log/rate-limit.ts';
import { createNodeLoop, withTimeout } from '../../host/os/timing.ts';
import { formatAddress, type ListenAddress } from './address.ts';
import {
  ACCESS,
  TLS_MODE,
  type ClientPolicy,
  type ExportDirectory,
} from '../../../core/nbd/directory.ts';
import type { TlsTerminator } from '../tls/terminator.ts';
import { AccessPolicy } from './access.ts';
import {
  identifyClient,
  isInternalClient,
  isPeer,
  getClientLimitKey,
  toClientLogFields,
  INTERNAL_CLIENT,
  type ClientIdentity,
} from './client.ts';
import { ClientRegistry, type WriterStore } from './client-registry.ts';
import { ForwardingHandshakes } from './forwarding.ts';
import { DEFAULT_SERVER_LIMITS, type ServerLimits } from './limits.ts';
import { listen, type Listener } from './listener.ts';
import { NodeConnection, type ConnectionContext } from './node-connection.ts';
import { ExportOwners, type ExportOwnersOptions, type OwnerStore } from './owners.ts';
import { PeerConnections } from './peer-connections.ts';
import { ProtocolErrorReporter, type ProtocolErrorListener } from './protocol-errors.ts';
import { ServerHandshake } from '../../../core/nbd/handshake.ts';

export interface NbdServerOptions {
  readonly exports: ExportTable;
  /**
   * The event loop on which a session is notified that the arena memory it waited for is available.
   * By default the server creates its own.
   */
  readonly loop?: Loop;
  readonly log?: Log;
  /** Limits that are omitted take their values from `DEFAULT_SERVER_LIMITS`. */
  readonly limits?: Partial<ServerLimits>;
  /**
   * The access rules and the TLS mode. By default, TLS is off, and only the clients on Unix
   * sockets have access.
   */
  readonly policy?: AccessPolicy;
  /** Required if the policy enables TLS. */
  readonly tls?: TlsTerminator;
  /** Required for a TCP listener for peers. */
  readonly peerTls?: TlsTerminator | undefined;
  /**
   * Persists the owner of each export, which is the one dmiod mirror that may store a copy of its
   * data there (owners.ts).
   */
  readonly ownerStore: OwnerStore;
  readonly onPeerAdmitted?: ExportOwnersOptions['onPeerAdmitted'];
  /** Passes the clients that can write on to the next daemon (client-registry.ts). */
  readonly writerStore: WriterStore;
  /** See `ClientPolicy.serverId`. */
  readonly serverId?: string;
  readonly getVerifier?: (name: string) => string | undefined;
  /** See `ClientPolicy.isDisk`. */
  readonly isDisk?: (name: string) => boolean;
  /** Returns true if the device admits only one writer at a time. */
  readonly isExclusive?: (name: string) => boolean;
  /**
   * Returns true for a linear device. Such a device is how a host exports a leg, so its ordinary clients yield to a
   * mirror even if it is exclusive. Otherwise a stray reader could keep a mirror from starting.
   */
  readonly isLinear?: (name: string) => boolean;
  /**
   * Returns the /dev/nbdN at which an export is attached for writing, even if that device is
   * currently disconnected. No mirror can take over such an export.
   */
  readonly getAttachedPath?: (name: string) => string | undefined;
  /**
   * Returns a promise for which clients of the export must wait because its device is starting, or
   * undefined. The empty name stands for the default export and the list of exports.
   */
  readonly findExportDelay?: (exportName: string) => Promise<void> | undefined;
  /** Called when the client named `peer`, such as "/dev/nbd0", is sent an error. */
  readonly onErrorReply?: (peer: string) => void;
  /** Called when a client is dropped for a protocol error, within the limits of protocol-errors.ts. */
  readonly onProtocolError?: ProtocolErrorListener;
}

const DEFAULTS = {
  drainMs: 5000,
} as const;

const DRAIN_POLL_MS = 10;
/**
 * The time to wait for device I/O after the last clients were dropped. A large request is executed
 * in pieces. When its client is dropped, no further piece starts, and the piece in flight gets this
 * long to complete.
 */
const FINAL_IO_GRACE_MS = 500;
const STALL_CHECKS = 4;

/** The prefix of the `peer` name that marks a connection from the kernel's nbd driver. */
const KERNEL_PEER_PREFIX = '/dev/nbd';

type Defaulted = 'loop' | 'log';
type ServerOptions = NbdServerOptions & Required<Pick<NbdServerOptions, Defaulted>>;

/** Serves the exports of an `ExportTable` on any number of listeners. */
export class NbdServer {
  readonly owners: ExportOwners;
  readonly clients: ClientRegistry;
  readonly forwarding: ForwardingHandshakes;
  private readonly options: ServerOptions;
  private policy: AccessPolicy;
  /**
   * The number of connections per client (`getClientLimitKey`). Internal clients and the
   * connections in `peers` count neither here nor in `externalConnections`.
   */
  private readonly connectionsByClient = new Map<string, number>();
  private externalConnections = 0;
  private readonly peers = new PeerConnections(() => this.limits);
  private readonly context: ConnectionContext;
  private readonly rejectedClients: RejectedClients;
  private readonly protocolErrors = new ProtocolErrorReporter((...event) =>
    this.options.onProtocolError?.(...event),
  );
  private readonly listeners: Listener[] = [];
  private readonly connections = new Set<NodeConnection>();
  private limits: ServerLimits;
  private stallTimer: NodeJS.Timeout;
  private readonly stallStates = new Map<NodeConnection, { progress: number; checks: number }>();
  private closed: Promise<void> | undefined;

  constructor(options: NbdServerOptions) {
    this.options = { ...DEFAULTS, log: SILENT_LOG, loop: createNodeLoop(), ...options };
    const { exports, log, loop } = this.options;
    this.limits = { ...DEFAULT_SERVER_LIMITS, ...options.limits };
    const { arenaBytes, maxConnections, peerConnections } = this.limits;
    this.policy = options.policy ?? new AccessPolicy();
    assert(
      this.policy.tls === TLS_MODE.OFF || options.tls !== undefined,
      'the access policy requires TLS, but the server has no TLS context',
    );
    // Require an arena of twice the maximum payload, because an unaligned 32 MiB request needs a
    // little more than its payload, and the arena rounds each buffer up to a power of two.
    assert(
      arenaBytes >= 2 * LIMIT.PAYLOAD_BYTES,
      'an arena below 64 MiB cannot serve all requests',
    );
    const spareSlots = maxConnections + peerConnections;
    const bytes = allocateHashableMemory(arenaBytes + spareSlots * SPARE_SLOT_BYTES);
    const arena = new Arena(bytes, loop, arenaBytes, spareSlots);
    const arenaBuffer = Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
    this.rejectedClients = new RejectedClients(exports);
    this.clients = new ClientRegistry({
      connections: this.connections,
      log,
      store: options.writerStore,
      isExclusive: (name) => options.isExclusive?.(name) === true,
      getAttachedPath: (name) => options.getAttachedPath?.(name),
    });
    this.forwarding = new ForwardingHandshakes(this.connections, this.clients);
    this.owners = new ExportOwners({
      exports,
      connections: this.connections,
      log,
      store: options.ownerStore,
      onPeerAdmitted: options.onPeerAdmitted,
      findExclusiveWriter: (name) =>
        options.isExclusive?.(name) === true && options.isLinear?.(name) !== true
          ? this.clients.describeWriters(name)[0]
          : undefined,
      getAttachedPath: (name) =>
        options.getAttachedPath?.(name) ??
        this.kernelConnections.find(
          ({ target, negotiated }) => target?.name === name && negotiated?.readOnly === false,
        )?.peer,
    });
    this.context = {
      exports,
      arena,
      arenaBuffer,
      log,
      handshakeLog: new RateLimitedLog(log),
      getLimits: () => this.limits,
      rulesFor: (connection) => this.rulesFor(connection),
      findExportDelay: (name, connection) =>
        options.findExportDelay?.(name) ??
        this.forwarding.findDelay(connection) ??
        this.clients.findDeparture(name),
      onExportSelected: (connection, name) => this.onConnected(connection, name),
      getTls: (client) => (client.usesPeerListener === true ? options.peerTls : options.tls),
      onSecured: (connection) => this.admitIfPeer(connection),
      onErrorReply: (peer) => options.onErrorReply?.(peer),
      onConnectionClosed: (connection, byRequest, why) => this.onClosed(connection, byRequest, why),
    };
    this.stallTimer = this.watchForStalls();
    const reason = options.tls?.certificateError;
    if (reason !== undefined)
      log.warn(
        { reason },
        'the server certificate is invalid; clients that verify it will refuse to connect',
      );
  }

  private onConnected(connection: NodeConnection, name: string): Promise<void> | undefined {
    this.protocolErrors.onConnected(connection);
    return this.clients.onConnected(connection, name);
  }

  private onClosed(connection: NodeConnection, byRequest: boolean, reason: string): void {
    this.protocolErrors.onClosed(connection, reason);
    this.connections.delete(connection);
    this.peers.delete(connection);
    this.clients.onClosed(connection, byRequest);
    this.adjustClientCount(connection.identity, -1);
    this.stallStates.delete(connection);
    this.forwarding.onClosed(connection);
  }

  private rulesFor(connection: NodeConnection): ClientPolicy {
    const { identity: client, peer } = connection;
    const { forwarding } = this;
    let isLogged = false;
    const onDenied = (reason: string): void => {
      if (!isLogged) {
        this.context.handshakeLog.warn(
          { peer, ...toClientLogFields(client), why: reason },
          'client refused',
        );
      }
      isLogged = true;
    };
    // Look up the policy on every use, because the configuration may be reloaded during a slow
    // handshake.
    const rules = (): ClientPolicy => this.policy.rulesFor(client);
    return {
      get tls() {
        return rules().tls;
      },
      getAccess: (exported) => rules().getAccess(exported),
      explainDenial: (exported) => rules().explainDenial?.(exported),
      onDenied,
      authorizeWriter: ({ name }, writer, mayWrite) =>
        forwarding.refuseWriter(name, writer) ??
        this.owners.admitWriter(name, writer, mayWrite, client),
      serverId: this.options.serverId,
      identifySession: ({ name }) => ({
        sessionId: randomBytes(8).toString('hex'),
        verifier: this.options.getVerifier?.(name),
      }),
      isDisk: ({ name }) => this.options.isDisk?.(name) === true,
      isReserved: ({ name }) =>
        this.owners.isReserved(name) ||
        this.clients.isLockedOut(name, connection.identity) ||
        forwarding.isReadOnly(name),
      isStarting: (name, mayOpen) => this.isDelayed(connection, name, mayOpen),
      ...(isPeer(client) && {
        answerHandover: (name, message) => forwarding.answer(connection, name, message),
      }),
    };
  }

  /** Returns true if the client's option must wait. See `ClientPolicy.isStarting`. */
  private isDelayed(connection: NodeConnection, name: string, mayOpen: boolean): boolean {
    if (this.context.findExportDelay(name, connection) !== undefined) return true;
    const found = mayOpen ? this.options.exports.find(name) : undefined;
    if (
      found === undefined ||
      this.policy.rulesFor(connection.identity).getAccess(found) < ACCESS.READ
    )
      return false;
    this.forwarding.onClientArrived(connection, found.name);
    return this.forwarding.findDelay(connection) !== undefined;
  }

  private watchForStalls(): NodeJS.Timeout {
    return setInterval(() => this.dropStalled(), this.limits.stallTimeoutMs / STALL_CHECKS).unref();
  }

  /**
   * Starts accepting clients on `address`. Returns the address as bound, in which port 0 is
   * replaced by the actual port.
   * @throws ControlError with code `address-in-use` or `io` if the socket cannot be opened.
   */
  async listen(address: ListenAddress, clients: 'any' | 'peers' = 'any'): Promise<ListenAddress> {
    assert(this.closed === undefined, 'listen() was called on a closed server');
    const listener = await listen(address, (socket, peer) => {
      const identity = identifyClient(socket);
      this.accept(
        socket,
        peer,
        clients === 'peers' ? { ...identity, usesPeerListener: true } : identity,
      );
    });
    this.listeners.push(listener);
    // The shutdown may have begun during the lookup of a host name.
    if (this.isClosed) listener.close();
    const on = formatAddress(listener.address);
    const socket = address.kind === 'fd' ? address.name : undefined;
    this.options.log.info({ address: on, ...(socket !== undefined && { socket }) }, 'listening');
    return listener.address;
  }

  /**
   * Opens a Unix socket for internal clients, by default accessible only to the daemon's user.
   * Every connection is named `peer`, and `onClosed` is called whenever one of them closes, with
   * true if the client sent NBD_CMD_DISC. The caller must close the listener.
   * @throws ControlError with code `address-in-use` or `io` if the socket cannot be opened.
   */
  listenInternal(
    path: string,
    peer: string,
    onClosed: (byRequest: boolean) => void,
    mode = 0o600,
  ): Promise<Listener> {
    // Access rules do not apply here, because the permissions of the daemon's management socket
    // already decide which users may attach a device.
    return listen({ kind: 'unix', path, mode }, (socket) => {
      void this.accept(socket, peer, INTERNAL_CLIENT)?.closed.then(onClosed);
    });
  }

  countConnectionsFrom(peer: string): number {
    let count = 0;
    for (const connection of this.connections) {
      if (connection.peer === peer && connection.target !== undefined && !connection.isClosing)
        count += 1;
    }
    return count;
  }

  /**
   * Aborts the connections named `peer` whose client has hung up, even if they still have requests
   * in flight on the device.
   */
  dropHungUp(peer: string): void {
    for (const connection of this.connections)
      if (connection.peer === peer) connection.dropIfHungUp();
  }

  listExportsForPid(pid: number): readonly string[] {
    return [...this.connections].flatMap(({ identity, target, isClosing }) =>
      target !== undefined && !isClosing && identity.credentials?.pid === pid ? [target.name] : [],
    );
  }

  /**
   * Serves one internal client on a connected socket. Resolves when the connection has closed, with
   * true if the client sent NBD_CMD_DISC.
   */
  serve(socket: Socket, peer: string): Promise<boolean> {
    return this.accept(socket, peer, INTERNAL_CLIENT)?.closed ?? Promise.resolve(false);
  }

  /**
   * Replaces the access policy for all future handshake options. Clients that have already selected
   * an export keep their access.
   */
  setPolicy(policy: AccessPolicy): void {
    this.policy = policy;
  }

  /**
   * Replaces the limits, and restarts the timer of the stall checks. Lower connection limits do not
   * disconnect clients that are being served, and the arena keeps its size.
   */
  setLimits(limits: ServerLimits): void {
    this.limits = limits;
    clearInterval(this.stallTimer);
    if (this.closed === undefined) this.stallTimer = this.watchForStalls();
  }

  private get isClosed(): boolean {
    return this.closed !== undefined;
  }

  get arenaUsedBytes(): number {
    return this.context.arena.usedBytes;
  }

  /**
   * Removes an export and its snapshots. New clients no longer find the export, and new requests fail with ESHUTDOWN.
   * Requests in flight get up to `drainMs` to complete, and then the export's connections are
   * closed. Returns false if there is no such export.
   */
  async removeExport(name: string, drainMs: number = DEFAULTS.drainMs): Promise<boolean> {
    const exported = name === '' ? undefined : this.options.exports.find(name);
    if (exported === undefined) return false;
    this.options.exports.remove(name);
    for (const connection of this.listConnectionsTo(exported)) connection.isEndedByServer = true;
    await this.drain(exported.beginShutdown(), () => this.listConnectionsTo(exported), drainMs);
    return true;
  }

  /**
   * Closes all connections to an export and its snapshots without failing a request, as the shutdown does.
   * Connections that remain after `drainMs` are aborted.
   */
  async disconnectAll(name: string, drainMs: number): Promise<void> {
    const exported = this.options.exports.find(name);
    if (exported !== undefined) await disconnectAll(this.listConnectionsTo(exported), drainMs);
  }

  /** Like `disconnectAll`, but spares the clients of the device itself. */
  async disconnectSnapshots(name: string, drainMs: number): Promise<void> {
    const exported = this.options.exports.find(name);
    if (exported === undefined) return;
    const readers = this.listConnectionsTo(exported).filter(({ target }) => target?.name !== name);
    await disconnectAll(readers, drainMs);
  }

  /**
   * Closes connections in the same way so that their clients learn the export's new size, and returns their number.
   * Spares attachments and mirrors, which have their own ways to do that, and the clients of snapshots.
   */
  async forceReconnect(name: string): Promise<number> {
    const outdated = [...this.connections].filter(
      ({ target, identity, negotiated }) =>
        target?.name === name &&
        !isInternalClient(identity) &&
        negotiated?.activation === undefined,
    );
    await disconnectAll(outdated, DEFAULTS.drainMs);
    return outdated.length;
  }

  /**
   * Shuts down the server in these steps:
   *
   * 1. Stops accepting clients.
   * 2. Closes the connections of the kernel's nbd driver with `quiesce`, which fails none of their
   *    requests, and waits up to `drainMs` for them to close.
   * 3. Runs `stopOwnClients`, which stops the devices of this daemon that are clients of this
   *    server, and therefore need their connections for a final flush.
   * 4. Closes the other connections in the same way, and aborts those that remain after `drainMs`.
   * 5. Waits for the remaining device I/O.
   *
   * No client on a socket receives ESHUTDOWN. QEMU resends a request after a lost connection, but passes every error
   * reply on to its guest.
   *
   * Repeated calls return the same promise.
   */
  close(drainMs: number = DEFAULTS.drainMs, stopOwnClients?: () => Promise<void>): Promise<void> {
    this.closed ??= this.closeAll(drainMs, stopOwnClients);
    return this.closed;
  }

  private async closeAll(drainMs: number, stopOwnClients?: () => Promise<void>): Promise<void> {
    for (const listener of this.listeners) listener.close();
    this.rejectedClients.close();
    clearInterval(this.stallTimer);
    for (const connection of this.connections) if (connection.isNegotiating) connection.close();
    await quiesceAll(this.kernelConnections, drainMs);
    await stopOwnClients?.();
    const deadlineMs = performance.now() + drainMs;
    await disconnectAll([...this.connections], drainMs);
    const idle = this.options.exports.beginShutdown();
    await this.drain(
      idle,
      () => [...this.connections],
      Math.max(0, deadlineMs - performance.now()),
    );
    await this.clients.waitForSave();
  }

  /**
   * Waits until the devices have completed their requests (`idle`) and the clients have received
   * their replies, and then closes the connections. Connections that are still open after `drainMs`
   * are dropped, although one that an I/O thread serves is only asked to close. Finally waits up to
   * `FINAL_IO_GRACE_MS` more for `idle`.
   */
  private async drain(
    idle: Promise<void>,
    connections: () => readonly NodeConnection[],
    drainMs: number,
  ): Promise<void> {
    const deadlineMs = performance.now() + drainMs;
    await withTimeout(idle, drainMs);
    while (connections().some(({ isIdle }) => !isIdle) && performance.now() < deadlineMs) {
      await delay(DRAIN_POLL_MS);
    }
    for (const connection of connections()) connection.close();
    while (connections().length > 0 && performance.now() < deadlineMs) await delay(DRAIN_POLL_MS);
    for (const connection of connections()) connection.drop('the server is shutting down');
    await withTimeout(idle, FINAL_IO_GRACE_MS);
  }

  /**
   * Creates and counts the connection for a new client. If a limit or a shutdown prevents that,
   * logs a warning, passes the client to `rejectedClients`, which explains the reason to the
   * client, and returns undefined.
   */
  private accept(
    socket: Socket,
    peer: string,
    identity: ClientIdentity,
  ): NodeConnection | undefined {
    const reason = this.checkConnectionLimits(identity);
    if (reason !== undefined) {
      this.context.handshakeLog.warn({ peer, why: reason }, 'connection rejected');
      this.rejectedClients.add(socket, `cannot accept the connection: ${reason}`);
      return undefined;
    }
    const connection = new NodeConnection(socket, peer, identity, this.context);
    this.connections.add(connection);
    this.adjustClientCount(identity, 1);
    if (isPeer(identity)) this.admitIfPeer(connection);
    else if (identity.usesPeerListener === true) this.peers.add(connection);
    return connection;
  }

  /** Gives a peer one of the places for peers, or else a place that the clients have left. */
  private admitIfPeer(connection: NodeConnection): void {
    if (!isPeer(connection.identity) || !this.connections.has(connection)) return;
    this.peers.promote(connection);
    if (this.peers.excess === 0 || this.clientPlacesInUse <= this.limits.maxConnections) return;
    const why = `peers use all of their ${this.limits.peerConnections} connections. To allow more, raise connections in [limits]`;
    this.context.handshakeLog.warn({ peer: connection.peer, why }, 'connection rejected');
    connection.drop('');
  }

  private get clientPlacesInUse(): number {
    return this.externalConnections + this.peers.excess;
  }

  /**
   * The connections of this machine's /dev/nbdN devices. They need special care at shutdown,
   * because their requests may depend on a device that `stopOwnClients` stops.
   */
  private get kernelConnections(): readonly NodeConnection[] {
    return [...this.connections].filter(({ peer }) => peer.startsWith(KERNEL_PEER_PREFIX));
  }

  /**
   * Returns the reason to reject a new client, or undefined if the client can be accepted. When a
   * limit is reached, the oldest connection that is still in the handshake is evicted to make
   * space, so that idle handshakes cannot lock out real clients.
   */
  private checkConnectionLimits(identity: ClientIdentity): string | undefined {
    const { maxConnections, maxConnectionsPerClient } = this.limits;
    if (this.closed !== undefined) return 'the server is shutting down';
    if (!countsAsClient(identity)) return undefined;
    const key = getClientLimitKey(identity);
    const clientConnections = this.connectionsByClient.get(key) ?? 0;
    if (clientConnections >= maxConnectionsPerClient && !this.evictNegotiatingClient(key)) {
      return `limit of ${String(maxConnectionsPerClient)} connections per client reached. To allow more, raise connections-per-client in [limits] of the server's dmiod.toml`;
    }
    if (this.clientPlacesInUse < maxConnections || this.evictNegotiatingClient()) return undefined;
    return `limit of ${String(maxConnections)} connections reached. To allow more, raise connections in [limits] of the server's dmiod.toml`;
  }

  private evictNegotiatingClient(key?: string): boolean {
    // A Set iterates in insertion order, so the oldest connection comes first.
    for (const connection of this.connections) {
      const { identity, isNegotiating } = connection;
      if (!isNegotiating || !countsAsClient(identity)) continue;
      if (key !== undefined && getClientLimitKey(identity) !== key) continue;
      connection.drop(
        'the connection limit was reached, and this client had not selected an export yet',
      );
      return true;
    }
    return false;
  }

  private adjustClientCount(identity: ClientIdentity, delta: number): void {
    if (!countsAsClient(identity)) return;
    this.externalConnections += delta;
    const key = getClientLimitKey(identity);
    const count = (this.connectionsByClient.get(key) ?? 0) + delta;
    if (count > 0) this.connectionsByClient.set(key, count);
    else this.connectionsByClient.delete(key);
  }

  private listConnectionsTo(exported: ServedExport): readonly NodeConnection[] {
    return [...this.connections].filter(({ target }) => (target?.parent ?? target) === exported);
  }

  /**
   * Drops connections that have held arena memory without progress for a whole stall timeout while
   * memory was scarce. Memory is scarce if a request is waiting for it or a spare slot was needed
   * since the last check. Scarcity is evaluated again after each drop, so that no more clients are
   * dropped than necessary.
   */
  private dropStalled(): void {
    const { arena } = this.context;
    let usedSpareSlot = arena.spareAllocations > 0;
    arena.spareAllocations = 0;
    for (const connection of this.connections) {
      const previous = this.stallStates.get(connection);
      const { progress } = connection;
      const isMemoryScarce = usedSpareSlot || arena.waiters > 0;
      if (!isMemoryScarce || !connection.isPinningMemory || previous?.progress !== progress) {
        this.stallStates.set(connection, { progress, checks: 0 });
      } else if (previous.checks + 1 < STALL_CHECKS) {
        previous.checks += 1;
      } else {
        connection.drop('the client stalled while holding buffer memory that other clients need');
        usedSpareSlot = false;
      }
    }
  }
}

function countsAsClient(identity: ClientIdentity): boolean {
  return !isInternalClient(identity) && identity.usesPeerListener !== true;
}

async function quiesceAll(connections: readonly NodeConnection[], drainMs: number): Promise<void> {
  for (const connection of connections) connection.quiesce();
  await withTimeout(Promise.all(connections.map(({ closed }) => closed)), drainMs);
}

async function disconnectAll(
  connections: readonly NodeConnection[],
  drainMs: number,
): Promise<void> {
  await quiesceAll(connections, drainMs);
  for (const connection of connections) connection.abort('its requests did not end in time');
}

// Reports to NBD clients why the server cannot accept them, for example because of a connection
// limit. Simply closing the socket would leave the user without an explanation.

/**
 * The maximum number of rejected clients that are answered at the same time. Further clients are
 * disconnected immediately.
 */
const MAX_CLIENTS = 16;
/**
 * The time after which a rejected client is disconnected. A short time is enough, because clients
 * send their options immediately.
 */
const TIMEOUT_MS = 1000;

/**
 * Runs a handshake with each rejected client in which the client's options are answered with an
 * error message. Each client occupies a file descriptor until then, so both their number and their
 * time are limited.
 */
class RejectedClients {
  private readonly exports: ExportDirectory<ServedExport>;
  /** For each connected client, the function that disconnects it. */
  private readonly clients = new Set<() => void>();

  constructor(exports: ExportDirectory<ServedExport>) {
    this.exports = exports;
  }

  /**
   * Takes over the socket of a rejected client and answers its options with `reason`. The client
   * is disconnected when its handshake ends or after `TIMEOUT_MS`, or at once and without an answer
   * if `MAX_CLIENTS` are already being answered.
   */
  add(socket: Socket, reason: string): void {
    const hangUp = (): void => {
      clearTimeout(timer);
      this.clients.delete(hangUp);
      socket.destroy();
    };
    const timer = setTimeout(hangUp, TIMEOUT_MS);
    socket.on('error', hangUp).on('close', hangUp);
    if (this.clients.size >= MAX_CLIENTS) {
      hangUp();
      return;
    }
    this.clients.add(hangUp);
    const rules = { tls: TLS_MODE.OFF, getAccess: () => ACCESS.NONE, rejectionReason: reason };
    const sink = { write: (bytes: Uint8Array) => void socket.write(bytes) };
    const handshake = new ServerHandshake(this.exports, sink, rules);
    socket.on('end', hangUp);
    socket.on('data', (chunk: Buffer) => {
      handshake.consume(chunk, 0, chunk.length);
      if (handshake.state === 'CLOSED') socket.end(hangUp);
    });
  }

  close(): void {
    for (const hangUp of this.clients) hangUp();
  }
}
