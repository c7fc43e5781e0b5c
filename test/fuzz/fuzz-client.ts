// A client of the fuzzed server: its bytes, and whether what comes back is NBD.
import type { Prng } from '../../core/base/prng.ts';
import type { Export } from '../../core/export/export.ts';
import type { ServedExport } from '../../core/export/served-export.ts';
import { DEFAULT_NEGOTIATED } from '../../core/nbd/negotiated.ts';
import { REPLY_STYLE, type ReplyStyle } from '../../core/nbd/chunk.ts';
import { ServerHandshake } from '../../core/nbd/handshake.ts';
import {
  CHUNK,
  COMMAND,
  COMMAND_FLAG,
  getConstantName,
  NBD_ERROR,
  SIZE,
} from '../../core/nbd/proto.ts';
import { getAllowedFlags } from '../../core/nbd/transmission.ts';
import {
  isOptionReply,
  readGreeting,
  readOptionReplyLength,
  readOptionReplyType,
} from '../../core/nbd/wire.ts';
import { concatBytes } from '../support/util/hex.ts';
import { encodeExtendedRequest, encodeRequest } from '../support/nbd/messages.ts';
import { SessionClient } from '../support/nbd/session-client.ts';
import {
  genRequests,
  genValidHandshake,
  genFuzzedHandshake,
  type GeneratedRequest,
} from './client-generator.ts';
import { mutateBytes, randomBytes } from './mutate.ts';
import { assertThat, type FuzzStats } from './finding.ts';
import type { ServerFixture } from './server-fixture.ts';

/** What every arena has room for, with edges. */
const ALWAYS_FITS_BYTES = 4096;
/** The longest reply to an option: a name and a description of ours. */
const MAX_OPTION_REPLY_BYTES = 8192;

export class FuzzClient {
  /** It does nothing but what proto.md allows, reads its replies, and so must get them. */
  readonly isConforming: boolean;
  isDisconnected = false;
  /** Ends with DISC, and wants its answers before. */
  private readonly sendsDisc: boolean;
  session: SessionClient | undefined;
  private readonly fixture: ServerFixture;
  private readonly prng: Prng;
  private readonly stats: FuzzStats;
  private readonly handshake: ServerHandshake<ServedExport>;
  private serverOutput: Uint8Array[] = [];
  private outgoing: Uint8Array;
  private sentBytes = 0;
  private requests: readonly GeneratedRequest[] = [];
  /** False: its requests were damaged on the way, and nobody can say what they ask. */
  private isFramed = true;

  constructor(fixture: ServerFixture, prng: Prng, stats: FuzzStats) {
    this.fixture = fixture;
    this.prng = prng;
    this.stats = stats;
    this.isConforming = fixture.allowsPlaintext && prng.ratio(1, 3);
    this.sendsDisc = prng.ratio(1, 3);
    this.handshake = new ServerHandshake(
      fixture.table,
      { write: (bytes) => this.serverOutput.push(bytes) },
      fixture.plaintextRules,
    );
    this.outgoing = this.isConforming ? genValidHandshake(prng) : genFuzzedHandshake(prng);
    stats.streams += 1;
  }

  /** Its next bytes. False: it has no more. */
  step(): boolean {
    if (this.isDisconnected || this.sentBytes === this.outgoing.length) return false;
    const { prng } = this;
    const maxChunkBytes = prng.pick([1, 3, 30, 400, 3000, 100_000]);
    const end = Math.min(this.outgoing.length, this.sentBytes + prng.between(1, maxChunkBytes));
    const chunk = this.outgoing.subarray(this.sentBytes, end);
    this.sentBytes = end;
    this.stats.bytes += chunk.length;
    if (this.session === undefined) this.negotiate(chunk);
    else this.session.send(chunk);
    if (this.session !== undefined && !this.isConforming) this.misbehave();
    return true;
  }

  private negotiate(chunk: Uint8Array): void {
    const { handshake, stats } = this;
    const consumed = handshake.consume(chunk, 0, chunk.length);
    const { state } = handshake;
    if (state === 'TLS') {
      stats.count('TLS');
      // What came in the clear behind STARTTLS is an attack, and the server hangs up; or it was not sent yet.
      const isAttack = consumed < chunk.length && this.prng.ratio(1, 4);
      this.sentBytes -= chunk.length - consumed;
      if (isAttack) this.disconnect();
      else this.completeTls();
    } else if (state === 'TRANSMISSION') {
      this.enterTransmission(chunk.subarray(consumed));
    } else {
      assertThat(
        consumed === chunk.length,
        `${chunk.length - consumed} bytes were left in ${state}`,
      );
      if (state === 'CLOSED') {
        stats.count(handshake.failure === '' ? 'ABORT' : 'refused in the handshake');
        const mayRefuse = !this.isConforming || this.fixture.isShutDown;
        assertThat(mayRefuse, `a straight client was refused: ${handshake.failure}`);
        this.disconnect();
      }
    }
  }

  private completeTls(): void {
    const { handshake, fixture } = this;
    handshake.onTlsEstablished(fixture.tlsRules);
    const { style, contexts } = handshake.negotiated;
    const isReset = style === DEFAULT_NEGOTIATED.style && contexts === 0;
    assertThat(isReset, 'what was agreed in the clear holds behind TLS');
  }

  private enterTransmission(rest: Uint8Array): void {
    const { handshake, prng, stats, fixture } = this;
    const target = handshake.selectedExport as Export;
    const agreed = handshake.negotiated;
    checkOptionReplies(concatBytes(...this.serverOutput));
    stats.count(`transmission, ${getConstantName(REPLY_STYLE, agreed.style).toLowerCase()}`);
    if (agreed.contexts !== 0) stats.count('contexts');
    this.session = new SessionClient(target, fixture.arena, agreed);
    const style =
      !this.isConforming && prng.ratio(1, 12)
        ? prng.pick(Object.values(REPLY_STYLE))
        : agreed.style;
    this.requests = genRequests(prng, style, target.sizeBytes, this.isConforming);
    let bytes = concatBytes(...this.requests.map((sent) => sent.bytes));
    if (this.isConforming) {
      if (this.sendsDisc) bytes = concatBytes(bytes, encodeDisc(style));
    } else {
      this.isFramed = false;
      if (prng.ratio(1, 2)) bytes = mutateBytes(prng, bytes);
      if (prng.ratio(1, 30)) bytes = randomBytes(prng, prng.between(1, 500));
    }
    // What the wild handshake had behind its GO is taken for requests.
    this.outgoing = concatBytes(rest, this.outgoing.subarray(this.sentBytes), bytes);
    this.sentBytes = 0;
  }

  private misbehave(): void {
    const { prng, session } = this;
    if (session === undefined) return;
    if (prng.ratio(1, 8)) session.isReading = !session.isReading;
    if (session.isReading && session.session.replies.length > 0) session.takeReplies();
    if (prng.ratio(1, 60) && !session.session.isBlocked) session.session.endInput();
    if (prng.ratio(1, 60)) this.disconnect();
  }

  /** Hangs up, whatever is under way. */
  disconnect(): void {
    if (this.isDisconnected) return;
    this.isDisconnected = true;
    if (this.session === undefined) {
      if (this.handshake.state !== 'TRANSMISSION')
        checkOptionReplies(concatBytes(...this.serverOutput));
      return;
    }
    this.checkReplies(this.session);
    this.session.session.abandon();
  }

  private checkReplies({ replies, endReason }: SessionClient): void {
    const { stats } = this;
    if (endReason !== undefined && endReason !== '') stats.count(endReason);
    for (const { error, chunks } of replies) {
      stats.count(`reply ${getConstantName(NBD_ERROR, error)}`);
      assertThat(Object.values<number>(NBD_ERROR).includes(error), `error ${error} is none of NBD`);
      for (const { type } of chunks) stats.count(`chunk ${getConstantName(CHUNK, type)}`);
    }
    if (!this.isFramed) return;
    for (const { cookie, error, data, chunks } of replies) {
      const sent = this.requests.find((candidate) => candidate.cookie === cookie);
      assertThat(sent !== undefined, `a reply to ${cookie}, which was not asked`);
      this.checkErrorCode(sent, error);
      const length = sent.type === COMMAND.READ && error === 0 ? sent.length : 0;
      const isSimpleRead = sent.type === COMMAND.READ && chunks.length === 0;
      const mayBeSimple = this.handshake.negotiated.style === REPLY_STYLE.SIMPLE;
      assertThat(mayBeSimple || !isSimpleRead, 'a READ was not answered in chunks');
      if (error === NBD_ERROR.ESHUTDOWN) {
        assertThat(this.fixture.isShutDown, 'ESHUTDOWN without a shutdown');
      }
      assertThat(data.length === length, `${data.length} bytes for a READ of ${length}`);
    }
  }

  private checkErrorCode({ type, flags, offset, length }: GeneratedRequest, error: number): void {
    const name = `${getConstantName(COMMAND, type)} flags ${flags} at ${offset} length ${length}`;
    const message = `${name} got ${getConstantName(NBD_ERROR, error)}`;
    const size = this.session?.session.target.sizeBytes ?? 0;
    const isKnown = type < COMMAND.RESIZE;
    const isRange = isKnown && type !== COMMAND.FLUSH && (flags & COMMAND_FLAG.PAYLOAD_LEN) === 0;
    if (this.mustSucceed(type, flags, offset, length)) assertThat(error === 0, message);
    if (!isKnown || flags >= 64) assertThat(error !== 0, message);
    if (isRange && offset + length > size) assertThat(error !== 0, message);
    if (error === NBD_ERROR.ENOTSUP) {
      assertThat((flags & COMMAND_FLAG.FAST_ZERO) !== 0, message);
    }
    assertThat(error !== NBD_ERROR.EOVERFLOW, message);
  }

  /** Nothing in this world keeps the server from it. */
  private mustSucceed(type: number, flags: number, offset: number, length: number): boolean {
    const { fixture, session, handshake } = this;
    const { style, readOnly } = handshake.negotiated;
    if (!fixture.isFaultFree || fixture.isShutDown || session === undefined) return false;
    if (type >= COMMAND.BLOCK_STATUS || type === COMMAND.DISC) return false;
    if ((flags & ~getAllowedFlags(type, style)) !== 0 || (flags & COMMAND_FLAG.FAST_ZERO) !== 0)
      return false;
    const { target } = session.session;
    if (readOnly || target.readOnly) return false;
    return length <= ALWAYS_FITS_BYTES && offset + length <= target.sizeBytes;
  }

  /** Everything has had its time: a straight client has an answer to all it asked, each once. */
  checkAllServed(): void {
    const { session, fixture } = this;
    if (!this.isConforming || this.isDisconnected) return;
    if (session === undefined && fixture.isShutDown) return;
    assertThat(session !== undefined, `a straight client is still in ${this.handshake.state}`);
    const expectedEnd = this.sendsDisc ? '' : undefined;
    const closeReason = session.endReason === '' ? 'in silence' : session.endReason;
    assertThat(
      session.endReason === expectedEnd,
      `a straight client was dropped: ${closeReason ?? 'not at all'}`,
    );
    const { replies } = session;
    const cookies = new Set(replies.map(({ cookie }) => cookie));
    const requestCount = this.requests.length;
    assertThat(
      replies.length === requestCount && cookies.size === requestCount,
      `${replies.length} replies to ${cookies.size} of ${requestCount} requests`,
    );
  }
}

function encodeDisc(style: ReplyStyle): Uint8Array {
  const encode = style === REPLY_STYLE.EXTENDED ? encodeExtendedRequest : encodeRequest;
  return encode({ type: COMMAND.DISC, cookie: 4242 });
}

/** The greeting, replies to options, and at the end perhaps EXPORT_NAME's, which has no magic. */
function checkOptionReplies(bytes: Uint8Array): void {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  assertThat(bytes.length >= SIZE.GREETING, 'no greeting');
  assertThat(readGreeting(view, 0) !== undefined, 'a greeting without its magic');
  let position: number = SIZE.GREETING;
  while (position < bytes.length) {
    const remaining = bytes.length - position;
    const isExportNameReply =
      [10, 134].includes(remaining) &&
      !(remaining >= SIZE.OPTION_REPLY && isOptionReply(view, position));
    if (isExportNameReply) return;
    assertThat(remaining >= SIZE.OPTION_REPLY && isOptionReply(view, position), 'no option reply');
    const length = readOptionReplyLength(view, position);
    assertThat(length <= MAX_OPTION_REPLY_BYTES, `an option reply of ${length} bytes`);
    assertThat(readOptionReplyType(view, position) !== 0, 'an option reply of no type');
    position += SIZE.OPTION_REPLY + length;
  }
  assertThat(position === bytes.length, 'an option reply shorter than it says');
}
