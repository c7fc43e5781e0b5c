/*
 * One connection of a simulated NBD client. It translates the simulator's requests (`ClientOp`)
 * into NBD commands, and fails the run if the server closes the connection without a reason.
 * `ReplyChecker` validates the replies against proto.md, the NBD specification.
 *
 * An attempt is one transmission of a request. A connection pins memory if the server holds buffers
 * for it that are released only when the client reads replies or sends a payload.
 */

import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { REPLY_STYLE, type ReplyStyle } from '../../../core/nbd/chunk.ts';
import { COMMAND, COMMAND_FLAG, NBD_ERROR, SIZE } from '../../../core/nbd/proto.ts';
import { RequestHeader, writeExtendedRequest, writeRequest } from '../../../core/nbd/wire.ts';
import { concatBytes } from '../../support/util/hex.ts';
import { failUnexpectedDisconnect } from '../checkers/c3-client-isolation.ts';
import { failBadReply } from '../checkers/c1-answered-once.ts';
import type { ClientOp } from '../model/client-op.ts';
import type { SimClient } from './client.ts';
import type { SimServerConnection } from './server-connection.ts';
import { ReplyChecker, type PendingCommand } from './reply-checker.ts';
import { ClientNegotiation } from './negotiation.ts';
import { SimWire, type Peer } from './wire.ts';

/** A request that the client must complete, retrying on any connection if necessary. */
export interface ClientRequest {
  op: ClientOp;
  bio: Bio;
  /** Set after the server has rejected FAST_ZERO, so that the retry omits that flag. */
  avoidFastZero: boolean;
}

type LinkState = 'down' | 'negotiating' | 'ready' | 'disconnecting';

/**
 * For this long after a network fault, the server may still drop the connection for pinning memory.
 */
const GRACE_MS = 10_000;

/** The client's end of one connection. The same link is reused for each reconnect. */
export class ClientLink implements Peer {
  readonly name: string;
  state: LinkState = 'down';
  wire: SimWire | null = null;
  connection: SimServerConnection | null = null;
  /** Whether an injected fault or an orderly close explains the loss of this connection. */
  isLossExpected = false;
  /** The names of the negotiated metadata contexts, by ID. */
  contexts: ReadonlyMap<number, string> = new Map();
  private readonly client: SimClient;
  private negotiation: ClientNegotiation | null = null;
  private replies: ReplyChecker | null = null;
  private readonly requests = new Map<PendingCommand, ClientRequest>();
  private output: { readonly bytes: Uint8Array; at: number }[] = [];
  /** The number of request bytes queued on this connection so far, excluding the handshake. */
  private sentBytes = 0;
  private requestCount = 0;
  private isReadPaused = false;
  private isClosing = false;
  private faultUntilMs = 0;
  /**
   * The time until which a request may have waited for buffer memory that a stuck leg still holds.
   */
  memoryStallUntilMs = 0;

  constructor(client: SimClient, index: number) {
    this.client = client;
    this.name = `client ${client.index} connection ${index}`;
  }

  get style(): ReplyStyle {
    return this.client.config.style;
  }

  get inFlightCount(): number {
    return this.replies?.pending.size ?? 0;
  }

  /** The descriptions of all commands that await a reply, for failure messages. */
  get unanswered(): readonly string[] {
    return [...(this.replies?.pending.values() ?? [])].map(({ label }) => label);
  }

  /**
   * The unanswered requests that the reference model tracks. Commands sent directly with
   * `sendRequest` are not included.
   */
  get pendingRequests(): readonly ClientRequest[] {
    return [...this.requests.values()];
  }

  // --- Connection lifecycle

  /**
   * Opens a new connection and starts the handshake. Does nothing if no daemon runs or the link is
   * not down.
   */
  connect(): void {
    const { frontend } = this.client;
    const { host, clock, prng } = frontend;
    if (host === null || this.state !== 'down') return;
    const wire = new SimWire(clock, prng);
    this.state = 'negotiating';
    this.wire = wire;
    this.isLossExpected = false;
    this.sentBytes = 0;
    this.output = [];
    const { config } = this.client;
    this.negotiation = new ClientNegotiation(config, (bytes) => this.send(bytes));
    this.replies = new ReplyChecker(this.name, config.style);
    wire.toServer.onWritable = (): void => this.writeOutput();
    this.connection = host.accept(wire);
    wire.clientEnd = this;
    frontend.log(() => `${this.name} connects`);
  }

  /**
   * Passes server bytes to the handshake or the reply checker, and returns the number consumed,
   * which is 0 while reading is paused. Resets the connection if the server refuses the handshake.
   */
  onData(bytes: Uint8Array): number {
    if (this.isReadPaused) return 0;
    if (this.negotiation === null) {
      this.replies?.read(bytes);
      return bytes.length;
    }
    this.negotiation.read(bytes);
    if (this.negotiation.outcome === 'ready') this.onNegotiated(this.negotiation);
    else if (this.negotiation.outcome === 'refused') {
      this.isLossExpected = true;
      this.wire?.reset();
    }
    return bytes.length;
  }

  /**
   * Handles end of file from the server, and then calls `onClosed`. If the client had started an
   * orderly disconnect, the server must have answered all requests by now. Otherwise the run fails,
   * unless a shutdown or an injected fault explains the missing reply.
   */
  onEnd(): void {
    const { frontend } = this.client;
    const isFullyAnswered = this.replies?.hasPartialReply !== true && this.inFlightCount === 0;
    if (frontend.isShuttingDown) this.isLossExpected = true;
    if (this.state === 'disconnecting' && !isFullyAnswered && !this.isLossExpected)
      failBadReply(this.name, `closed without an answer to ${this.unanswered.join(', ')}`);
    if (this.state === 'disconnecting') this.isLossExpected = true;
    this.onClosed();
  }

  onLost(): void {
    this.onClosed();
  }

  /** Clears all connection state without retrying any request. */
  reset(): void {
    this.state = 'down';
    this.wire = null;
    this.connection = null;
    this.negotiation = null;
    this.replies = null;
    this.requests.clear();
    this.output = [];
    this.isReadPaused = false;
    this.isClosing = false;
    this.faultUntilMs = 0;
    this.memoryStallUntilMs = 0;
  }

  /**
   * Makes the link ready, registers the connection with the simulation, and sends queued requests.
   */
  private onNegotiated(negotiation: ClientNegotiation): void {
    this.negotiation = null;
    this.contexts = negotiation.contexts;
    this.state = 'ready';
    const { frontend } = this.client;
    if (this.connection !== null) frontend.onConnected(this.connection);
    this.client.dispatch();
  }

  /**
   * Checks that the close was expected, retries the unanswered requests and schedules a reconnect.
   * The simulation keeps tracking the old attempts, because the server may still execute them.
   */
  private onClosed(): void {
    const { frontend } = this.client;
    if (this.state === 'down') return;
    frontend.log(() => `${this.name} is closed, ${this.inFlightCount} unanswered`);
    const nowMs = frontend.clock.nowMs();
    if (!this.isLossExpected && !frontend.isShuttingDown && nowMs > this.faultUntilMs + GRACE_MS)
      failUnexpectedDisconnect(this.name, this.connection?.failure ?? 'unknown reason');
    const { connection, wire } = this;
    const unanswered = [...this.requests];
    this.reset();
    wire?.reset();
    for (const [pending, request] of unanswered) {
      if (connection !== null) frontend.addOrphan(request.op, connection, pending.streamEndOffset);
      this.client.retry(request, false);
    }
    if (connection !== null) frontend.onDisconnected(connection);
    this.client.reconnect(this);
  }

  /**
   * Returns whether a request of at least `bytes` is in flight. BLOCK_STATUS always counts, because
   * its reply needs a large buffer.
   */
  hasLargeRequest(bytes: number): boolean {
    for (const { head } of this.replies?.pending.values() ?? [])
      if (head.lengthBytes >= bytes || head.type === COMMAND.BLOCK_STATUS) return true;
    return false;
  }

  // --- Faults

  /**
   * Attributes delays and disconnects during the next `ms` milliseconds to an injected network
   * fault.
   */
  markFaulty(ms: number): void {
    const { frontend } = this.client;
    const untilMs = frontend.clock.nowMs() + ms;
    this.faultUntilMs = Math.max(this.faultUntilMs, untilMs);
    frontend.faultUntilMs = Math.max(frontend.faultUntilMs, untilMs);
  }

  /** Stops reading replies for `ms` milliseconds. */
  pauseReading(ms: number): void {
    const { wire, client } = this;
    if (wire === null) return;
    this.markFaulty(ms);
    this.isReadPaused = true;
    client.frontend.clock.schedule(ms * 1000, () => {
      if (this.wire !== wire) return;
      this.isReadPaused = false;
      wire.toClient.resume();
    });
  }

  /**
   * Sends NBD_CMD_DISC or half-closes the socket. In both cases the server must still answer all
   * earlier requests. Does nothing unless the link is ready.
   */
  disconnect(sendsDisc: boolean): void {
    if (this.state !== 'ready') return;
    this.state = 'disconnecting';
    if (sendsDisc) this.sendRequest({ type: COMMAND.DISC, flags: 0, offset: 0, lengthBytes: 0 });
    else {
      this.isClosing = true;
      this.writeOutput();
    }
  }

  // --- Sending requests

  send(bytes: Uint8Array): void {
    this.output.push({ bytes, at: 0 });
    this.writeOutput();
  }

  /** Sends a request that the reference model tracks. */
  submit(request: ClientRequest): void {
    const { op, bio } = request;
    const { frontend } = this.client;
    const memory = op.sectors > 0 && bio.vecCount > 0 ? bio.ownVec(0).page : null;
    const bytes = op.sectors * SECTOR_SIZE;
    const { type, flags } = this.toCommand(request);
    const isRead = type === COMMAND.READ;
    const [headSkip, tailSkip] = isRead ? this.pickUnalignedEdges(bytes) : [0, 0];
    const length = bytes - headSkip - tailSkip;
    if (this.connection !== null) op.origin = this.connection.origin;
    // Measure latency from now, so that time spent in the client's queue does not count as latency
    // of the daemon.
    op.submittedMs = frontend.clock.nowMs();
    const pending = this.sendRequest(
      { type, flags, offset: op.sector * SECTOR_SIZE + headSkip, lengthBytes: length },
      {
        label: String(op),
        data: isRead && memory !== null ? memory.subarray(headSkip, headSkip + length) : null,
        onDone: (error) => {
          this.requests.delete(pending);
          if (error === 0 && isRead && memory !== null)
            fillSkippedEdges(memory, headSkip, tailSkip, bytes);
          this.onReply(request, error);
        },
      },
      type === COMMAND.WRITE && memory !== null ? memory.slice(0, bytes) : undefined,
    );
    this.requests.set(pending, request);
    frontend.log(() => `${this.name} sends ${String(op)}, flags ${flags}`);
  }

  /** Completes the request, or retries it if the server rejected it without executing it. */
  private onReply(request: ClientRequest, error: number): void {
    const { frontend } = this.client;
    frontend.replyingLink = this;
    if (error === NBD_ERROR.ESHUTDOWN && frontend.isShuttingDown) {
      frontend.sim.markNeverExecuted(request.op);
      this.client.retry(request, request.avoidFastZero);
    } else if (error === NBD_ERROR.ENOTSUP) {
      // Treat a fast zero request that failed with ENOTSUP as never executed, because the data must
      // be unchanged (proto.md, NBD_CMD_FLAG_FAST_ZERO). Retry without the flag.
      frontend.sim.markNeverExecuted(request.op);
      this.client.retry(request, true);
    } else {
      request.bio.error = error;
      request.op.endIo(request.bio);
    }
  }

  /** Returns the NBD command for a request, with random optional flags. */
  private toCommand({ op, avoidFastZero }: ClientRequest): { type: number; flags: number } {
    const { style } = this;
    const { prng } = this.client.frontend;
    let flags = 0;
    if ((op.flags & REQ_FLAG.FUA) !== 0) flags |= COMMAND_FLAG.FUA;
    // Sometimes set FUA on a request that is not a write, because the server must accept the flag
    // on every command, even where it has no effect.
    if (!op.isWrite && prng.ratio(1, 10)) flags |= COMMAND_FLAG.FUA;
    switch (op.op) {
      case REQ_OP.READ:
        if (style !== REPLY_STYLE.SIMPLE && prng.ratio(1, 3)) flags |= COMMAND_FLAG.DF;
        return { type: COMMAND.READ, flags };
      case REQ_OP.WRITE:
        // libnbd sets PAYLOAD_LEN, and QEMU does not.
        if (style === REPLY_STYLE.EXTENDED && op.sector % 2 === 0)
          flags |= COMMAND_FLAG.PAYLOAD_LEN;
        return { type: COMMAND.WRITE, flags };
      case REQ_OP.WRITE_ZEROES:
        if (prng.ratio(1, 3)) flags |= COMMAND_FLAG.NO_HOLE;
        if (!avoidFastZero && prng.ratio(1, 4)) flags |= COMMAND_FLAG.FAST_ZERO;
        return { type: COMMAND.WRITE_ZEROES, flags };
      case REQ_OP.DISCARD:
        return { type: COMMAND.TRIM, flags };
      case REQ_OP.FLUSH:
        return { type: COMMAND.FLUSH, flags };
    }
  }

  /**
   * Returns how many bytes to cut off the start and the end of a READ to make it unaligned. At
   * least `PAIR_BYTES` of each sector remain, so that its content can be identified. Usually
   * returns [0, 0], and always does unless the run's `hasByteReads` option is set.
   */
  private pickUnalignedEdges(bytes: number): readonly [number, number] {
    const { frontend } = this.client;
    const { prng } = frontend;
    if (!frontend.config.hasByteReads || prng.ratio(2, 3)) return [0, 0];
    const maxSkip = SECTOR_SIZE - PAIR_BYTES;
    if (bytes > SECTOR_SIZE) return [prng.below(maxSkip + 1), prng.below(maxSkip + 1)];
    const headSkip = prng.below(maxSkip + 1);
    return [headSkip, prng.below(maxSkip - headSkip + 1)];
  }

  /** Encodes and sends a request and, unless it is DISC, registers it as awaiting a reply. */
  sendRequest(
    fields: Pick<RequestHeader, 'type' | 'flags' | 'offset' | 'lengthBytes'>,
    overrides: Partial<Omit<PendingCommand, 'head' | 'streamEndOffset'>> = {},
    payload: Uint8Array = new Uint8Array(0),
  ): PendingCommand {
    const { prng } = this.client.frontend;
    this.requestCount += 1;
    // The cookie has 53 bits, so that a JavaScript number represents it exactly.
    const cookie = { cookieHigh: prng.u32() % 2 ** 21, cookieLow: this.requestCount };
    const head = Object.assign(new RequestHeader(), fields, cookie);
    const isExtended = this.style === REPLY_STYLE.EXTENDED;
    const bytes = new Uint8Array(isExtended ? SIZE.EXTENDED_REQUEST : SIZE.REQUEST);
    (isExtended ? writeExtendedRequest : writeRequest)(new DataView(bytes.buffer), 0, head);
    const message = concatBytes(bytes, payload);
    this.sentBytes += message.length;
    const pending: PendingCommand = {
      head,
      label: `command ${head.type} ${head.offset}+${head.lengthBytes}`,
      contexts: [],
      effectBytes: head.lengthBytes,
      data: null,
      onDone: (): void => undefined,
      onExtent: (): void => undefined,
      ...overrides,
      streamEndOffset: this.sentBytes,
    };
    const onReply = pending.onDone.bind(pending);
    pending.onDone = (error: number): void => {
      onReply(error);
      // Dispatch waiting requests, because the reply has freed a place in the queue.
      this.client.dispatch();
    };
    if (head.type !== COMMAND.DISC) this.replies?.add(pending);
    this.send(message);
    return pending;
  }

  /**
   * Writes as many queued bytes as the socket accepts. If a half-close was requested, performs it
   * after the last byte.
   */
  private writeOutput(): void {
    const { wire } = this;
    if (wire === null) return;
    for (let chunk = this.output[0]; chunk !== undefined; chunk = this.output[0]) {
      chunk.at += wire.toServer.write(chunk.bytes, chunk.at, chunk.bytes.length);
      if (chunk.at < chunk.bytes.length) return;
      this.output.shift();
    }
    if (this.isClosing) wire.toServer.end();
  }
}

/**
 * A simulated sector is filled with repetitions of one pair of 32-bit words: the tag that
 * identifies the write, and the sector number (model/content.ts).
 */
const PAIR_BYTES = 8;

/**
 * Fills the bytes that an unaligned READ skipped by repeating the adjacent pair, because the
 * checkers verify whole sectors.
 */
function fillSkippedEdges(
  memory: Uint8Array,
  headSkip: number,
  tailSkip: number,
  bytes: number,
): void {
  const copyPatternByte = (offset: number, from: number): void => {
    const first = from + ((offset - from) % PAIR_BYTES);
    memory[offset] = memory[first < from ? first + PAIR_BYTES : first] ?? 0;
  };
  for (let i = 0; i < headSkip; i += 1) copyPatternByte(i, headSkip);
  // Fill the unread tail of the sector by repeating the last eight bytes that were read. This works
  // because the eight-byte pairs of the data pattern are aligned within a sector.
  for (let i = bytes - tailSkip; i < bytes; i += 1)
    copyPatternByte(i, bytes - tailSkip - PAIR_BYTES);
}
