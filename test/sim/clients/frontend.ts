// Routes the simulator's requests through simulated NBD connections and the real NBD server code,
// instead of submitting them directly to the mirror.
//
// Each write stores a unique tag, and the simulator's reference model tracks which tags a sector
// may hold. The "arena" is the server's pool of request buffers. A buffer is "quarantined" while a
// timed-out request on a stuck leg may still access it.
//
// A "link" is the client's end of one connection. An "attempt" is one transmission of a request. A
// connection is "drained" when it is closed and the server has none of its requests in flight.
import { Prng } from '../../support/util/prng.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { SimClock } from '../harness/clock.ts';
import type { SimDaemon } from '../harness/daemon.ts';
import type { ClientOp } from '../model/client-op.ts';
import type { Simulation } from '../harness/simulation.ts';
import { SimClient, type ClientConfig } from './client.ts';
import { ExportHost } from './export-host.ts';
import type { SimServerConnection } from './server-connection.ts';
import type { ClientLink } from './link.ts';
import type { RogueClient } from './rogue.ts';

/** The client settings of one run. */
export interface FrontendConfig {
  readonly clients: readonly ClientConfig[];
  readonly arenaBytes: number;
  /** Whether requests are aligned only to sectors, although the mirror's blocks are larger. */
  readonly isUnaligned: boolean;
  /** Whether READs may start and end at any byte. */
  readonly hasByteReads: boolean;
  /**
   * The average number of iterations of the scenario's main loop between two disturbances. A
   * disturbance is a connection fault, a misbehaving client or an extra request that changes no
   * data. 0 disables disturbances.
   */
  readonly faultEvery: number;
}

/**
 * An orphaned attempt: one whose connection the client lost before the reply arrived. The server
 * may still execute the attempt until that connection is drained. `streamEndOffset` is where the
 * request ends in the client's byte stream.
 */
interface OrphanedOp {
  readonly op: ClientOp;
  readonly connection: SimServerConnection;
  readonly streamEndOffset: number;
}

/**
 * A request is large if it needs at least 1/16 of the arena. While buffers are quarantined, such a
 * request may have to wait for memory.
 */
const LARGE_REQUEST_DIVISOR = 16;

/**
 * All clients, and the server's end of their connections.
 *
 * Each request in the model is one attempt on one connection. A lost attempt stays in flight in the
 * model until the server has drained its connection. The retry is a separate write with its own
 * tag, so that reads reveal which attempt took effect.
 */
export class NbdFrontend {
  readonly sim: Simulation;
  readonly config: FrontendConfig;
  readonly clock: SimClock;
  readonly prng: Prng;
  readonly sizeBytes: number;
  readonly clients: readonly SimClient[];
  readonly links: readonly ClientLink[];
  /** The server side of the running daemon, or null if no daemon runs. */
  host: ExportHost | null = null;
  isShuttingDown = false;
  /** The time until which an injected network fault delays some well-behaved connection. */
  faultUntilMs = 0;
  /** The link that received the latest reply. */
  replyingLink: ClientLink | null = null;
  /** The clients that deliberately violate the protocol or try to exhaust the server. */
  readonly rogues = new Set<RogueClient>();
  private readonly arena: Uint8Array;
  private orphans: OrphanedOp[] = [];

  constructor(sim: Simulation, config: FrontendConfig) {
    const { seed, sectors } = sim.options;
    this.sim = sim;
    this.config = config;
    this.clock = sim.clock;
    this.prng = new Prng(seed + 2 ** 52 + 2 ** 22);
    this.sizeBytes = sectors * 512;
    this.arena = new Uint8Array(config.arenaBytes);
    this.clients = config.clients.map((clientConfig, i) => new SimClient(this, i, clientConfig));
    this.links = this.clients.flatMap(({ links }) => links);
  }

  /** Adds a line to the simulation's trace. */
  log(line: () => string): void {
    this.sim.log(() => `nbd: ${line()}`);
  }

  // --- Called by the simulation

  /** Queues a request on a random client. */
  submit(op: ClientOp, bio: Bio): void {
    this.prng.pick(this.clients).enqueue({ op, bio, avoidFastZero: false });
  }

  /** Creates the export for a newly started daemon and makes all clients connect. */
  startServing(daemon: SimDaemon): void {
    this.host = new ExportHost(daemon, this.arena, this.clock, this.prng);
    this.isShuttingDown = false;
    this.sim.origins = [];
    for (const { client, link } of this.allLinks()) client.reconnect(link);
  }

  /**
   * Runs after each simulation event. Lets the server side do its housekeeping, updates which links
   * may be waiting for quarantined memory, and resolves the orphaned attempts of drained
   * connections. An attempt that the server did not receive completely must have had no effect. Any
   * other orphaned attempt may or may not have been executed.
   */
  tick(): void {
    this.host?.tick();
    this.trackMemoryStalls();
    if (this.orphans.length === 0) return;
    const finished = this.orphans.filter(({ connection }) => connection.isDrained);
    if (finished.length === 0) return;
    this.orphans = this.orphans.filter(({ connection }) => !connection.isDrained);
    for (const { op, connection, streamEndOffset } of finished) {
      if (streamEndOffset > connection.consumedBytes) this.sim.markNeverExecuted(op);
      else this.sim.markIndeterminate(op);
    }
  }

  /**
   * The time until which the latest reply may have been delayed by a network fault or by
   * quarantined memory.
   */
  get delayedUntilMs(): number {
    return Math.max(this.faultUntilMs, this.replyingLink?.memoryStallUntilMs ?? 0);
  }

  /**
   * Sets `memoryStallUntilMs` to the current time on the links that may be waiting for quarantined
   * memory. Those are the links with a large request, or all links if at least half of the arena is
   * quarantined. Does nothing if no memory is quarantined.
   */
  private trackMemoryStalls(): void {
    const { host } = this;
    if (host === null || host.arena.quarantinedBytes === 0) return;
    const isMostlyQuarantined = 2 * host.arena.quarantinedBytes >= this.config.arenaBytes;
    for (const link of this.links)
      if (
        isMostlyQuarantined ||
        link.hasLargeRequest(this.config.arenaBytes / LARGE_REQUEST_DIVISOR)
      )
        link.memoryStallUntilMs = this.clock.nowMs();
  }

  /** Delivers a random part of the replies in transit, just before the daemon is killed. */
  onBeforeCrash(): void {
    for (const { wire } of this.links) {
      const bufferedBytes = wire?.toClient.bufferedBytes ?? 0;
      if (bufferedBytes > 0 && this.prng.ratio(1, 2))
        wire?.toClient.deliverNow(this.prng.between(1, bufferedBytes));
    }
  }

  /**
   * Drops all connections after a crash, and queues every unanswered request for the next daemon.
   */
  onCrashed(): void {
    this.reset();
    const requests = this.clients.map((client) => [
      ...client.queue.splice(0),
      ...client.links.flatMap(({ pendingRequests }) => pendingRequests),
    ]);
    for (const { link } of this.allLinks()) link.reset();
    for (const [i, client] of this.clients.entries())
      for (const request of requests[i] ?? []) client.retry(request, request.avoidFastZero);
  }

  /** Starts a graceful shutdown, as SIGTERM does. */
  shutDown(): void {
    this.isShuttingDown = true;
    this.host?.shutDown();
  }

  /**
   * Drops all connections after a clean stop. Queued requests, including those rejected with
   * ESHUTDOWN, go to the next daemon.
   */
  onStopped(): void {
    this.reset();
    for (const { link } of this.allLinks()) link.reset();
  }

  /** Disconnects all misbehaving clients. */
  clearFaults(): void {
    for (const rogue of this.rogues) rogue.disconnect();
    this.rogues.clear();
  }

  /** Returns whether the request is queued while no daemon accepts requests. */
  isAwaitingRestart(op: ClientOp): boolean {
    if (this.host !== null && !this.isShuttingDown) return false;
    return this.clients.some(({ queue }) => queue.some((request) => request.op === op));
  }

  // --- Called by the clients

  /**
   * Registers the connection as a client to which the mirror must report future writeback errors.
   */
  onConnected({ origin }: SimServerConnection): void {
    this.sim.origins = [...this.sim.origins, origin];
  }

  /** Forgets the connection and any writeback error that it had yet to receive. */
  onDisconnected({ origin }: SimServerConnection): void {
    this.sim.origins = this.sim.origins.filter((other) => other !== origin);
    this.sim.unreportedErrors.delete(origin);
  }

  /** Remembers an unanswered attempt of a lost connection until `tick` resolves it. */
  addOrphan(op: ClientOp, connection: SimServerConnection, streamEndOffset: number): void {
    this.orphans.push({ op, connection, streamEndOffset });
  }

  /**
   * Forgets the server side, the orphaned attempts, the misbehaving clients and any network fault.
   * Does not reset the links.
   */
  private reset(): void {
    this.host = null;
    this.orphans = [];
    this.rogues.clear();
    this.faultUntilMs = 0;
  }

  private *allLinks(): Iterable<{ client: SimClient; link: ClientLink }> {
    for (const client of this.clients) for (const link of client.links) yield { client, link };
  }
}
