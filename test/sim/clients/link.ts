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

/** A request of the model that a client has to see through, on whatever connection. */
export interface ClientRequest {
  op: ClientOp;
  bio: Bio;
  /** FAST_ZERO was refused: it is asked for without. */
  avoidFastZero: boolean;
}

type LinkState = 'down' | 'talking' | 'ready' | 'leaving';

/** So long after the last trouble it may still be hung up on for holding memory. */
const GRACE_MS = 10_000;

/** One connection of a client, again and again: handshake, requests, replies, its end. */
export class ClientLink implements Peer {
  readonly name: string;
  state: LinkState = 'down';
  wire: SimWire | null = null;
  connection: SimServerConnection | null = null;
  /** Something was done to it: no wonder if it is lost. */
  isLossExpected = false;
  /** Names of the contexts agreed, by id. */
  contexts: ReadonlyMap<number, string> = new Map();
  private readonly client: SimClient;
  private negotiation: ClientNegotiation | null = null;
  private replies: ReplyChecker | null = null;
  private readonly requests = new Map<PendingCommand, ClientRequest>();
  private output: { readonly bytes: Uint8Array; at: number }[] = [];
  /** Bytes of requests so far. */
  private sentBytes = 0;
  private requestCount = 0;
  private isReadPaused = false;
  private isClosing = false;
  private faultUntilMs = 0;
  /** Until then a request of it may have waited for memory that a stuck leg has: for so much that there is no other. */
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

  get unanswered(): readonly string[] {
    return [...(this.replies?.pending.values() ?? [])].map(({ label }) => label);
  }

  get pendingRequests(): readonly ClientRequest[] {
    return [...this.requests.values()];
  }

  // --- its life

  connect(): void {
    const { frontend } = this.client;
    const { host, clock, prng } = frontend;
    if (host === null || this.state !== 'down') return;
    const wire = new SimWire(clock, prng);
    this.state = 'talking';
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

  /** The server has closed. That is right only behind the last answer. */
  onEnd(): void {
    const { frontend } = this.client;
    const isFullyAnswered = this.replies?.hasPartialReply !== true && this.inFlightCount === 0;
    if (frontend.isShuttingDown) this.isLossExpected = true;
    if (this.state === 'leaving' && !isFullyAnswered && !this.isLossExpected)
      failBadReply(this.name, `closed without an answer to ${this.unanswered.join(', ')}`);
    if (this.state === 'leaving') this.isLossExpected = true;
    this.onClosed();
  }

  onLost(): void {
    this.onClosed();
  }

  /** All of it is gone with the daemon. */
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

  private onNegotiated(negotiation: ClientNegotiation): void {
    this.negotiation = null;
    this.contexts = negotiation.contexts;
    this.state = 'ready';
    const { frontend } = this.client;
    if (this.connection !== null) frontend.onConnected(this.connection);
    this.client.dispatch();
  }

  private onClosed(): void {
    const { frontend } = this.client;
    if (this.state === 'down') return;
    frontend.log(() => `${this.name} is over, ${this.inFlightCount} unanswered`);
    const nowMs = frontend.clock.nowMs();
    if (!this.isLossExpected && !frontend.isShuttingDown && nowMs > this.faultUntilMs + GRACE_MS)
      failUnexpectedDisconnect(this.name, this.connection?.failure ?? 'nobody knows why');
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

  /** Has it asked for so many bytes at once? A status takes more than that. */
  hasLargeRequest(bytes: number): boolean {
    for (const { head } of this.replies?.pending.values() ?? [])
      if (head.lengthBytes >= bytes || head.type === COMMAND.BLOCK_STATUS) return true;
    return false;
  }

  // --- trouble it is given, or makes

  /** Until then whatever happens to it is the network's doing. */
  markFaulty(ms: number): void {
    const { frontend } = this.client;
    const untilMs = frontend.clock.nowMs() + ms;
    this.faultUntilMs = Math.max(this.faultUntilMs, untilMs);
    frontend.faultUntilMs = Math.max(frontend.faultUntilMs, untilMs);
  }

  /** Takes nothing for a while. */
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

  /** Says goodbye, or only closes its half: all that it has asked is still to be answered. */
  disconnect(sendsDisc: boolean): void {
    if (this.state !== 'ready') return;
    this.state = 'leaving';
    if (sendsDisc) this.sendRequest({ type: COMMAND.DISC, flags: 0, offset: 0, lengthBytes: 0 });
    else {
      this.isClosing = true;
      this.writeOutput();
    }
  }

  // --- asking

  send(bytes: Uint8Array): void {
    this.output.push({ bytes, at: 0 });
    this.writeOutput();
  }

  /** Asks for what the model knows of. */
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
    // What it had to wait for before is nobody's fault but its connections'.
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
    frontend.log(() => `${this.name} asks ${String(op)}, flags ${flags}`);
  }

  /** The daemon refused it, or has done it, well or not. */
  private onReply(request: ClientRequest, error: number): void {
    const { frontend } = this.client;
    frontend.replyingLink = this;
    if (error === NBD_ERROR.ESHUTDOWN && frontend.isShuttingDown) {
      frontend.sim.markNeverExecuted(request.op);
      this.client.retry(request, request.avoidFastZero);
    } else if (error === NBD_ERROR.ENOTSUP) {
      // proto.md "NBD_CMD_FLAG_FAST_ZERO": then nothing has changed.
      frontend.sim.markNeverExecuted(request.op);
      this.client.retry(request, true);
    } else {
      request.bio.error = error;
      request.op.endIo(request.bio);
    }
  }

  private toCommand({ op, avoidFastZero }: ClientRequest): { type: number; flags: number } {
    const { style } = this;
    const { prng } = this.client.frontend;
    let flags = 0;
    if ((op.flags & REQ_FLAG.FUA) !== 0) flags |= COMMAND_FLAG.FUA;
    // "FUA" is taken with every command, also where it means nothing.
    if (!op.isWrite && prng.ratio(1, 10)) flags |= COMMAND_FLAG.FUA;
    switch (op.op) {
      case REQ_OP.READ:
        if (style !== REPLY_STYLE.SIMPLE && prng.ratio(1, 3)) flags |= COMMAND_FLAG.DF;
        return { type: COMMAND.READ, flags };
      case REQ_OP.WRITE:
        if (style === REPLY_STYLE.EXTENDED) flags |= COMMAND_FLAG.PAYLOAD_LEN;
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

  /** Bytes of the first and last sector that are not asked for: of each the pair that tells it is left. */
  private pickUnalignedEdges(bytes: number): readonly [number, number] {
    const { frontend } = this.client;
    const { prng } = frontend;
    if (!frontend.config.hasByteReads || prng.ratio(2, 3)) return [0, 0];
    const maxSkip = SECTOR_SIZE - PAIR_BYTES;
    if (bytes > SECTOR_SIZE) return [prng.below(maxSkip + 1), prng.below(maxSkip + 1)];
    const headSkip = prng.below(maxSkip + 1);
    return [headSkip, prng.below(maxSkip - headSkip + 1)];
  }

  /** Sends a request; of DISC nothing is awaited. */
  sendRequest(
    fields: Pick<RequestHeader, 'type' | 'flags' | 'offset' | 'lengthBytes'>,
    overrides: Partial<Omit<PendingCommand, 'head' | 'streamEndOffset'>> = {},
    payload: Uint8Array = new Uint8Array(0),
  ): PendingCommand {
    const { prng } = this.client.frontend;
    this.requestCount += 1;
    // Of 53 bits, so that it is a number.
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
      // There is room for another.
      this.client.dispatch();
    };
    if (head.type !== COMMAND.DISC) this.replies?.add(pending);
    this.send(message);
    return pending;
  }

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

/** (tag, sector), again and again: model/content.ts. */
const PAIR_BYTES = 8;

/** Sectors are judged whole: what was not asked for of the first and the last is as the rest of them. */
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
  // All sectors begin with a pair, so the last pair of what was asked for fits everywhere behind it.
  for (let i = bytes - tailSkip; i < bytes; i += 1)
    copyPatternByte(i, bytes - tailSkip - PAIR_BYTES);
}
