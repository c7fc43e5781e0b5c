// A leg behind a server that lets one writer in (core/nbd/writer.ts), and the way of a mirror host to it.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../../../core/base/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { judgeWriter, type Writer } from '../../../core/nbd/writer.ts';
import type { SimClock } from '../harness/clock.ts';
import { SimFailure } from '../harness/failure.ts';

const TIMEOUT_MS = 500;

interface Connection {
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
  readonly cuts = new Map<string, (() => void)[]>();
  private connections: Connection[] = [];
  private readonly atDisk = new Set<symbol>();
  /** The highest number that was let in: the judge's own. */
  private highest = 0;
  private readonly clock: SimClock;
  private readonly prng: Prng;

  constructor(name: string, sectors: number, clock: SimClock, prng: Prng) {
    this.name = name;
    this.bytes = new Uint8Array(sectors * SECTOR_SIZE);
    this.clock = clock;
    this.prng = prng;
  }

  /** A packet, to it or from it. */
  carry(host: string, arrive: () => void): void {
    this.clock.in(this.delayUs(), () => {
      const kept = this.cuts.get(host);
      if (kept === undefined) arrive();
      else kept.push(() => this.carry(host, arrive));
    });
  }

  heal(host: string): void {
    const kept = this.cuts.get(host) ?? [];
    this.cuts.delete(host);
    for (const send of kept) send();
  }

  kill(): void {
    this.isUp = false;
    this.hangUp();
    this.atDisk.clear();
  }

  /** `answer` gets null: refused. A writer that comes again waits for the end of its last connection, too. */
  accept(writer: Writer, answer: (connection: Connection | null) => void): void {
    if (!this.isUp) return;
    if (this.refuses(writer)) {
      answer(null);
      return;
    }
    this.owner = writer;
    this.hangUp();
    const connection = { writer, isOpen: true };
    this.connections.push(connection);
    this.whenIdle(() => {
      if (!connection.isOpen) return;
      this.highest = Math.max(this.highest, writer.number);
      answer(connection);
    });
  }

  /** `bytes`: what is written; null: nothing. */
  serve(connection: Connection, offset: number, bytes: Uint8Array | null, done: () => void): void {
    if (!connection.isOpen) return;
    const request = Symbol();
    this.atDisk.add(request);
    this.clock.in(this.delayUs(), () => {
      if (!this.atDisk.delete(request)) return;
      if (bytes !== null && connection.writer.number < this.highest) {
        throw new SimFailure('one writer', `a write of an older writer has landed on ${this.name}`);
      }
      if (bytes !== null) this.bytes.set(bytes, offset);
      if (connection.isOpen) done();
    });
  }

  private refuses(writer: Writer): boolean {
    return judgeWriter(this.owner, writer) === 'refused';
  }

  private hangUp(): void {
    for (const connection of this.connections.splice(0)) connection.isOpen = false;
  }

  private whenIdle(done: () => void): void {
    if (this.atDisk.size === 0) done();
    else this.clock.in(1000, () => this.whenIdle(done));
  }

  private delayUs(): number {
    return this.prng.below(this.prng.ratio(1, 30) ? 50_000 : 300);
  }
}

/** A host's device of it. A request without an answer in time ends the connection; what was sent may land later. */
export class LegLink implements BlockDevice {
  readonly name: string;
  readonly sectors: number;
  readonly limits = { ...DEFAULT_LIMITS, maxDiscardSectors: 0, maxWriteZeroesSectors: 0 };
  readonly loop: Loop;
  connection: Connection | null = null;
  private readonly open = new Set<Bio>();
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

  connect(done: (how: 'connected' | 'refused' | 'away') => void): void {
    const { server, writer } = this;
    let isOver = false;
    const end = (connection: Connection | null, how: 'refused' | 'away'): void => {
      if (isOver) return;
      isOver = true;
      this.connection = connection;
      this.loop.defer({ complete: () => done(connection === null ? how : 'connected') });
    };
    this.clock.after(TIMEOUT_MS, () => end(null, 'away'));
    server.carry(writer.host, () => {
      // A handshake takes both sides.
      if (!isOver)
        server.accept(writer, (made) => server.carry(writer.host, () => end(made, 'refused')));
    });
  }

  submit(bio: Bio): void {
    const { server, connection } = this;
    this.open.add(bio);
    if (connection === null) {
      this.end(bio, ERRNO.ENOTCONN);
      return;
    }
    const offset = bio.sector * SECTOR_SIZE;
    const length = bio.sectors * SECTOR_SIZE;
    const payload = bio.op === REQ_OP.WRITE ? new Uint8Array(length) : null;
    if (payload !== null) eachPiece(bio, (piece, at) => payload.set(piece, at));
    const timer = this.clock.after(TIMEOUT_MS, () => {
      if (this.connection !== connection) return;
      this.connection = null;
      for (const each of [...this.open]) this.end(each, ERRNO.ENOTCONN);
    });
    const answer = (): void => {
      const read = bio.op === REQ_OP.READ ? server.bytes.slice(offset, offset + length) : null;
      server.carry(this.writer.host, () => {
        if (this.connection !== connection) return;
        timer.cancel();
        if (read !== null)
          eachPiece(bio, (piece, at) => piece.set(read.subarray(at, at + piece.length)));
        this.end(bio, ERRNO.OK);
      });
    };
    server.carry(this.writer.host, () => server.serve(connection, offset, payload, answer));
  }

  private end(bio: Bio, errno: number): void {
    this.open.delete(bio);
    bio.error = errno;
    this.loop.defer(bio);
  }
}

function eachPiece({ vecs, sectors }: Bio, visit: (piece: Uint8Array, at: number) => void): void {
  let at = 0;
  for (const { page, offset, length } of vecs) {
    const taken = Math.min(length, sectors * SECTOR_SIZE - at);
    if (taken === 0) return;
    visit(page.subarray(offset, offset + taken), at);
    at += taken;
  }
}
