// The server of a remote leg: NBD's transmission phase by proto.md, on a simulated disk.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../../../core/base/prng.ts';
import { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { ServerFacts } from '../../../core/nbd/client-handshake.ts';
import { CHUNK, COMMAND, COMMAND_FLAG, NBD_ERROR } from '../../../core/nbd/proto.ts';
import type { RequestHeader } from '../../../core/nbd/wire.ts';
import { chunk, dataPayload, errorPayload, simpleReply } from '../../fuzz/server-generator.ts';
import { RequestReader } from '../../support/nbd/request-reader.ts';
import { simLoop, type SimClock } from '../harness/clock.ts';
import type { SimDisk } from '../devices/disk.ts';
import { Connection, type ConnectionEnd, type Endpoint } from './connection.ts';

const OPS: Readonly<Record<number, ReqOp>> = {
  [COMMAND.READ]: REQ_OP.READ,
  [COMMAND.WRITE]: REQ_OP.WRITE,
  [COMMAND.FLUSH]: REQ_OP.FLUSH,
  [COMMAND.TRIM]: REQ_OP.DISCARD,
  [COMMAND.WRITE_ZEROES]: REQ_OP.WRITE_ZEROES,
};

/** How a server parts with a connection. */
export type Parting = 'waits for its requests' | 'closes before they have ended';

export class SimServer {
  readonly facts: ServerFacts;
  isUp = true;
  readonly connections = new Set<Service>();
  /** Parted with, but for requests that have not ended; which may be minutes, where its disk is stuck. */
  readonly parting = new Set<Service>();
  readonly disk: SimDisk;
  private readonly clock: SimClock;
  private readonly prng: Prng;

  constructor(disk: SimDisk, clock: SimClock, prng: Prng) {
    this.disk = disk;
    this.clock = clock;
    this.prng = prng;
    this.facts = this.drawFacts();
  }

  private drawFacts(): ServerFacts {
    const { limits, sectors } = this.disk;
    const fua = this.prng.ratio(1, 2) ? 1 << 3 : 0;
    const trim = limits.maxDiscardSectors > 0 ? 1 << 5 : 0;
    const zeroes = limits.maxWriteZeroesSectors > 0 ? 1 << 6 : 0;
    const many = 1 << 8;
    return {
      sizeBytes: sectors * 512,
      transmissionFlags: 1 | (1 << 2) | fua | trim | zeroes | many,
      canonicalName: this.disk.name,
      minimumBlockBytes: limits.logicalBlockSize,
      preferredBlockBytes: 4096,
      maximumPayloadBytes: limits.maxSectors * 512,
      isStructured: this.prng.ratio(1, 2),
    };
  }

  /** It runs from now on; nobody is connected. */
  start(believed: boolean): void {
    this.isUp = true;
    this.connections.clear();
    this.parting.clear();
    this.disk.open(simLoop(this.clock, this.prng), believed);
  }

  accept(): Connection {
    const connection = new Connection(this.clock, this.prng);
    this.connections.add(new Service(this, connection, this.prng));
    return connection;
  }

  /** Its process is killed, or its machine loses power and all that was in its caches. */
  die(power: boolean): void {
    this.isUp = false;
    if (power) this.disk.powerCut();
    else this.disk.daemonDied();
    for (const service of [...this.connections, ...this.parting]) service.vanish();
    this.connections.clear();
    this.parting.clear();
  }
}

/** One connection of the server. */
export class Service implements Endpoint {
  readonly connection: Connection;
  private readonly server: SimServer;
  private readonly prng: Prng;
  private readonly reader = new RequestReader();
  private underWay = 0;
  private isClosing = false;
  private isGone = false;

  constructor(server: SimServer, connection: Connection, prng: Prng) {
    this.server = server;
    this.connection = connection;
    this.prng = prng;
    connection.toServer.to = this;
  }

  received(bytes: Uint8Array): void {
    if (this.isClosing) return;
    for (const { header, payload } of this.reader.give(bytes)) {
      if (header.type === COMMAND.DISC) this.part('waits for its requests');
      else this.serve(header, payload);
      if (this.isClosing) return;
    }
  }

  /** The client has closed, or is out of sight: what was received whole is still done. */
  ended(_how: ConnectionEnd): void {
    this.part('waits for its requests');
  }

  part(how: Parting): void {
    this.isClosing = true;
    this.server.connections.delete(this);
    if (how === 'waits for its requests') {
      if (!this.isGone) this.server.parting.add(this);
      this.closeWhenIdle();
    } else {
      this.isGone = true;
      this.connection.serverGone();
    }
  }

  /** The process is gone. */
  vanish(): void {
    this.isClosing = true;
    this.isGone = true;
    this.connection.serverGone();
  }

  private closeWhenIdle(): void {
    if (!this.isClosing || this.underWay > 0 || this.isGone) return;
    this.isGone = true;
    this.server.parting.delete(this);
    this.connection.serverGone();
  }

  private serve(wanted: RequestHeader, payload: Uint8Array): void {
    const op = OPS[wanted.type];
    if (op === undefined) throw new Error(`a server was asked for command ${wanted.type}`);
    const bio = new Bio();
    bio.op = op;
    bio.flags = (wanted.flags & COMMAND_FLAG.FUA) !== 0 ? REQ_FLAG.FUA : REQ_FLAG.NONE;
    bio.sector = wanted.offset / 512;
    bio.sectors = wanted.type === COMMAND.FLUSH ? 0 : wanted.lengthBytes / 512;
    const page = wanted.type === COMMAND.READ ? new Uint8Array(wanted.lengthBytes) : payload;
    if (page.length > 0) bio.setBuffer(page, 0, page.length);
    this.underWay += 1;
    bio.owner = {
      endIo: () => {
        this.underWay -= 1;
        if (!this.isGone) this.reply(wanted, bio.error, page);
        this.closeWhenIdle();
      },
    };
    this.server.disk.submit(bio);
  }

  private reply(wanted: RequestHeader, errno: number, data: Uint8Array): void {
    const error = errno === ERRNO.EOPNOTSUPP ? NBD_ERROR.ENOTSUP : errno;
    const isRead = wanted.type === COMMAND.READ;
    const { isStructured } = this.server.facts;
    const send = (bytes: Uint8Array): void => this.connection.toClient.send(bytes);
    if (isStructured && isRead && error === 0) this.sendChunks(wanted, data);
    else if (isStructured && (isRead || this.prng.ratio(1, 2))) {
      if (error === 0) send(chunk(wanted, CHUNK.NONE, true));
      else send(chunk(wanted, CHUNK.ERROR, true, errorPayload(error)));
    } else send(simpleReply(wanted, error, isRead && error === 0 ? data : undefined));
  }

  /** In one piece or in two, the second one first. */
  private sendChunks(wanted: RequestHeader, data: Uint8Array): void {
    const cut = data.length > 512 && this.prng.ratio(1, 3) ? 512 : 0;
    const piece = (from: number, end: number, isDone: boolean): void => {
      const payload = dataPayload(wanted.offset + from, data.subarray(from, end));
      this.connection.toClient.send(chunk(wanted, CHUNK.OFFSET_DATA, isDone, payload));
    };
    if (cut > 0) piece(cut, data.length, false);
    piece(0, cut > 0 ? cut : data.length, true);
  }
}
