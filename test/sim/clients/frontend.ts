// Clients on simulated connections: NBD between the model's requests and the mirror.
import { Prng } from '../../../core/base/prng.ts';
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

/** What a seed has of clients. */
export interface FrontendConfig {
  readonly clients: readonly ClientConfig[];
  readonly arenaBytes: number;
  /** Ranges are of sectors where blocks are larger. */
  readonly isUnaligned: boolean;
  /** READs of any bytes. */
  readonly hasByteReads: boolean;
  /** One action in so many does something to a connection, or asks what is no model's; 0: never. */
  readonly faultEvery: number;
}

/** An attempt whose connection its client has lost: it may still happen, until the daemon is done with it. */
interface OrphanedOp {
  readonly op: ClientOp;
  readonly connection: SimServerConnection;
  readonly streamEndOffset: number;
}

/** Of an arena where some is set aside, so much is not to be had in time. */
const LARGE_REQUEST_DIVISOR = 16;

/**
 * All clients, and the daemon's end of their connections. Every request of the model is an attempt on
 * one connection; a lost attempt stays in the model as a write under way until its connection is over at
 * the daemon, and the client's next attempt is another write, with a tag of its own: so it shows which
 * of the two has happened, and when.
 */
export class NbdFrontend {
  readonly sim: Simulation;
  readonly config: FrontendConfig;
  readonly clock: SimClock;
  readonly prng: Prng;
  readonly sizeBytes: number;
  readonly clients: readonly SimClient[];
  readonly links: readonly ClientLink[];
  /** What the running daemon has; null: none runs. */
  host: ExportHost | null = null;
  isShuttingDown = false;
  /** Until then some connection that does nothing wrong was held up by the network. */
  faultUntilMs = 0;
  /** On which an answer has just come. */
  replyingLink: ClientLink | null = null;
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

  log(line: () => string): void {
    this.sim.log(() => `nbd: ${line()}`);
  }

  // --- what the world does

  /** A client calls: it sends as soon as it can. */
  submit(op: ClientOp, bio: Bio): void {
    this.prng.pick(this.clients).enqueue({ op, bio, avoidFastZero: false });
  }

  /** A daemon runs from now on. */
  startServing(daemon: SimDaemon): void {
    this.host = new ExportHost(daemon, this.arena, this.clock, this.prng);
    this.isShuttingDown = false;
    this.sim.origins = [];
    for (const { client, link } of this.allLinks()) client.reconnect(link);
  }

  /** After each event. */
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

  /** Whatever held up the answer that has just come, beside the daemon. */
  get delayedUntilMs(): number {
    return Math.max(this.faultUntilMs, this.replyingLink?.memoryStallUntilMs ?? 0);
  }

  /** Who asks for much waits where a stuck leg may still use some of the memory; only his connection does. */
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

  /** The daemon is about to be killed: some of what it has sent arrives before. */
  onBeforeCrash(): void {
    for (const { wire } of this.links) {
      const bufferedBytes = wire?.toClient.bufferedBytes ?? 0;
      if (bufferedBytes > 0 && this.prng.ratio(1, 2))
        wire?.toClient.deliverNow(this.prng.between(1, bufferedBytes));
    }
  }

  /** It is dead, and so are all connections. Clients ask again when there is another. */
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

  /** SIGTERM. */
  shutDown(): void {
    this.isShuttingDown = true;
    this.host?.shutDown();
  }

  /** It has stopped: whoever was answered nothing, or ESHUTDOWN, asks the next one. */
  onStopped(): void {
    this.reset();
    for (const { link } of this.allLinks()) link.reset();
  }

  /** Nobody misbehaves any more. */
  clearFaults(): void {
    for (const rogue of this.rogues) rogue.disconnect();
    this.rogues.clear();
  }

  /** No daemon runs that could answer it. */
  isAwaitingRestart(op: ClientOp): boolean {
    if (this.host !== null && !this.isShuttingDown) return false;
    return this.clients.some(({ queue }) => queue.some((request) => request.op === op));
  }

  // --- what clients do

  onConnected({ origin }: SimServerConnection): void {
    this.sim.origins = [...this.sim.origins, origin];
  }

  /** What it was owed nobody can be told any more. */
  onDisconnected({ origin }: SimServerConnection): void {
    this.sim.origins = this.sim.origins.filter((other) => other !== origin);
    this.sim.unreportedErrors.delete(origin);
  }

  addOrphan(op: ClientOp, connection: SimServerConnection, streamEndOffset: number): void {
    this.orphans.push({ op, connection, streamEndOffset });
  }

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
