// The simulated NBD server of a remote leg. It implements only the transmission phase of the NBD
// specification (proto.md), on top of a simulated disk. The client reads the handshake's results
// directly from `SimServer.info`.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../../support/util/prng.ts';
import { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { ServerInfo } from '../../../core/nbd/client-handshake.ts';
import { toNbdError } from '../../../core/nbd/errno.ts';
import { CHUNK, COMMAND, COMMAND_FLAG, NBD_ERROR } from '../../../core/nbd/proto.ts';
import type { RequestHeader } from '../../../core/nbd/wire.ts';
import {
  encodeChunk,
  encodeDataPayload,
  encodeErrorPayload,
  encodeSimpleReply,
} from '../../support/fuzz/server-generator.ts';
import { RequestReader } from '../../support/nbd/request-reader.ts';
import { createSimLoop, type SimClock } from '../harness/clock.ts';
import type { SimDisk } from '../devices/disk.ts';
import { SimConnection, type ConnectionEnd, type Endpoint } from './connection.ts';
import { WriteVerifiers } from '../../../core/remote/write-verifiers.ts';

const OP_BY_COMMAND: Readonly<Record<number, ReqOp>> = {
  [COMMAND.READ]: REQ_OP.READ,
  [COMMAND.WRITE]: REQ_OP.WRITE,
  [COMMAND.FLUSH]: REQ_OP.FLUSH,
  [COMMAND.TRIM]: REQ_OP.DISCARD,
  [COMMAND.WRITE_ZEROES]: REQ_OP.WRITE_ZEROES,
};

/** Whether the server waits for a connection's in-flight requests before it closes the socket. */
export type CloseMode = 'after draining' | 'without draining';

/** A server process that exports one disk and can crash and restart. */
export class SimServer {
  readonly info: ServerInfo;
  isUp = true;
  /** Set if the server behaves like dmiod, with a write verifier and `fence` requests. */
  isDmiod = false;
  private verifierCount = 0;
  private verifiers = this.createVerifiers();
  readonly connections = new Set<ServerSession>();
  /**
   * Sessions that are closing but still have requests in flight, which can take minutes on a stuck
   * disk.
   */
  readonly closing = new Set<ServerSession>();
  readonly disk: SimDisk;
  private readonly clock: SimClock;
  private readonly prng: Prng;

  constructor(disk: SimDisk, clock: SimClock, prng: Prng) {
    this.disk = disk;
    this.clock = clock;
    this.prng = prng;
    this.info = this.genServerInfo();
  }

  /**
   * Draws the export's capabilities. FUA and structured replies are each offered by half of the
   * servers. The transmission flags are HAS_FLAGS (bit 0), SEND_FLUSH (2), SEND_FUA (3), SEND_TRIM
   * (5), SEND_WRITE_ZEROES (6) and CAN_MULTI_CONN (8).
   */
  private genServerInfo(): ServerInfo {
    const { limits, sectors } = this.disk;
    const fua = this.prng.ratio(1, 2) ? 1 << 3 : 0;
    const trim = limits.maxDiscardSectors > 0 ? 1 << 5 : 0;
    const zeroes = limits.maxWriteZeroesSectors > 0 ? 1 << 6 : 0;
    const multiConn = 1 << 8;
    return {
      sizeBytes: sectors * 512,
      transmissionFlags: 1 | (1 << 2) | fua | trim | zeroes | multiConn,
      canonicalName: this.disk.name,
      minimumBlockBytes: limits.logicalBlockSize,
      preferredBlockBytes: 4096,
      maximumPayloadBytes: limits.maxSectors * 512,
      isStructured: this.prng.ratio(1, 2),
    };
  }

  /**
   * Starts the server without any connections. `isTrusted` says whether the mirror's metadata lists
   * the leg as in sync, and decides what happens to blocks that a failed flush did not make
   * durable. If `isTrusted` is false, those blocks are dropped. Otherwise they stay readable,
   * unless the mirror has recorded their loss in its metadata.
   */
  start(isTrusted: boolean): void {
    this.isUp = true;
    const { kept } = this.verifiers;
    this.verifiers = this.createVerifiers();
    for (const [name, verifier] of kept) this.verifiers.inherited.set(name, verifier);
    this.connections.clear();
    this.closing.clear();
    this.disk.open(createSimLoop(this.clock, this.prng), isTrusted);
  }

  private createVerifiers(): WriteVerifiers {
    return new WriteVerifiers(() => String((this.verifierCount += 1)));
  }

  get verifier(): string | undefined {
    return this.isDmiod ? this.verifiers.get(this.disk) : undefined;
  }

  /** Performs the final sync of a stop, unless that sync is meant to fail, and then calls `exit`. */
  stop(isSynced: boolean, exit: () => void): void {
    const endIo = (): void => {
      this.verifiers.onStopped(this.disk, isSynced);
      exit();
    };
    if (isSynced)
      this.disk.submit(Object.assign(new Bio(), { op: REQ_OP.FLUSH, owner: { endIo } }));
    else endIo();
  }

  /** Closes a connection at its client's request. Returns true once its requests have ended. */
  fence(connection: SimConnection): boolean {
    const session = [...this.connections, ...this.closing].find(
      (one) => one.connection === connection,
    );
    session?.close('after draining');
    return session === undefined;
  }

  /**
   * Creates a connection with its server-side session, and returns the connection for the client to
   * use.
   */
  accept(): SimConnection {
    const connection = new SimConnection(this.clock, this.prng);
    this.connections.add(new ServerSession(this, connection, this.prng));
    return connection;
  }

  /**
   * Kills the server process, which aborts its disk requests and closes all its sockets. A power
   * cut also drops the disk's volatile cache.
   */
  crash(isPowerCut: boolean): void {
    this.isUp = false;
    if (isPowerCut) this.disk.powerCut();
    else this.disk.abortTransfers();
    for (const session of [...this.connections, ...this.closing]) session.abort();
    this.connections.clear();
    this.closing.clear();
  }
}

/** The server's end of one connection. */
export class ServerSession implements Endpoint {
  readonly connection: SimConnection;
  private readonly server: SimServer;
  private readonly prng: Prng;
  private readonly reader = new RequestReader();
  private inFlight = 0;
  private isClosing = false;
  private isClosed = false;

  constructor(server: SimServer, connection: SimConnection, prng: Prng) {
    this.server = server;
    this.connection = connection;
    this.prng = prng;
    connection.toServer.receiver = this;
  }

  /**
   * Starts each request that is now complete. NBD_CMD_DISC closes the connection after the requests
   * in flight. Input is ignored once the session is closing.
   */
  onData(bytes: Uint8Array): void {
    if (this.isClosing) return;
    for (const { header, payload } of this.reader.feed(bytes)) {
      if (header.type === COMMAND.DISC) this.close('after draining');
      else this.serve(header, payload);
      if (this.isClosing) return;
    }
  }

  /** Handles the loss of the client. Requests that were received completely are still executed. */
  onClose(_cause: ConnectionEnd): void {
    this.close('after draining');
  }

  /**
   * Stops accepting requests and closes the socket, at once or after the requests in flight. In
   * both modes those requests still execute.
   */
  close(mode: CloseMode): void {
    this.isClosing = true;
    this.server.connections.delete(this);
    if (mode === 'after draining') {
      if (!this.isClosed) this.server.closing.add(this);
      this.closeWhenIdle();
    } else {
      this.isClosed = true;
      this.connection.closeServerSide();
    }
  }

  /** Closes the socket at once because the server process has died. */
  abort(): void {
    this.isClosing = true;
    this.isClosed = true;
    this.connection.closeServerSide();
  }

  private closeWhenIdle(): void {
    if (!this.isClosing || this.inFlight > 0 || this.isClosed) return;
    this.isClosed = true;
    this.server.closing.delete(this);
    this.connection.closeServerSide();
  }

  /**
   * Submits the request to the disk, and replies on completion unless the socket has been closed.
   * Throws for an unsupported command.
   */
  private serve(header: RequestHeader, payload: Uint8Array): void {
    const op = OP_BY_COMMAND[header.type];
    if (op === undefined)
      throw new Error(`the server received the unsupported command ${header.type}`);
    const bio = new Bio();
    bio.op = op;
    bio.flags = (header.flags & COMMAND_FLAG.FUA) !== 0 ? REQ_FLAG.FUA : REQ_FLAG.NONE;
    bio.sector = header.offset / 512;
    bio.sectors = header.type === COMMAND.FLUSH ? 0 : header.lengthBytes / 512;
    const page = header.type === COMMAND.READ ? new Uint8Array(header.lengthBytes) : payload;
    if (page.length > 0) bio.setBuffer(page, 0, page.length);
    this.inFlight += 1;
    bio.owner = {
      endIo: () => {
        this.inFlight -= 1;
        if (!this.isClosed) this.reply(header, bio.error, page);
        this.closeWhenIdle();
      },
    };
    this.server.disk.submit(bio);
  }

  /**
   * Sends the reply. With structured replies, commands other than READ use either reply form at
   * random.
   */
  private reply(header: RequestHeader, errno: number, data: Uint8Array): void {
    const error =
      errno === ERRNO.EOPNOTSUPP ? NBD_ERROR.ENOTSUP : toNbdError(errno, header.type, header.flags);
    const isRead = header.type === COMMAND.READ;
    const { isStructured } = this.server.info;
    const send = (bytes: Uint8Array): void => this.connection.toClient.send(bytes);
    if (isStructured && isRead && error === 0) this.sendChunks(header, data);
    else if (isStructured && (isRead || this.prng.ratio(1, 2))) {
      if (error === 0) send(encodeChunk(header, CHUNK.NONE, true));
      else send(encodeChunk(header, CHUNK.ERROR, true, encodeErrorPayload(error)));
    } else send(encodeSimpleReply(header, error, isRead && error === 0 ? data : undefined));
  }

  /** Sends read data in one chunk, or in two chunks in reverse order. */
  private sendChunks(header: RequestHeader, data: Uint8Array): void {
    const splitOffset = data.length > 512 && this.prng.ratio(1, 3) ? 512 : 0;
    const sendChunk = (start: number, end: number, isDone: boolean): void => {
      const payload = encodeDataPayload(header.offset + start, data.subarray(start, end));
      this.connection.toClient.send(encodeChunk(header, CHUNK.OFFSET_DATA, isDone, payload));
    };
    if (splitOffset > 0) sendChunk(splitOffset, data.length, false);
    sendChunk(0, splitOffset > 0 ? splitOffset : data.length, true);
  }
}
