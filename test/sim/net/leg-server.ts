// A leg behind a server that lets one writer in (core/nbd/writer.ts), and the way of a mirror host to it.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../../../core/base/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { arbitrateWriter, type Writer } from '../../../core/nbd/writer.ts';
import type { SimClock } from '../harness/clock.ts';
import { SimFailure } from '../harness/failure.ts';

const TIMEOUT_MS = 500;

interface WriterConnection {
  readonly writer: Writer;
  isOpen: boolean;
}

/** Its disk has no cache: power cuts are played elsewhere. */
export class LegServer {
  readonly name: string;
  readonly bytes: Uint8Array;
  owner: Writer | null = null;
  isUp = true;
  /** Hosts that cannot reach it, and their packets, both ways: those come when the link is healed. */
  readonly partitions = new Map<string, (() => void)[]>();
  private connections: WriterConnection[] = [];
  private readonly inFlight = new Set<symbol>();
  /** The highest number that was let in: the judge's own. */
  private highestEpoch = 0;
  private readonly clock: SimClock;
  private readonly prng: Prng;

  constructor(name: string, sectors: number, clock: SimClock, prng: Prng) {
    this.name = name;
    this.bytes = new Uint8Array(sectors * SECTOR_SIZE);
    this.clock = clock;
    this.prng = prng;
  }

  /** A packet, to it or from it. */
  transmit(host: string, deliver: () => void): void {
    this.clock.schedule(this.pickDelayUs(), () => {
      const heldPackets = this.partitions.get(host);
      if (heldPackets === undefined) deliver();
      else heldPackets.push(() => this.transmit(host, deliver));
    });
  }

  healPartition(host: string): void {
    const heldPackets = this.partitions.get(host) ?? [];
    this.partitions.delete(host);
    for (const send of heldPackets) send();
  }

  kill(): void {
    this.isUp = false;
    this.closeConnections();
    this.inFlight.clear();
  }

  /** `answer` gets null: refused. A writer that comes again waits for the end of its last connection, too. */
  accept(writer: Writer, reply: (connection: WriterConnection | null) => void): void {
    if (!this.isUp) return;
    if (this.isStaleWriter(writer)) {
      reply(null);
      return;
    }
    this.owner = writer;
    this.closeConnections();
    const connection = { writer, isOpen: true };
    this.connections.push(connection);
    this.whenIdle(() => {
      if (!connection.isOpen) return;
      this.highestEpoch = Math.max(this.highestEpoch, writer.number);
      reply(connection);
    });
  }

  /** `bytes`: what is written; null: nothing. */
  serve(
    connection: WriterConnection,
    offset: number,
    bytes: Uint8Array | null,
    done: () => void,
  ): void {
    if (!connection.isOpen) return;
    const request = Symbol();
    this.inFlight.add(request);
    this.clock.schedule(this.pickDelayUs(), () => {
      if (!this.inFlight.delete(request)) return;
      if (bytes !== null && connection.writer.number < this.highestEpoch) {
        throw new SimFailure('one writer', `a write of an older writer has landed on ${this.name}`);
      }
      if (bytes !== null) this.bytes.set(bytes, offset);
      if (connection.isOpen) done();
    });
  }

  private isStaleWriter(writer: Writer): boolean {
    return arbitrateWriter(this.owner, writer) === 'refused';
  }

  private closeConnections(): void {
    for (const connection of this.connections.splice(0)) connection.isOpen = false;
  }

  private whenIdle(done: () => void): void {
    if (this.inFlight.size === 0) done();
    else this.clock.schedule(1000, () => this.whenIdle(done));
  }

  private pickDelayUs(): number {
    return this.prng.below(this.prng.ratio(1, 30) ? 50_000 : 300);
  }
}

/** A host's device of it. A request without an answer in time ends the connection; what was sent may land later. */
export class LegClient implements BlockDevice {
  readonly name: string;
  readonly sectors: number;
  readonly limits = { ...DEFAULT_LIMITS, maxDiscardSectors: 0, maxWriteZeroesSectors: 0 };
  readonly loop: Loop;
  connection: WriterConnection | null = null;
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

  connect(done: (outcome: 'connected' | 'refused' | 'away') => void): void {
    const { server, writer } = this;
    let isFinished = false;
    const finish = (connection: WriterConnection | null, outcome: 'refused' | 'away'): void => {
      if (isFinished) return;
      isFinished = true;
      this.connection = connection;
      this.loop.defer({ complete: () => done(connection === null ? outcome : 'connected') });
    };
    this.clock.after(TIMEOUT_MS, () => finish(null, 'away'));
    server.transmit(writer.host, () => {
      // A handshake takes both sides.
      if (!isFinished)
        server.accept(writer, (connection) =>
          server.transmit(writer.host, () => finish(connection, 'refused')),
        );
    });
  }

  submit(bio: Bio): void {
    const { server, connection } = this;
    this.inFlightBios.add(bio);
    if (connection === null) {
      this.completeBio(bio, ERRNO.ENOTCONN);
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
      for (const pending of [...this.inFlightBios]) this.completeBio(pending, ERRNO.ENOTCONN);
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
    server.transmit(this.writer.host, () => server.serve(connection, offset, payload, reply));
  }

  private completeBio(bio: Bio, errno: number): void {
    this.inFlightBios.delete(bio);
    bio.error = errno;
    this.loop.defer(bio);
  }
}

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
