import { IoOrigin, nextSerial } from '../../../core/block/buffer-ref.ts';
import { Export } from '../../../core/export/export.ts';
import type { ServedExport } from '../../../core/export/served-export.ts';
import { Session } from '../../../core/export/session.ts';
import type { SessionStream } from '../../../core/export/stream.ts';
import { ServerHandshake, type ByteSink } from '../../../core/nbd/handshake.ts';
import { noIoAfterCloseChecker } from '../checkers/c2-no-io-after-close.ts';
import { fail } from '../checkers/checker.ts';
import type { ExportHost } from './export-host.ts';
import type { Peer, SimWire } from './wire.ts';

/** Bytes that wait for the socket: of a handshake, or lent by the session until they are with the kernel. */
interface OutputChunk {
  readonly bytes: Uint8Array;
  offset: number;
  readonly end: number;
}

/** The kernel takes its time to say that bytes are sent, in microseconds. */
const MAX_SEND_LATENCY_US = 60;
/** Replies in one write, at most. */
const MAX_REPLIES_PER_WRITE = 64;

/**
 * The daemon's end of a connection: core's handshake and session, moved by a simulated socket as
 * daemon/net and daemon/uring move them. Bytes of replies are read when the socket takes them, not
 * when they are given; payload goes straight into the arena.
 */
export class SimServerConnection implements SessionStream, ByteSink, Peer {
  /** Whom the model thinks of where the core has an Issuer of its own. */
  readonly origin = new IoOrigin();
  session: Session | null = null;
  /** Bytes of the client's that the session has had: requests that end behind them were never here. */
  consumedBytes = 0;
  /** Counts what the client takes and gives; stands still when it does neither. */
  activity = 0;
  /** The serials between which that Issuer was born. */
  serialBefore = 0;
  serialAfter = 0;
  /** Closed, dropped or lost: nothing more is taken from it. */
  isClosed = false;
  /** Why the core hung up; null: it has not. */
  failure: string | null = null;
  private readonly host: ExportHost;
  private readonly wire: SimWire;
  private readonly handshake: ServerHandshake<ServedExport>;
  private readonly output: OutputChunk[] = [];
  private repliesInFlight = 0;
  private isSendCompletionPending = false;
  private isFlushScheduled = false;
  private isInputEnded = false;
  /** Its client has hung up, seen or not. */
  private isHungUp = false;
  private isClosing = false;

  constructor(host: ExportHost, wire: SimWire) {
    this.host = host;
    this.wire = wire;
    wire.serverEnd = this;
    wire.toClient.onWritable = (): void => this.writeOutput();
    this.handshake = new ServerHandshake<ServedExport>(host.table, this);
  }

  /** Nothing of it is left: no request of it is under way, and none will ever begin. */
  get isDrained(): boolean {
    return this.isClosed && (this.session === null || this.session.requestsInUse === 0);
  }

  /** As in the daemon: it holds memory that only its client can set free. */
  get isPinningMemory(): boolean {
    const { session } = this;
    if (session === null || session.arenaBytes === 0) return false;
    return this.repliesInFlight > 0 || session.payloadWanted > 0;
  }

  get hasClientHungUp(): boolean {
    return this.isClosed || this.isHungUp;
  }

  // --- bytes from the client

  onData(bytes: Uint8Array): number {
    this.activity += 1;
    let position = 0;
    while (position < bytes.length) {
      if (this.isClosed) return bytes.length;
      const consumed =
        this.session === null ? this.negotiate(bytes, position) : this.feed(bytes, position);
      if (consumed === 0) break;
      position += consumed;
    }
    return position;
  }

  onEnd(): void {
    this.isInputEnded = true;
    const { session } = this;
    if (session === null) this.drop();
    else if (!session.isBlocked) session.endInput();
  }

  /** The daemon does not see it while it takes nothing. */
  onLost(): void {
    const { session } = this;
    this.isHungUp = true;
    if (session?.isBlocked !== true || session.isWaitingForResume) this.drop();
  }

  // --- bytes to the client

  /** ByteSink: the handshake's. */
  write(bytes: Uint8Array): void {
    this.output.push({ bytes, offset: 0, end: bytes.length });
    this.writeOutput();
  }

  // --- what a session says

  onRepliesReady(): void {
    if (this.isFlushScheduled || this.repliesInFlight > 0) return;
    this.isFlushScheduled = true;
    this.host.clock.schedule(this.host.prng.below(20), () => {
      this.isFlushScheduled = false;
      this.flush();
      this.closeIfSent();
    });
  }

  onInputResumed(): void {
    if (this.isHungUp && !this.isClosed)
      fail(noIoAfterCloseChecker, 'what waited goes on, its client has hung up');
    this.wire.toServer.resume();
    if (!this.isInputEnded) return;
    this.host.clock.schedule(0, () => {
      if (!this.isClosed && this.session?.isBlocked === false) this.session.endInput();
    });
  }

  onSessionEnded(failure: string): void {
    this.failure = failure;
    if (failure === '') this.close();
    else this.host.clock.schedule(0, () => this.drop());
  }

  /** Hangs up when all that waits has gone out. */
  close(): void {
    this.isClosing = true;
    this.host.clock.schedule(0, () => this.closeIfSent());
  }

  private closeIfSent(): void {
    const isWaiting = this.output.length > 0 || this.repliesInFlight > 0 || this.isFlushScheduled;
    if (this.isClosing && !isWaiting) this.endOutput();
  }

  /** Hangs up now. */
  drop(): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.output.length = 0;
    this.wire.reset();
    this.session?.abandon();
  }

  private endOutput(): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.wire.toClient.end();
    this.session?.abandon();
  }

  private negotiate(bytes: Uint8Array, position: number): number {
    const { handshake } = this;
    const consumed = handshake.consume(bytes, position, bytes.length);
    if (handshake.state === 'CLOSED') {
      this.failure = handshake.failure;
      if (handshake.failure === '') this.close();
      else this.drop();
    }
    const { selectedExport } = handshake;
    if (handshake.state !== 'TRANSMISSION') return consumed;
    if (!(selectedExport instanceof Export)) throw new Error('an export that does not serve');
    this.serialBefore = nextSerial();
    this.session = new Session(selectedExport, this.host.arena, this, handshake.negotiated);
    this.serialAfter = nextSerial();
    return consumed;
  }

  private feed(bytes: Uint8Array, position: number): number {
    const { session } = this;
    if (session === null) return 0;
    const payloadRemaining = session.payloadWanted;
    if (payloadRemaining === 0) {
      const consumed = session.consume(bytes, position, bytes.length);
      this.consumedBytes += consumed;
      return consumed;
    }
    const count = Math.min(payloadRemaining, bytes.length - position);
    this.host.arena.bytes.set(bytes.subarray(position, position + count), session.payloadOffset);
    this.consumedBytes += count;
    session.onPayloadReceived(count);
    return count;
  }

  /** Some of the replies that wait become one write. */
  private flush(): void {
    const { session, host } = this;
    if (session === null || this.isClosed || this.repliesInFlight > 0) return;
    const { replies } = session;
    if (replies.length === 0) return;
    const { prng } = host;
    const maxReplies = prng.ratio(1, 3)
      ? prng.between(1, MAX_REPLIES_PER_WRITE)
      : MAX_REPLIES_PER_WRITE;
    const count = Math.min(replies.length, maxReplies);
    for (let i = 0; i < count; i += 1) {
      const head = replies.getHeaderOffset(i);
      this.output.push({
        bytes: replies.headers,
        offset: head,
        end: head + replies.getHeaderBytes(i),
      });
      const payload = replies.getPayloadOffset(i);
      const end = payload + replies.getPayloadBytes(i);
      if (end > payload) this.output.push({ bytes: host.arena.bytes, offset: payload, end });
    }
    this.repliesInFlight = count;
    this.writeOutput();
  }

  /** As much as the socket takes. */
  private writeOutput(): void {
    if (this.isClosed) return;
    for (let chunk = this.output[0]; chunk !== undefined; chunk = this.output[0]) {
      chunk.offset += this.wire.toClient.write(chunk.bytes, chunk.offset, chunk.end);
      if (chunk.offset < chunk.end) return;
      this.output.shift();
    }
    const { repliesInFlight } = this;
    if (repliesInFlight === 0) this.closeIfSent();
    if (repliesInFlight === 0 || this.isSendCompletionPending) return;
    this.isSendCompletionPending = true;
    this.host.clock.schedule(this.host.prng.below(MAX_SEND_LATENCY_US), () =>
      this.onSent(repliesInFlight),
    );
  }

  private onSent(count: number): void {
    this.isSendCompletionPending = false;
    if (this.isClosed) return;
    this.repliesInFlight = 0;
    this.activity += 1;
    this.session?.onRepliesSent(count);
    this.flush();
    this.closeIfSent();
  }
}
