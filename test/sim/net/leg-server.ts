// A simplified server that exports one mirror leg, and its client, for the scenario in which two
// hosts share a mirror (scenarios/two-hosts.ts). Server and client exchange callbacks instead of
// NBD messages.
//
// A writer is the identity of one activation of the mirror. Its epoch (the field `number`)
// increases each time a host takes over the mirror, so that the server can reject the previous
// host. A restarted or cloned host has the same ID and epoch as before, but a new activation. The
// server admits one writer at a time. The choice between two writers, called arbitration, uses the
// real code in core/nbd/writer.ts. A plain client is one that is not a mirror.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../../support/util/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import {
  arbitrateWriter,
  isOwned,
  type StoredOwner,
  type Writer,
  type WriterRequest,
} from '../../../core/nbd/writer.ts';
import type { SimClock } from '../harness/clock.ts';
import { SimFailure } from '../harness/failure.ts';
import { needsSync } from '../../../core/block/sync-error-latch.ts';
import {
  decideMark,
  isOutdated,
  type MirrorVersion,
  type OutdatedMark,
  type StandingReport,
} from '../../../core/handover/outdating.ts';

const TIMEOUT_MS = 500;

interface WriterConnection {
  /** Null for a plain client. */
  readonly writer: Writer | null;
  isOpen: boolean;
}

/** Serves one leg from memory. */
export class LegServer {
  readonly name: string;
  readonly bytes: Uint8Array;
  /** The writer whose connection attempt was accepted last, or null. */
  owner: StoredOwner | null = null;
  isUp = true;
  /** While this is set, the host answers reports, but does not export the leg. */
  isDiskFailed = false;
  /** While this is set, the host can store neither a mark nor a new owner. */
  isStateReadOnly = false;
  mark: OutdatedMark | null = null;
  /** The ID of the writer that last ran on this server's host, if this was its only in-sync leg. */
  soleWriterId: string | null = null;
  powerCuts = 0;
  /** The durable content of each sector that has a cached write, by byte offset. */
  private readonly overwritten = new Map<number, Uint8Array>();
  /**
   * The hosts that cannot reach this server, each with its held packets. The packets are resent
   * when the partition heals.
   */
  readonly partitions = new Map<string, (() => void)[]>();
  private connections: WriterConnection[] = [];
  private readonly inFlight = new Set<symbol>();
  /**
   * The writer that was admitted last, and the activations that were admitted before it. They are
   * tracked separately from `owner` in order to check the arbitration.
   */
  private admitted: Writer | null = null;
  private readonly replacedActivations = new Set<string>();
  private readonly clock: SimClock;
  private readonly prng: Prng;

  constructor(name: string, sectors: number, clock: SimClock, prng: Prng) {
    this.name = name;
    this.bytes = new Uint8Array(sectors * SECTOR_SIZE);
    this.clock = clock;
    this.prng = prng;
  }

  /**
   * Sends a packet between `host` and this server, in either direction, and calls `deliver` when it
   * arrives.
   */
  transmit(host: string, deliver: () => void): void {
    this.clock.schedule(this.pickDelayUs(), () => {
      const heldPackets = this.partitions.get(host);
      if (heldPackets === undefined) deliver();
      else heldPackets.push(() => this.transmit(host, deliver));
    });
  }

  /** Lets `host` reach the server again, and resends the packets that were held. */
  healPartition(host: string): void {
    const heldPackets = this.partitions.get(host) ?? [];
    this.partitions.delete(host);
    for (const send of heldPackets) send();
  }

  /** Takes the server down and drops its connections and unfinished requests. */
  kill(): void {
    this.isUp = false;
    this.closeConnections();
    this.inFlight.clear();
  }

  /** Loses a random subset of the cached writes. */
  dropCache(): void {
    this.powerCuts += 1;
    for (const [offset, old] of this.overwritten)
      if (this.prng.ratio(2, 3)) this.bytes.set(old, offset);
    this.overwritten.clear();
  }

  failDisk(): void {
    this.isDiskFailed = true;
    this.closeConnections();
  }

  /** Returns true if the host accepts the report. */
  recordStanding(report: StandingReport): boolean {
    if (this.isStateReadOnly) return false;
    const { id, host } = report.writer;
    const owner = this.owner && { ...this.owner, isConnected: this.isOwnerAlive(host) };
    const hasServedAlone = (this.soleWriterId ?? id) !== id;
    const mark = decideMark({ owner, mark: this.mark, hasServedAlone }, report);
    if (mark !== 'refused') this.mark = mark;
    return mark !== 'refused';
  }

  isOutdated(superblock: MirrorVersion): boolean {
    return isOutdated(this.mark, superblock);
  }

  /**
   * Handles a connection attempt. `reply` receives the new connection, or null if the writer is
   * refused. An accepted writer becomes the owner. The server closes all earlier connections,
   * including the same writer's, and replies once their requests have finished. There is no reply
   * if the server is down, or if the new connection is closed in the meantime.
   */
  accept(writer: WriterRequest, reply: (connection: WriterConnection | null) => void): void {
    if (!this.isUp || this.isDiskFailed) return;
    if (this.isStaleWriter(writer)) {
      reply(null);
      return;
    }
    if (this.isStateReadOnly && writer.activation !== this.owner?.activation) return;
    this.checkArbitration(writer);
    this.owner = { ...writer, isReleased: false };
    this.closeConnections();
    const connection = { writer, isOpen: true };
    this.connections.push(connection);
    this.whenIdle(() => {
      if (!connection.isOpen) return;
      if (this.admitted !== null) this.replacedActivations.add(this.admitted.activation);
      this.replacedActivations.delete(writer.activation);
      this.admitted = writer;
      reply(connection);
    });
  }

  /** Returns a writable connection for a plain client, or null if the export is read-only. */
  acceptPlainClient(): WriterConnection | null {
    if (!this.isUp || this.isReserved()) return null;
    const connection = { writer: null, isOpen: true };
    this.connections.push(connection);
    return connection;
  }

  /**
   * Executes a request after a random delay. `bytes` is the data to write at byte `offset`, or null
   * for other requests. The run fails if a write lands after another writer was
   * admitted. A request on a closed connection is ignored. If the connection closes during the
   * delay, the write still lands unless the server was killed, but `done` is not called.
   */
  serve(
    connection: WriterConnection,
    offset: number,
    bytes: Uint8Array | null,
    done: () => void,
    isSync = false,
  ): void {
    if (!connection.isOpen) return;
    const request = Symbol();
    this.inFlight.add(request);
    this.clock.schedule(this.pickDelayUs(), () => {
      if (!this.inFlight.delete(request)) return;
      const isOwner = connection.writer?.activation === this.admitted?.activation;
      if (bytes !== null && !isOwner) {
        throw new SimFailure('one writer', `a write of another client has landed on ${this.name}`);
      }
      if (bytes === null && isSync) this.overwritten.clear();
      for (let at = offset; at < offset + (bytes?.length ?? 0); at += SECTOR_SIZE) {
        if (isSync) this.overwritten.delete(at);
        else if (!this.overwritten.has(at))
          this.overwritten.set(at, this.bytes.slice(at, at + SECTOR_SIZE));
      }
      if (bytes !== null) this.bytes.set(bytes, offset);
      if (connection.isOpen) done();
    });
  }

  /** Returns whether the arbitration refuses `writer` in favor of the current owner. */
  private isStaleWriter(writer: WriterRequest): boolean {
    const owner = this.owner && { ...this.owner, isConnected: this.isOwnerAlive(writer.host) };
    const decision = arbitrateWriter(owner, writer);
    return decision === 'refused' || decision === 'duplicate';
  }

  /**
   * Returns whether the owner has a connection from a host other than `host`. As in the real
   * server, a connection from `host` itself counts as a leftover from before a crash.
   */
  private isOwnerAlive(host: string): boolean {
    return this.connections.some(({ writer }) => writer !== null && writer.host !== host);
  }

  private isReserved(): boolean {
    return isOwned(this.owner);
  }

  /** Fails the run if `writer`, which the arbitration has accepted, should have been refused. */
  private checkArbitration({ id, activation, number, host, intent }: WriterRequest): void {
    const isCloneOfConnected = this.connections.some(
      ({ writer }) => writer?.id === id && writer.host !== host,
    );
    if (isCloneOfConnected) {
      throw new SimFailure('clone', `a clone has displaced the connected owner of ${this.name}`);
    }
    const isReplaced = intent === 'reconnect' && this.replacedActivations.has(activation);
    if (isReplaced || number < (this.admitted?.number ?? 0)) {
      throw new SimFailure('one writer', `a replaced writer was admitted to ${this.name}`);
    }
  }

  private closeConnections(): void {
    for (const connection of this.connections.splice(0)) connection.isOpen = false;
  }

  /** Calls `done` as soon as no request is in flight, which it checks every millisecond. */
  private whenIdle(done: () => void): void {
    if (this.inFlight.size === 0) done();
    else this.clock.schedule(1000, () => this.whenIdle(done));
  }

  private pickDelayUs(): number {
    return this.prng.below(this.prng.ratio(1, 30) ? 50_000 : 300);
  }
}

/**
 * The block device through which a host accesses a `LegServer`. A request that times out ends the
 * connection and fails all in-flight bios, but writes that were already sent may still land later.
 */
export class LegClient implements BlockDevice {
  readonly name: string;
  readonly sectors: number;
  readonly limits = { ...DEFAULT_LIMITS, maxDiscardSectors: 0, maxWriteZeroesSectors: 0 };
  readonly loop: Loop;
  connection: WriterConnection | null = null;
  /** The power cuts of the server that the mirror knows of. Any other fails the next sync. */
  private knownPowerCuts = 0;
  private readonly inFlightBios = new Set<Bio>();
  private readonly server: LegServer;
  private readonly writer: Writer;
  private readonly clock: SimClock;

  constructor(server: LegServer, writer: Writer, loop: Loop, clock: SimClock) {
    this.name = server.name;
    this.sectors = server.bytes.length / SECTOR_SIZE;
    this.server = server;
    this.writer = writer;
    this.loop = loop;
    this.clock = clock;
  }

  /** Connects to the server. The outcome is `unreachable` if no reply arrives in time. */
  connect(
    intent: 'claim' | 'reconnect',
    done: (outcome: 'connected' | 'refused' | 'unreachable') => void,
  ): void {
    const { server, writer } = this;
    let isFinished = false;
    const finish = (
      connection: WriterConnection | null,
      outcome: 'refused' | 'unreachable',
    ): void => {
      if (isFinished) return;
      isFinished = true;
      this.connection = connection;
      if (intent === 'claim') this.knownPowerCuts = server.powerCuts;
      this.loop.defer({ complete: () => done(connection === null ? outcome : 'connected') });
    };
    this.clock.after(TIMEOUT_MS, () => finish(null, 'unreachable'));
    server.transmit(writer.host, () => {
      // Drop the connection attempt if the client has already timed out, because the handshake
      // could not complete.
      if (!isFinished)
        server.accept({ ...writer, intent }, (connection) =>
          server.transmit(writer.host, () => finish(connection, 'refused')),
        );
    });
  }

  /**
   * Sends the bio to the server. The bio fails with DISCONNECTED if there is no connection, or if any
   * request on the connection times out.
   */
  submit(bio: Bio): void {
    const { server, connection } = this;
    this.inFlightBios.add(bio);
    const hasLostWrites = connection?.isOpen === true && this.knownPowerCuts !== server.powerCuts;
    const isSync = needsSync(bio);
    if (hasLostWrites && isSync) this.knownPowerCuts = server.powerCuts;
    if (connection === null || hasLostWrites) {
      this.completeBio(bio, ERRNO.DISCONNECTED);
      return;
    }
    const offset = bio.sector * SECTOR_SIZE;
    const length = bio.sectors * SECTOR_SIZE;
    const payload = bio.op === REQ_OP.WRITE ? new Uint8Array(length) : null;
    if (payload !== null)
      forEachSegment(bio, (segment, position) => payload.set(segment, position));
    const timer = this.clock.after(TIMEOUT_MS, () => {
      if (this.connection !== connection) return;
      this.connection = null;
      for (const pending of [...this.inFlightBios]) this.completeBio(pending, ERRNO.DISCONNECTED);
    });
    const reply = (): void => {
      const readData = bio.op === REQ_OP.READ ? server.bytes.slice(offset, offset + length) : null;
      server.transmit(this.writer.host, () => {
        if (this.connection !== connection) return;
        timer.cancel();
        if (readData !== null)
          forEachSegment(bio, (segment, position) =>
            segment.set(readData.subarray(position, position + segment.length)),
          );
        this.completeBio(bio, ERRNO.OK);
      });
    };
    server.transmit(this.writer.host, () =>
      server.serve(connection, offset, payload, reply, isSync),
    );
  }

  private completeBio(bio: Bio, errno: number): void {
    this.inFlightBios.delete(bio);
    bio.error = errno;
    this.loop.defer(bio);
  }
}

/**
 * Calls `visit` with each memory segment of the bio and the segment's byte position within the
 * request.
 */
function forEachSegment(
  { vecs, sectors }: Bio,
  visit: (segment: Uint8Array, position: number) => void,
): void {
  let position = 0;
  for (const { page, offset, length } of vecs) {
    const segmentBytes = Math.min(length, sectors * SECTOR_SIZE - position);
    if (segmentBytes === 0) return;
    visit(page.subarray(offset, offset + segmentBytes), position);
    position += segmentBytes;
  }
}
