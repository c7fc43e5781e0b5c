/*
 * A promise-based NBD client for transfers. Unlike the client of a remote leg (core/remote), it
 * never reconnects or repeats a request: a transfer fails, and the next run resumes it.
 */

import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Discovery, ServerInfo } from '../../../core/nbd/client-handshake.ts';
import { REPLY_FRAME, REPLY_KIND, ReplyFramer } from '../../../core/nbd/client-replies.ts';
import { ALLOCATION, COMMAND, getConstantName, NBD_ERROR, SIZE } from '../../../core/nbd/proto.ts';
import type { NbdUri } from '../../../core/nbd/uri.ts';
import { RequestHeader, writeRequest } from '../../../core/nbd/wire.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { ByteRange } from '../../../core/control/snapshots.ts';
import {
  connectNbd,
  describeSocketError,
  type NbdConnection,
} from '../../../daemon/nbd/remote/connect.ts';
import type { RemoteSocket } from '../../../daemon/nbd/remote/socket.ts';
import { BLOCK_BYTES, WINDOW_BYTES } from './plan.ts';
import { addRange, getEnd, intersect, spanRanges, toRange, unite } from './ranges.ts';

/** Data that arrives together with a header has to be copied, so headers get a small buffer. */
const HEADER_BUFFER_BYTES = 20 * 1024;
/** dmiod lists 64 extents in a reply, which is enough for any query of this size. */
const MIN_QUERY_BYTES = 64 * BLOCK_BYTES;
const QUERY_FAN_OUT = 16;
const TICK_MS = 1000;
/** A slower server counts as silent, so that a trickle cannot keep a transfer alive. */
const MIN_BYTES_PER_SECOND = 2048;
const CLOSED_CODES = ['', 'ECONNRESET', 'EPIPE'];

interface Request extends ByteRange {
  readonly type: number;
  /** The destination of a READ. */
  readonly buffer?: Uint8Array;
  /** Receives the extents of a BLOCK_STATUS. */
  readonly onExtent?: (lengthBytes: number, flags: number) => void;
}

interface PendingRequest extends Request {
  readonly resolve: () => void;
  readonly reject: (error: ControlError) => void;
  receivedBytes: number;
  error: number;
}

/** The server has answered a request with EIO. The connection is still usable. */
export class RemoteIoError extends ControlError {}

/** One connection to an export. Every method rejects with a ControlError if the request fails. */
export class NbdClient {
  readonly sizeBytes: number;
  /** The export and its server, for messages. */
  private readonly subject: string;
  private readonly contextId: number | null;
  private readonly socket: RemoteSocket;
  private readonly framer: ReplyFramer;
  private readonly headerBuffer = new Uint8Array(HEADER_BUFFER_BYTES);
  private readonly pending = new Map<number, PendingRequest>();
  private nextCookie = 1;
  /** The part of a READ's buffer that the data of the current reply has yet to fill. */
  private destination: Uint8Array | null = null;
  private failure: ControlError | null = null;
  private silentTicks = 0;
  /** The bytes of the export that replies have covered since `silentTicks` was last reset. */
  private progressBytes = 0;
  private readonly timer: NodeJS.Timeout;

  /**
   * Connects to an export. The connection fails if requests are outstanding for the URI's timeout
   * while the server answers at less than MIN_BYTES_PER_SECOND.
   * @throws ControlError with code `io`
   */
  static async connect(uri: NbdUri, discovery?: Discovery): Promise<NbdClient> {
    try {
      return new NbdClient(
        uri,
        await connectNbd(uri, uri.timeoutMs, undefined, discovery).connected,
      );
    } catch (error) {
      const reason = (error as Error).message;
      throw new ControlError('io', `cannot connect to ${describeExport(uri)}: ${reason}`);
    }
  }

  private constructor(uri: NbdUri, { socket, serverInfo }: NbdConnection) {
    this.sizeBytes = serverInfo.sizeBytes;
    this.subject = describeExport(uri, serverInfo);
    this.contextId = serverInfo.allocationId ?? null;
    this.socket = socket;
    this.framer = new ReplyFramer(serverInfo.isStructured);
    socket.setListener({
      onData: (bytes, count) => this.onData(bytes, count),
      onEnd: (code) =>
        this.fail(CLOSED_CODES.includes(code) ? 'the server closed it' : describeSocketError(code)),
      getBuffer: () => this.destination ?? this.headerBuffer,
    });
    // Count ticks instead of time, so that the time during which this process was stopped is ignored.
    this.timer = setInterval(() => {
      const seconds = uri.timeoutMs / 1000;
      this.silentTicks += 1;
      if (this.pending.size === 0 || this.progressBytes >= MIN_BYTES_PER_SECOND * seconds) {
        this.silentTicks = 0;
        this.progressBytes = 0;
      }
      if (this.silentTicks * TICK_MS < uri.timeoutMs + TICK_MS) return;
      const problem = this.progressBytes === 0 ? 'no response' : 'almost no progress';
      this.fail(`${problem} within ${seconds} s`);
    }, TICK_MS).unref();
  }

  read(buffer: Uint8Array, offsetBytes: number): Promise<void> {
    return this.send({ type: COMMAND.READ, offsetBytes, lengthBytes: buffer.length, buffer });
  }

  write(buffer: Uint8Array, offsetBytes: number): Promise<void> {
    return this.send({ type: COMMAND.WRITE, offsetBytes, lengthBytes: buffer.length }, buffer);
  }

  zero(range: ByteRange): Promise<void> {
    return this.send({ ...range, type: COMMAND.WRITE_ZEROES });
  }

  flush(): Promise<void> {
    return this.send({ type: COMMAND.FLUSH, offsetBytes: 0, lengthBytes: 0 });
  }

  /** Returns the parts of `ranges` that base:allocation does not report as zeros. */
  listData(ranges: readonly ByteRange[]): Promise<ByteRange[]> {
    return this.listExtents(ranges, (flags) => (flags & ALLOCATION.ZERO) === 0);
  }

  /**
   * Returns the parts of `ranges` whose flags in the connection's metadata context satisfy
   * `isWanted`, widened to whole blocks. Returns all of `ranges` if the server has not agreed to the
   * context.
   */
  async listExtents(
    ranges: readonly ByteRange[],
    isWanted: (flags: number) => boolean,
  ): Promise<ByteRange[]> {
    if (this.contextId === null) return [...ranges];
    const found: ByteRange[][] = [];
    // Each query extends across the gaps between the ranges, so that one reply can cover many.
    let queries = spanRanges(ranges, WINDOW_BYTES);
    const ask = async (query: ByteRange): Promise<ByteRange> => {
      const extents: ByteRange[] = [];
      let position = query.offsetBytes;
      const onExtent = (lengthBytes: number, flags: number): void => {
        // Whole blocks bound the length of the list.
        const start = position - (position % BLOCK_BYTES);
        position += lengthBytes;
        if (isWanted(flags))
          addRange(extents, start, Math.ceil(position / BLOCK_BYTES) * BLOCK_BYTES);
      };
      await this.send({ ...query, type: COMMAND.BLOCK_STATUS, onExtent });
      if (extents.length > 0) found.push(extents);
      return toRange(position, getEnd(query));
    };
    // A reply may end early. The rest is asked for in smaller pieces, all at once, so that the number
    // of round trips does not grow with the number of extents.
    for (let pieceBytes = WINDOW_BYTES; queries.length > 0;) {
      const unanswered = unite(await Promise.all(queries.map(ask)), []);
      pieceBytes = Math.max(MIN_QUERY_BYTES, pieceBytes / QUERY_FAN_OUT);
      queries = spanRanges(intersect(unanswered, ranges), pieceBytes);
    }
    return intersect(unite(found.flat(), []), ranges);
  }

  close(): void {
    if (this.failure === null) this.writeHeader({ ...toRange(0, 0), type: COMMAND.DISC }, 0);
    this.fail('it has been closed');
  }

  private send(request: Request, payload?: Uint8Array): Promise<void> {
    if (this.failure !== null) return Promise.reject(this.failure);
    return new Promise((resolve, reject) => {
      const cookie = this.nextCookie;
      this.nextCookie = (cookie + 1) >>> 0;
      this.pending.set(cookie, { ...request, resolve, reject, receivedBytes: 0, error: 0 });
      this.writeHeader(request, cookie);
      if (payload !== undefined) this.socket.write(payload);
    });
  }

  private writeHeader({ type, offsetBytes, lengthBytes }: Request, cookie: number): void {
    const fields = { type, offset: offsetBytes, lengthBytes, cookieLow: cookie };
    const bytes = new Uint8Array(SIZE.REQUEST);
    writeRequest(new DataView(bytes.buffer), 0, Object.assign(new RequestHeader(), fields));
    this.socket.write(bytes);
  }

  private onData(bytes: Uint8Array, count: number): void {
    const { framer } = this;
    for (let at = 0; at < count && this.failure === null;) {
      const { destination } = this;
      if (destination === null) {
        at = framer.feed(bytes, at, count);
        if (framer.state === REPLY_FRAME.REPLY) this.onReply();
        if (framer.state === REPLY_FRAME.DEAD) this.fail(`protocol error: ${framer.failure}`);
        continue;
      }
      const taken = Math.min(count - at, destination.length);
      if (bytes !== destination) destination.set(bytes.subarray(at, at + taken));
      at += taken;
      this.progressBytes += taken;
      framer.onDataConsumed(taken);
      this.destination = taken < destination.length ? destination.subarray(taken) : null;
      if (this.destination === null && framer.isLast) this.complete();
    }
  }

  private onReply(): void {
    const { framer } = this;
    const request = this.pending.get(framer.cookieLow);
    if (request === undefined) {
      framer.kill('reply to an unknown request');
      return;
    }
    const { kind, lengthBytes } = framer;
    request.error ||= framer.error;
    if (kind === REPLY_KIND.SIMPLE && framer.error === 0) this.destination = request.buffer ?? null;
    if (kind === REPLY_KIND.DATA || kind === REPLY_KIND.HOLE) {
      const start = framer.offset - request.offsetBytes;
      const part = request.buffer?.subarray(start, start + lengthBytes);
      const isExcess = request.receivedBytes + lengthBytes > request.lengthBytes;
      if (start < 0 || part?.length !== lengthBytes || isExcess) {
        framer.kill('data outside the requested range');
        return;
      }
      if (kind === REPLY_KIND.DATA) this.destination = part;
      else {
        request.receivedBytes += part.fill(0).length;
        this.progressBytes += lengthBytes;
      }
    }
    if (kind === REPLY_KIND.EXTENT && framer.contextId === this.contextId) {
      if (lengthBytes % SECTOR_SIZE !== 0) {
        framer.kill('an extent does not consist of whole sectors');
        return;
      }
      // Ignore what lies beyond the query, so that a server cannot make the list grow without bound.
      const coveredBytes = Math.min(lengthBytes, request.lengthBytes - request.receivedBytes);
      if (coveredBytes > 0) request.onExtent?.(coveredBytes, framer.flags);
      request.receivedBytes += coveredBytes;
    }
    request.receivedBytes += this.destination?.length ?? 0;
    const isComplete = framer.isLast && this.destination === null;
    framer.accept(this.destination?.length ?? 0);
    if (isComplete) this.complete();
  }

  private complete(): void {
    const { cookieLow } = this.framer;
    const request = this.pending.get(cookieLow);
    if (request === undefined) return;
    const { type, error, receivedBytes, lengthBytes, offsetBytes } = request;
    const isShort =
      type === COMMAND.READ
        ? receivedBytes !== lengthBytes
        : type === COMMAND.BLOCK_STATUS && receivedBytes === 0;
    if (error === 0 && isShort) {
      this.fail('protocol error: incomplete reply');
      return;
    }
    this.pending.delete(cookieLow);
    if (type !== COMMAND.READ)
      this.progressBytes += type === COMMAND.BLOCK_STATUS ? receivedBytes : lengthBytes;
    if (error === 0) {
      request.resolve();
      return;
    }
    const what = `${getConstantName(COMMAND, type)} at byte ${offsetBytes} of ${this.subject}`;
    const code = error === NBD_ERROR.ENOSPC ? 'no-space' : 'io';
    const Failure = error === NBD_ERROR.EIO ? RemoteIoError : ControlError;
    request.reject(new Failure(code, `${what} failed with ${getConstantName(NBD_ERROR, error)}`));
  }

  private fail(reason: string): void {
    this.failure ??= new ControlError('io', `lost the connection to ${this.subject}: ${reason}`);
    clearInterval(this.timer);
    this.socket.destroy();
    for (const { reject } of this.pending.values()) reject(this.failure);
    this.pending.clear();
  }
}

/** Returns a phrase such as "data@mon on backup.example.org". */
export function describeExport({ address, exportName }: NbdUri, info?: ServerInfo): string {
  const server = address.kind === 'unix' ? address.path : address.host;
  return `${info?.canonicalName ?? exportName} on ${server}`;
}
