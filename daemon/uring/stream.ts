import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import type { Session } from '../../core/export/session.ts';
import type { SessionStream } from '../../core/export/stream.ts';
import { SIZE } from '../../core/nbd/proto.ts';
import { MSG_DONTWAIT, MSG_NOSIGNAL, MSG_WAITALL, OP, SHUT } from './abi.ts';
import { closeClient, isGone } from './client-fds.ts';
import { ReplyDelay } from './reply-coalescing.ts';
import type { Room } from './memory.ts';
import { Outbox } from './message-buffers.ts';
import type { RingOp } from './ring.ts';
import { stopwatchUs } from './stopwatch.ts';
import type { StreamFds, StreamHost } from './stream-host.ts';
import {
  GULP_BYTES,
  DIRECT_BYTES,
  FEW_BYTES,
  PART_BYTES,
  TURN_BYTES,
  TURN_REQUESTS,
  PROMPT_BYTES,
  SEND_BYTES,
} from './stream-sizes.ts';
import { CancelOp, RecvOp, ReplyOp, SendOp, type OpOwner } from './stream-ops.ts';
import { recvmsg, sendmsg, setBlocking, setSendBuffer, shutdown } from './syscall.ts';

/**
 * One client on the ring: at most one receive and one send in flight. Small requests arrive many at
 * a time in the gulp and are parsed in place; the rest of a large payload is received into its arena
 * slot, and with it no more than the header behind it, so that large payloads are copied once.
 *
 * All replies that are ready leave in one message, at once when the socket takes it; what it does
 * not take is the ring's to send.
 *
 * Memory the kernel may still touch is never given back: a stream that ends first shuts the socket
 * down, waits for both operations, and only then lets its session go.
 */
export class UringStream implements SessionStream, OpOwner {
  session: Session | null = null;
  needsFlush = false;
  /** Waits for its turn: there was more to take than one turn's part. */
  isWaiting = false;
  /** Counts what the client takes and gives; of one that holds others up only what sets memory free. */
  activity = 0;
  /** In words, why it ended; empty: as it should. */
  failure = '';
  /** Called once, when the stream is closed. */
  readonly ended: (failure: string) => void;
  /** Where in `memory.bytes` the gulp lies; [start, end) of it holds bytes not yet consumed. */
  readonly gulpAt: number;
  readonly room: Room;
  private readonly fds: StreamFds;
  private readonly host: StreamHost<UringStream>;
  private readonly recvOp = new RecvOp(this);
  private readonly sendOp = new SendOp(this);
  private readonly replyOp = new ReplyOp(this);
  private readonly cancelRecv = new CancelOp(this);
  private readonly cancelSend = new CancelOp(this);
  private readonly outbox: Outbox;
  private readonly replyDelay = new ReplyDelay(stopwatchUs);
  private start = 0;
  private end = 0;
  private recvIsPayload = false;
  /** What is being received is the last. */
  private isHungUp = false;
  /** The client sends no more, and waits: for a suspended device, or since it was resumed for memory or his turn. */
  private isOver = false;
  /** The next receive waits for the reply, to go to the kernel together with it. */
  private isLate = false;
  /** The last request was a large write: the next will be, so only its header is taken with this one. */
  private headersOnly = false;
  private turnBytes = TURN_BYTES;
  private taking = false;
  /** Replies wait for `release`. */
  private holding = false;
  private dying = false;
  private closed = false;

  constructor(
    host: StreamHost<UringStream>,
    fds: StreamFds,
    place: { readonly gulpAt: number; readonly room: Room },
    ended: (failure: string) => void,
  ) {
    this.host = host;
    this.fds = fds;
    this.ended = ended;
    this.gulpAt = place.gulpAt;
    this.room = place.room;
    this.outbox = new Outbox(place.room, host.memory);
    setBlocking(fds.input);
    setBlocking(fds.output);
    if (fds.isSocket) setSendBuffer(fds.output, SEND_BYTES);
    this.replyOp.setAddress(host.memory.addressOf(host.memory.bytes) + this.gulpAt);
    for (const op of this.ops()) host.ring.register(op);
  }

  /** Begins, with the bytes that came in during the handshake. */
  begin(session: Session, early: Uint8Array): void {
    assert(this.session === null && early.length <= GULP_BYTES, 'a stream was started twice');
    this.session = session;
    this.host.memory.bytes.set(early, this.gulpAt);
    this.end = early.length;
    this.intake();
  }

  /** Takes no more from the client; what it asked for is answered, then the socket is closed. */
  hangUp(): void {
    if (!this.recvOp.inFlight || !this.recvIsPayload) {
      this.session?.endInput();
      return;
    }
    // The kernel may still write to the request's slot: `received` ends the input.
    this.isHungUp = true;
    if (this.fds.isSocket) shutdown(this.fds.input, SHUT.RD);
    else this.takeBack(this.recvOp, this.cancelRecv);
  }

  /** Answers nothing until `release`; requests are still taken. */
  hold(): void {
    this.holding = true;
  }

  /** The client has asked for nothing that is not done. */
  get isIdle(): boolean {
    const session = this.session;
    return session === null || session.requestsInUse === session.replies.length;
  }

  /** Its sends fail from now on; what it has sent is taken, and all replies leave. */
  release(): void {
    this.holding = false;
    shutdown(this.fds.input, SHUT.RD);
    this.askFlush();
  }

  /** Ends the connection: requests under way end silently. */
  drop(failure: string): void {
    if (this.failure === '') this.failure = failure;
    this.die();
  }

  get isClientGone(): boolean {
    return isGone(this.fds);
  }

  /** It holds memory, and only the client can set it free: by reading, or by finishing a payload. */
  get isHoldingUp(): boolean {
    const session = this.session;
    if (session === null || session.arenaBytes === 0) return false;
    return this.sendOp.inFlight || session.payloadWanted > 0;
  }

  private ops(): readonly RingOp[] {
    // eslint-disable-next-line no-restricted-syntax -- at the beginning and the end of a stream
    return [this.recvOp, this.sendOp, this.replyOp, this.cancelRecv, this.cancelSend];
  }

  // --- receiving

  intakeResumed(): void {
    // Called from inside session methods too: the loop in `intake` sees it by itself.
    if (!this.taking) this.intake();
  }

  /** A new turn. */
  goOn(): void {
    this.isWaiting = false;
    this.turnBytes = TURN_BYTES;
    if (this.isClientGone) this.drop('');
    else if (!this.taking) this.intake();
  }

  private intake(): void {
    this.taking = true;
    this.consume();
    while (this.canReceiveNow() && this.receiveNow()) this.consume();
    this.taking = false;
    if (this.dying) this.finishDying();
    else this.receive();
  }

  private consume(): void {
    const session = this.session!;
    const bytes = this.host.memory.bytes;
    const base = this.gulpAt;
    let requests = 0;
    while (this.start < this.end) {
      const wanted = session.payloadWanted;
      if (wanted > 0) {
        const count = Math.min(this.end - this.start, wanted);
        bytes.copyWithin(session.payloadAt, base + this.start, base + this.start + count);
        this.start += count;
        this.payloadCame(count);
        continue;
      }
      if (this.host.isFull || (requests >= TURN_REQUESTS && this.host.isCrowded)) {
        this.waitForTurn();
        return;
      }
      // One at a time: each may fill the turn.
      const end = this.end - this.start > SIZE.REQUEST ? this.start + SIZE.REQUEST : this.end;
      const taken = session.consume(bytes, base + this.start, base + end);
      requests += 1;
      this.start += taken;
      if (taken === 0 && session.payloadWanted === 0) break;
      // One header at a time while they announce much; many when they do not.
      if (session.payloadWanted === 0) this.headersOnly = false;
    }
    // What is being received comes behind `end`.
    if (this.start !== this.end || this.recvOp.inFlight) return;
    this.start = 0;
    this.end = 0;
  }

  private waitForTurn(): void {
    if (this.isWaiting) return;
    this.isWaiting = true;
    this.host.wantsTurn(this);
  }

  /** A large payload is wanted, and the gulp is empty: more of it is probably there. */
  private canReceiveNow(): boolean {
    return (
      this.fds.isSocket &&
      !this.dying &&
      !this.recvOp.inFlight &&
      !this.isWaiting &&
      this.end === 0 &&
      this.session!.payloadWanted >= DIRECT_BYTES
    );
  }

  /** Payload into its slot and the next header into the gulp, as far as they are there. True: go on. */
  private receiveNow(): boolean {
    if (this.turnBytes <= 0) {
      this.waitForTurn();
      return false;
    }
    this.headersOnly = true;
    const session = this.session!;
    const { memory } = this.host;
    const base = memory.addressOf(memory.bytes);
    const wanted = session.payloadWanted;
    const { outbox } = this;
    outbox.setInput(base + session.payloadAt, wanted, base + this.gulpAt, SIZE.REQUEST);
    const result = recvmsg(this.fds.input, outbox.input, MSG_DONTWAIT);
    if (result <= 0) return false; // nothing yet, or the end: the ring will say which
    this.turnBytes -= result;
    const payload = result < wanted ? result : wanted;
    this.end = result - payload;
    this.payloadCame(payload);
    return true;
  }

  /** A client moves with each payload that is whole, and with each part of a longer one. */
  private payloadCame(bytes: number): void {
    const session = this.session!;
    const parts = Math.ceil(session.payloadWanted / PART_BYTES);
    session.payloadReceived(bytes);
    if (Math.ceil(session.payloadWanted / PART_BYTES) < parts) this.activity += 1;
  }

  private receive(): void {
    if (this.recvOp.inFlight || this.isLate || this.isWaiting || this.dying || this.closed) return;
    const session = this.session!;
    // Of a suspended device's client at least the end is to be seen.
    if (session.isBlocked && (this.isOver || !session.awaitsDevice)) return;
    const { memory } = this.host;
    const address = memory.addressOf(memory.bytes);
    const wanted = session.payloadWanted;
    if (this.end === 0 && wanted >= DIRECT_BYTES) {
      this.recvIsPayload = true;
      this.prepareReceive(address + session.payloadAt, Math.min(wanted, PART_BYTES), MSG_WAITALL);
      return;
    }
    if (this.end === GULP_BYTES) {
      if (this.start === 0) return;
      const from = this.gulpAt + this.start;
      memory.bytes.copyWithin(this.gulpAt, from, this.gulpAt + this.end);
      this.end -= this.start;
      this.start = 0;
    }
    this.recvIsPayload = false;
    if (this.end === 0 && wanted === 0 && this.canReplyFirst) {
      this.isLate = true;
      this.host.receivesLate(this);
      return;
    }
    this.receiveToGulp();
  }

  /**
   * The client waits for one reply, which is probably ready in this turn. Where the thread will look
   * for the next request before it sleeps, the reply had better leave first: the client's CPU is
   * woken while we arm the receive.
   */
  private get canReplyFirst(): boolean {
    const { ring, looksBeforeSleeping } = this.host;
    if (!this.replyDelay.isClientWaiting || looksBeforeSleeping) return false;
    return this.session!.requestsInUse === 1 && this.fds.isSocket && ring.canWaitFirst;
  }

  receiveAtLast(): void {
    if (!this.isLate) return;
    this.isLate = false;
    if (!this.dying && !this.closed) this.receiveToGulp();
  }

  private receiveToGulp(): void {
    const { memory } = this.host;
    const most = this.headersOnly && this.end === 0 ? SIZE.REQUEST : GULP_BYTES - this.end;
    this.prepareReceive(memory.addressOf(memory.bytes) + this.gulpAt + this.end, most, 0);
  }

  private prepareReceive(address: number, length: number, flags: number): void {
    this.recvOp.most = length;
    const { isSocket, input } = this.fds;
    const { ring } = this.host;
    // A client that waits for its reply has sent nothing yet: to look would be in vain.
    const opcode = ring.canWaitFirst && this.replyDelay.isClientWaiting ? OP.RECV_LATER : OP.RECV;
    if (isSocket) ring.prepare(this.recvOp, opcode, input, address, length, 0, flags);
    else ring.prepare(this.recvOp, OP.READ, input, address, length, 0, 0);
  }

  received(result: number, isOld: boolean): void {
    const session = this.session!;
    if (this.replyOp.inFlight) this.host.ring.forget(this.replyOp);
    if (this.dying) {
      this.finishDying();
      return;
    }
    this.isOver = result === 0 && (session.isBlocked || this.start < this.end);
    if (this.isOver && this.isClientGone) this.drop('');
    if (this.isOver) return;
    if (result === 0 || this.isHungUp) {
      // It may have been the rest of the payload.
      if (result > 0) session.payloadReceived(result);
      session.endInput();
      this.finishDying();
      return;
    }
    if (result === -ERRNO.EINTR || result === -ERRNO.EAGAIN) {
      this.receive();
      return;
    }
    if (result < 0) {
      this.drop(`receive failed with errno ${-result}`);
      return;
    }
    if (isOld && this.isClientGone) {
      // He may have asked again elsewhere, and gone on.
      this.drop('');
      return;
    }
    if (!this.isHoldingUp) this.activity += 1;
    this.turnBytes = TURN_BYTES;
    this.replyDelay.requestsCame();
    if (this.recvIsPayload) this.payloadCame(result);
    else this.end += result;
    if (this.host.isCrowded && result > FEW_BYTES) this.waitForTurn();
    else this.intake();
  }

  // --- sending

  repliesReady(): void {
    this.askFlush();
  }

  private askFlush(): void {
    if (this.needsFlush || this.sendOp.inFlight || this.closed || this.holding) return;
    this.needsFlush = true;
    this.host.wantsFlush(this);
  }

  /** The replies that are ready had better leave with those of the next turn. */
  get awaitsMoreReplies(): boolean {
    const { isFull, maySpinForClient } = this.host;
    // After a full turn all leave, while their data is in the CPU's cache.
    const hasBacklog = this.isWaiting && this.start < this.end && !isFull;
    return this.replyDelay.isWorthIt(this.session!.replies, maySpinForClient, hasBacklog);
  }

  /** Sends all replies that are ready, a message at a time. */
  flushReplies(): void {
    this.needsFlush = false;
    if (this.isLate && this.replyAndReceive()) return;
    const { replies } = this.session!;
    while (!this.sendOp.inFlight && !this.dying && !this.holding && replies.length > 0) {
      const bytes = this.outbox.gather(replies);
      if (!this.fds.isSocket || !this.sendNow(bytes)) this.prepareSend();
    }
  }

  /** One system call for both. False: the reply is not of that kind. */
  private replyAndReceive(): boolean {
    const session = this.session!;
    const { replies } = session;
    if (replies.length !== 1) return false;
    // A short request like this one comes whole; a WRITE would come in two parts, each with a wake-up.
    const payload = replies.payloadBytes(0);
    if (payload === 0 || payload > PROMPT_BYTES) return false;
    if (this.holding || this.dying || !session.isOpen) return false;
    const { ring, memory } = this.host;
    // What is received comes to the same place, but not before this has left.
    const bytes = replies.copyOldest(memory.bytes, this.gulpAt);
    const flags = MSG_NOSIGNAL | MSG_WAITALL;
    ring.prepareBefore(this.replyOp, OP.SEND_BEFORE, this.fds.output, bytes, flags);
    this.receiveAtLast();
    this.settleSent(bytes);
    return true;
  }

  /** Nothing is received after it. Whether it was given to the kernel in the same call, the kernel says. */
  replyFailed(result: number): void {
    this.host.ring.prepareCancel(this.cancelRecv, this.recvOp);
    if (!this.dying) this.drop(`send failed with errno ${-result}`);
  }

  /** True: the socket took all, or as much as it could, and the rest is gathered anew. */
  private sendNow(bytes: number): boolean {
    const flags = MSG_NOSIGNAL | MSG_DONTWAIT;
    const result = sendmsg(this.fds.output, this.outbox.output, flags);
    // What is wrong with the socket the ring will say, too.
    if (result < 0) return false;
    this.settleSent(result);
    if (result === bytes || this.dying) return true;
    this.outbox.gather(this.session!.replies);
    return false;
  }

  private prepareSend(): void {
    const { isSocket, output } = this.fds;
    const { ring } = this.host;
    const { outputAddress, iovecsAddress, pieces } = this.outbox;
    const flags = MSG_NOSIGNAL | MSG_WAITALL;
    if (isSocket) ring.prepare(this.sendOp, OP.SENDMSG, output, outputAddress, 1, 0, flags);
    else ring.prepare(this.sendOp, OP.WRITEV, output, iovecsAddress, pieces, 0, 0);
  }

  sent(result: number): void {
    if (this.dying) {
      this.finishDying();
      return;
    }
    if (result < 0 && result !== -ERRNO.EINTR && result !== -ERRNO.EAGAIN) {
      this.drop(`send failed with errno ${-result}`);
      return;
    }
    if (result > 0) this.settleSent(result);
    if (this.dying) this.finishDying();
    else if (this.session!.replies.length > 0) this.askFlush();
  }

  private settleSent(bytes: number): void {
    const session = this.session!;
    this.activity += 1;
    const whole = this.outbox.settle(session.replies, bytes);
    this.replyDelay.repliesLeft(whole);
    if (whole > 0) session.repliesSent(whole);
  }

  // --- the end

  sessionEnded(failure: string): void {
    this.drop(failure);
  }

  private die(): void {
    if (this.dying || this.closed) return;
    this.dying = true;
    if (this.fds.isSocket) shutdown(this.fds.input, SHUT.RDWR);
    else {
      this.takeBack(this.recvOp, this.cancelRecv);
      this.takeBack(this.sendOp, this.cancelSend);
    }
    this.finishDying();
  }

  /** A pipe has no shutdown. */
  private takeBack(op: RingOp, cancel: CancelOp): void {
    if (op.inFlight && !cancel.inFlight) this.host.ring.prepareCancel(cancel, op);
  }

  cancelled(result: number): void {
    const wasNeverBegun = this.fds.isSocket && result === -ERRNO.ENOENT;
    if (wasNeverBegun && this.recvOp.inFlight) this.host.ring.forget(this.recvOp);
    this.finishDying();
  }

  private finishDying(): void {
    if (!this.dying || this.closed || this.taking || this.recvOp.inFlight || this.sendOp.inFlight)
      return;
    if (this.cancelRecv.inFlight || this.cancelSend.inFlight) return;
    this.closed = true;
    this.session!.abandon();
    closeClient(this.fds);
    const ops = this.ops();
    for (let i = 0; i < ops.length; i += 1) this.host.ring.unregister(ops[i]!);
    this.host.streamClosed(this);
  }

  /** The plane is broken, and will not look at the ring again. */
  breakOff(): void {
    closeClient(this.fds);
    this.ended('the I/O thread of the device has failed');
  }
}
