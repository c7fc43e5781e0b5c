import { Socket } from 'node:net';
import { setTimeout as delay } from 'node:timers/promises';
import type { Readable, Writable } from 'node:stream';

import { assert } from '../../core/base/assert.ts';
import { allocateHashableMemory } from '../../core/base/nh.ts';
import { SILENT_LOG, type Log } from '../../core/base/ports.ts';
import { Arena, SPARE_SLOT_BYTES } from '../../core/block/arena.ts';
import type { Loop } from '../../core/block/loop.ts';
import type { ServedExport } from '../../core/export/served-export.ts';
import type { ExportTable } from '../../core/export/export-table.ts';
import { LIMIT } from '../../core/nbd/proto.ts';
import { RateLimitedLog } from '../log/rate-limit.ts';
import { createNodeLoop } from '../os/node-loop.ts';
import { formatAddress, type ListenAddress } from './address.ts';
import { TLS_MODE, type ClientPolicy } from '../../core/nbd/directory.ts';
import type { TlsTerminator } from '../tls/terminator.ts';
import { AccessPolicy } from './access.ts';
import {
  identifyClient,
  isInternalClient,
  getClientLimitKey,
  toClientLogFields,
  STDIO_CLIENT,
} from './client.ts';
import type { ClientIdentity } from './client.ts';
import { DEFAULT_SERVER_LIMITS, type ServerLimits } from './limits.ts';
import { listen, type Listener } from './listener.ts';
import { NodeConnection, type ConnectionContext } from './node-connection.ts';
import { ExportOwners, type OwnerStore } from './owners.ts';
import { RejectedClients } from './rejected-clients.ts';

export interface NbdServerOptions {
  readonly exports: ExportTable;
  /** Tells sessions that the memory they waited for is theirs. Default: a loop of its own. */
  readonly loop?: Loop;
  readonly log?: Log;
  /** What is not given is as in DEFAULT_LIMITS. */
  readonly limits?: Partial<ServerLimits>;
  /** Who may what, and whether TLS is offered. Default: everybody everything, in the clear. */
  readonly policy?: AccessPolicy;
  /** Needed by a policy with TLS. Closed with the server. */
  readonly tls?: TlsTerminator;
  /** Where it is remembered which mirror has which export. Default: in memory. */
  readonly ownerStore?: OwnerStore | undefined;
}

const DEFAULTS = {
  drainMs: 5000,
} as const;

/** How often a draining server looks whether everyone has got their answers. */
const DRAIN_POLL_MS = 10;
/** Long requests of clients that were hung up on end with the piece that is under way; so long it may take. */
const FINAL_IO_GRACE_MS = 500;
/** Looks per stall time-out at who holds others up. */
const STALL_CHECKS = 4;

/** How clients of `listenInternal` and `serve` that are the kernel's are named. */
const KERNEL_PEER_PREFIX = '/dev/nbd';

type Defaulted = 'loop' | 'log';
type ServerOptions = NbdServerOptions & Required<Pick<NbdServerOptions, Defaulted>>;

/** Serves the exports of a table on any number of listeners. */
export class NbdServer {
  readonly owners: ExportOwners;
  private readonly options: ServerOptions;
  private policy: AccessPolicy;
  /** Connections by client; those that the daemon itself invited are in neither number. */
  private readonly connectionsByClient = new Map<string, number>();
  private externalConnections = 0;
  private readonly context: ConnectionContext;
  private readonly rejectedClients: RejectedClients;
  private readonly listeners: Listener[] = [];
  private readonly connections = new Set<NodeConnection>();
  private limits: ServerLimits;
  private stallTimer: NodeJS.Timeout;
  /** What `progress` was at the last look, and for how many looks. */
  private readonly stallStates = new Map<NodeConnection, { progress: number; checks: number }>();
  private closed: Promise<void> | undefined;

  constructor(options: NbdServerOptions) {
    this.options = { ...DEFAULTS, log: SILENT_LOG, loop: createNodeLoop(), ...options };
    const { exports, log, loop } = this.options;
    this.limits = { ...DEFAULT_SERVER_LIMITS, ...options.limits };
    const { arenaBytes, maxConnections } = this.limits;
    this.policy = options.policy ?? new AccessPolicy();
    assert(
      this.policy.tls === TLS_MODE.OFF || options.tls !== undefined,
      'the access policy requires TLS, but the server has no TLS context',
    );
    // An unaligned 32 MiB request needs a little more than its payload, and slots are powers of two.
    assert(
      arenaBytes >= 2 * LIMIT.PAYLOAD_BYTES,
      'an arena below 64 MiB cannot serve all requests',
    );
    const bytes = allocateHashableMemory(arenaBytes + maxConnections * SPARE_SLOT_BYTES);
    const arena = new Arena(bytes, loop, arenaBytes, maxConnections);
    const arenaBuffer = Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
    this.rejectedClients = new RejectedClients(exports);
    this.owners = new ExportOwners(exports, this.connections, log, options.ownerStore);
    this.context = {
      exports,
      arena,
      arenaBuffer,
      log,
      handshakeLog: new RateLimitedLog(log),
      getLimits: () => this.limits,
      rulesFor: (client, peer) => this.rulesFor(client, peer),
      tls: options.tls,
      onConnectionClosed: (connection) => {
        this.connections.delete(connection);
        this.adjustClientCount(connection.identity, -1);
        this.stallStates.delete(connection);
      },
    };
    this.stallTimer = this.watchForStalls();
    const reason = options.tls?.certificateError;
    if (reason !== undefined)
      log.warn(
        { reason },
        'the server certificate is invalid; clients that verify it will refuse to connect',
      );
  }

  /** The log has it, once for each client, when an export is not for him. */
  private rulesFor(client: ClientIdentity, peer: string): ClientPolicy {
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
    // Those of the moment: a client may take his time with the handshake.
    const rules = (): ClientPolicy => this.policy.rulesFor(client);
    return {
      get tls() {
        return rules().tls;
      },
      getAccess: (exported) => rules().getAccess(exported),
      onDenied,
      authorizeWriter: ({ name }, writer, mayWrite) =>
        this.owners.admitWriter(name, writer, mayWrite),
    };
  }

  private watchForStalls(): NodeJS.Timeout {
    return setInterval(() => this.dropStalled(), this.limits.stallTimeoutMs / STALL_CHECKS).unref();
  }

  /**
   * Returns the address as bound (port 0 becomes the port taken).
   * @throws ControlError address-in-use, io
   */
  async listen(address: ListenAddress): Promise<ListenAddress> {
    assert(this.closed === undefined, 'a closed server was told to listen');
    const listener = await listen(address, (socket, peer) => {
      this.accept(socket, socket, peer, identifyClient(socket));
    });
    this.listeners.push(listener);
    const on = formatAddress(listener.address);
    const socket = address.kind === 'fd' ? address.name : undefined;
    this.options.log.info({ address: on, ...(socket !== undefined && { socket }) }, 'listening');
    return listener.address;
  }

  /**
   * A unix socket for clients that are known beforehand: they are named `peer`, and `ended` is
   * told of each that goes. The caller closes it.
   * @throws ControlError address-in-use, io
   */
  listenInternal(path: string, peer: string, onClosed: () => void): Promise<Listener> {
    // Whom the daemon itself invites, no access rule turns away: who may attach, the control socket says.
    return listen({ kind: 'unix', path, mode: 0o600 }, (socket) => {
      void this.accept(socket, socket, peer, STDIO_CLIENT)?.closed.then(onClosed);
    });
  }

  /** Clients in transmission that were accepted under this name. */
  countConnectionsFrom(peer: string): number {
    let count = 0;
    for (const connection of this.connections) {
      if (connection.peer === peer && connection.target !== undefined && !connection.isClosing)
        count += 1;
    }
    return count;
  }

  /** Ends those of this name that the other end has given up, whatever the device still owes them. */
  dropHungUp(peer: string): void {
    for (const connection of this.connections)
      if (connection.peer === peer) connection.dropIfHungUp();
  }

  /** Of the connections in transmission that a process of this machine made by a unix socket: the exports. */
  listExportsForPid(pid: number): readonly string[] {
    return [...this.connections].flatMap(({ identity, target, isClosing }) =>
      target !== undefined && !isClosing && identity.credentials?.pid === pid ? [target.name] : [],
    );
  }

  /** Serves one client on any pair of streams; fulfilled when it is gone. */
  serve(input: Readable, output: Writable, peer: string): Promise<void> {
    return this.accept(input, output, peer, STDIO_CLIENT)?.closed ?? Promise.resolve();
  }

  /** For options to come; what clients have chosen already they keep. */
  setPolicy(policy: AccessPolicy): void {
    this.policy = policy;
  }

  /** For clients to come; nobody who is served loses his place. */
  setLimits(limits: ServerLimits): void {
    this.limits = limits;
    clearInterval(this.stallTimer);
    if (this.closed === undefined) this.stallTimer = this.watchForStalls();
  }

  /** Serves one client on stdin and stdout; fulfilled when it is gone. */
  serveStdio(): Promise<void> {
    const { input, output } = openStdioStreams();
    return this.serve(input, output, 'stdio');
  }

  /** Payload memory in use, all connections together. */
  get arenaUsedBytes(): number {
    return this.context.arena.usedBytes;
  }

  /**
   * Takes an export away: new clients do not find it, requests are answered ESHUTDOWN, those in
   * flight end (waited for at most `drainMs`), its connections close. False: there was none.
   */
  async removeExport(name: string, drainMs: number = DEFAULTS.drainMs): Promise<boolean> {
    const exported = name === '' ? undefined : this.options.exports.find(name);
    if (exported === undefined) return false;
    this.options.exports.remove(name);
    await this.drain(exported.beginShutdown(), () => this.listConnectionsTo(exported), drainMs);
    return true;
  }

  /** Ends everything: no new clients, ESHUTDOWN, drain for at most `drainMs`, then disconnect. */
  close(drainMs: number = DEFAULTS.drainMs): Promise<void> {
    this.closed ??= this.closeAll(drainMs);
    return this.closed;
  }

  private async closeAll(drainMs: number): Promise<void> {
    for (const listener of this.listeners) listener.close();
    this.rejectedClients.close();
    clearInterval(this.stallTimer);
    const startMs = performance.now();
    for (const connection of this.kernelConnections) connection.quiesce();
    while (this.kernelConnections.length > 0 && performance.now() - startMs < drainMs) {
      await delay(DRAIN_POLL_MS);
    }
    const idle = this.options.exports.beginShutdown();
    await this.drain(idle, () => [...this.connections], drainMs);
    await this.options.tls?.close();
  }

  /** Waits until the device has ended everything and clients have their answers; then hangs up. */
  private async drain(
    idle: Promise<void>,
    connections: () => readonly NodeConnection[],
    drainMs: number,
  ): Promise<void> {
    const deadlineMs = performance.now() + drainMs;
    await Promise.race([idle, delay(drainMs, undefined, { ref: false })]);
    while (connections().some(({ isIdle }) => !isIdle) && performance.now() < deadlineMs) {
      await delay(DRAIN_POLL_MS);
    }
    for (const connection of connections()) connection.close();
    while (connections().length > 0 && performance.now() < deadlineMs) await delay(DRAIN_POLL_MS);
    for (const connection of connections()) connection.drop('the server is shutting down');
    await Promise.race([idle, delay(FINAL_IO_GRACE_MS, undefined, { ref: false })]);
  }

  private accept(
    input: Readable,
    output: Writable,
    peer: string,
    identity: ClientIdentity,
  ): NodeConnection | undefined {
    const reason = this.checkConnectionLimits(identity);
    if (reason !== undefined) {
      this.context.handshakeLog.warn({ peer, why: reason }, 'connection rejected');
      this.rejectedClients.add(input, output, `cannot accept the connection: ${reason}`);
      return undefined;
    }
    const connection = new NodeConnection(input, output, peer, identity, this.context);
    this.connections.add(connection);
    this.adjustClientCount(identity, 1);
    return connection;
  }

  /** Those of /dev/nbdN on this machine: an error there is an error of a file system. */
  private get kernelConnections(): readonly NodeConnection[] {
    return [...this.connections].filter(({ peer }) => peer.startsWith(KERNEL_PEER_PREFIX));
  }

  /**
   * Undefined: there is a place. Where there is none, whoever has been choosing an export for longest
   * gives up his: so a crowd that stands in the handshake keeps out nobody who knows what he wants.
   */
  private checkConnectionLimits(identity: ClientIdentity): string | undefined {
    const { maxConnections, maxConnectionsPerClient } = this.limits;
    if (this.closed !== undefined) return 'the server is shutting down';
    if (isInternalClient(identity)) return undefined;
    const key = getClientLimitKey(identity);
    const clientConnections = this.connectionsByClient.get(key) ?? 0;
    if (clientConnections >= maxConnectionsPerClient && !this.evictNegotiatingClient(key)) {
      return `limit of ${String(maxConnectionsPerClient)} connections per client reached`;
    }
    if (this.externalConnections < maxConnections || this.evictNegotiatingClient())
      return undefined;
    return `limit of ${String(maxConnections)} connections reached`;
  }

  /** False: nobody (of this client) is in the handshake. */
  private evictNegotiatingClient(key?: string): boolean {
    // The oldest come first.
    for (const connection of this.connections) {
      const { identity, isNegotiating } = connection;
      if (!isNegotiating || isInternalClient(identity)) continue;
      if (key !== undefined && getClientLimitKey(identity) !== key) continue;
      connection.drop(
        'the connection limit was reached, and this client had not selected an export yet',
      );
      return true;
    }
    return false;
  }

  private adjustClientCount(identity: ClientIdentity, delta: number): void {
    if (isInternalClient(identity)) return;
    this.externalConnections += delta;
    const key = getClientLimitKey(identity);
    const count = (this.connectionsByClient.get(key) ?? 0) + delta;
    if (count > 0) this.connectionsByClient.set(key, count);
    else this.connectionsByClient.delete(key);
  }

  private listConnectionsTo(exported: ServedExport): readonly NodeConnection[] {
    return [...this.connections].filter(({ target }) => target === exported);
  }

  /** One after the other, until nobody waits any more: no more victims than it takes. */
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

/** stdin and stdout as streams that never block the loop: pipes or sockets, as inetd gives them. */
function openStdioStreams(): { readonly input: Readable; readonly output: Writable } {
  return {
    input: new Socket({ fd: 0, readable: true, writable: false }),
    output: new Socket({ fd: 1, readable: false, writable: true }),
  };
}
