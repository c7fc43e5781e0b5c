/*
 * The client side of the NBD handshake, which dmiod uses to connect to a remote leg. Quoted names
 * are sections of the NBD specification (doc/proto.md in NetworkBlockDevice/nbd).
 *
 * The handshake is a state machine without a socket: the caller passes received bytes to `consume`,
 * and the handshake writes its options to a `ByteSink`. The client sends these options in order:
 *
 * 1. STARTTLS, if the caller wants TLS.
 * 2. HANDOVER, if the server is a peer. Every such message names the host that it is meant for, and any
 *    other host refuses it. A caller without a message of its own (core/handover) sends a harmless query.
 * 3. WRITER, if the caller is a mirror. This dmiod extension identifies the mirror, so that the
 *    server can keep a second host from writing to the same export (writer.ts).
 * 4. STRUCTURED_REPLY, and if the server agrees, SET_META_CONTEXT for base:allocation.
 *    A caller that passes a `Discovery` first receives the results of LIST and LIST_META_CONTEXT,
 *    and then chooses the export and the context.
 * 5. GO.
 *
 * An invalid reply never throws. The handshake enters the CLOSED state and describes the reason in
 * `failure`.
 */

import { assert } from '../base/assert.ts';
import type { ByteSink } from './handshake.ts';
import {
  CLIENT_FLAG,
  CONTEXT,
  HANDSHAKE_FLAG,
  INFO,
  LIMIT,
  getConstantName,
  OPTION,
  REPLY,
  SIZE,
  TRANSMISSION_FLAG,
} from './proto.ts';
import { decodeUtf8, encodeUtf8 } from '../base/utf8.ts';
import { escapeControlChars, replaceControlChars } from '../base/control-chars.ts';
import {
  U64_OVERFLOW,
  isOptionReply,
  readGreeting,
  readOptionReplyLength,
  readOptionReplyOption,
  readOptionReplyType,
  readU64,
  writeOption,
} from './wire.ts';
import {
  decodeOwner,
  encodeWriter,
  type Owner,
  type SessionIds,
  type WriterRequest,
} from './writer.ts';
import { isPowerOfTwo } from '../base/units.ts';

/**
 * The result of a successful handshake. This is plain data, so that it can be sent to another
 * thread.
 */
export interface ServerInfo extends Partial<SessionIds> {
  readonly sizeBytes: number;
  readonly transmissionFlags: number;
  /** Set if a dmiod exports a block device of its host. */
  readonly isDisk?: true;
  /**
   * The server's own name for the export (INFO_NAME), or the requested name if the server sent
   * none. Control characters from the server are escaped.
   */
  readonly canonicalName: string;
  /**
   * This field and the next two come from INFO_BLOCK_SIZE, or are the defaults of "Size
   * constraints".
   */
  readonly minimumBlockBytes: number;
  readonly preferredBlockBytes: number;
  readonly maximumPayloadBytes: number;
  /**
   * True if the server acknowledged STRUCTURED_REPLY, and therefore answers every READ in chunks.
   */
  readonly isStructured: boolean;
  /**
   * The context ID of base:allocation on this connection. Null or absent if that context was not
   * negotiated.
   */
  readonly allocationId?: number | null;
  /**
   * The mirror that the server currently allows to write to the export (its owner), or null if no
   * mirror has ever owned the export. Absent if the WRITER extension is not in use on this
   * connection.
   */
  readonly owner?: Owner | null;
  /** The ID that a dmiod sends in its reply to WRITER. */
  readonly serverId?: string;
}

/** Lets a client choose what it connects to, and learn what the server offers. */
export interface Discovery {
  /** The peer that the connection is meant for. With `handover`, that message names the peer instead. */
  readonly peerName?: string | undefined;
  /** If present, a server that sends another `ServerInfo.serverId` is rejected. */
  readonly serverId?: string | undefined;
  /**
   * If present, LIST is sent, and this function chooses the export from a map of names to
   * descriptions. Returning undefined fails the handshake.
   */
  readonly selectExport?: (exports: ReadonlyMap<string, string>) => string | undefined;
  /** If present, LIST_META_CONTEXT is sent with this query, and `onContext` receives each result. */
  readonly listing?: { readonly query: string; onContext(name: string): void };
  /** The context to select instead of base:allocation. Its ID is reported as `allocationId`. */
  readonly context?: string;
  /**
   * If present, HANDOVER is sent with this message. Unless `onAnswer` returns true, the handshake
   * then ends with ABORT.
   */
  readonly handover?: { readonly message: Uint8Array; onAnswer(answer: Uint8Array): boolean };
}

/**
 * The client's states in "Fixed newstyle negotiation", each with the states that may follow it.
 * `transition` asserts that every step is listed here. Only one option is outstanding at
 * a time, so the state determines which option a reply belongs to.
 */
const CLIENT_HANDSHAKE_STATES = {
  /** Waiting for the 18-byte greeting. */
  GREETING: ['PEER', 'WRITER', 'HANDOVER', 'STRUCTURED', 'STARTTLS', 'CLOSED'],
  /** STARTTLS was sent; a refusal fails the handshake. */
  STARTTLS: ['TLS', 'CLOSED'],
  /** The caller runs the TLS handshake and then calls onTlsEstablished. */
  TLS: ['PEER', 'WRITER', 'HANDOVER', 'STRUCTURED', 'CLOSED'],
  /** HANDOVER was sent only to check that the server is the right peer. */
  PEER: ['WRITER', 'STRUCTURED', 'CLOSED'],
  /** WRITER was sent; only dmiod servers support it. */
  WRITER: ['STRUCTURED', 'CLOSED'],
  /** HANDOVER was sent; pieces of the answer arrive until the ACK. */
  HANDOVER: ['STRUCTURED', 'CLOSED'],
  /** STRUCTURED_REPLY was sent; a refusal is not fatal. */
  STRUCTURED: ['LIST', 'LIST_CONTEXTS', 'CONTEXT', 'GO', 'CLOSED'],
  /** LIST was sent; SERVER replies arrive until the ACK. */
  LIST: ['LIST_CONTEXTS', 'CONTEXT', 'CLOSED'],
  /** LIST_META_CONTEXT was sent; a refusal is not fatal. */
  LIST_CONTEXTS: ['CONTEXT', 'CLOSED'],
  /** SET_META_CONTEXT for base:allocation was sent; a refusal is not fatal. */
  CONTEXT: ['GO', 'CLOSED'],
  /** GO was sent; INFO replies arrive until the ACK. */
  GO: ['TRANSMISSION', 'CLOSED'],
  /** The handshake succeeded; further input belongs to the caller. */
  TRANSMISSION: [],
  /** The handshake failed; further input is discarded. */
  CLOSED: [],
} as const;
export type ClientHandshakeState = keyof typeof CLIENT_HANDSHAKE_STATES;

/**
 * States in which the handshake parses no input, because negotiation has ended or the TLS handshake is
 * running.
 */
const INACTIVE_STATES: ReadonlySet<ClientHandshakeState> = new Set([
  'TRANSMISSION',
  'TLS',
  'CLOSED',
]);
const OPTION_BY_STATE: Readonly<Partial<Record<ClientHandshakeState, number>>> = {
  STARTTLS: OPTION.STARTTLS,
  PEER: OPTION.HANDOVER,
  WRITER: OPTION.WRITER,
  HANDOVER: OPTION.HANDOVER,
  STRUCTURED: OPTION.STRUCTURED_REPLY,
  LIST: OPTION.LIST,
  LIST_CONTEXTS: OPTION.LIST_META_CONTEXT,
  CONTEXT: OPTION.SET_META_CONTEXT,
  GO: OPTION.GO,
};

const MAX_REPLIES = 64;
/** An answer arrives in pieces of 4 KiB, and a page of `snapshot-diff` can exceed 1 MiB. */
const MAX_HANDOVER_REPLIES = 1024;
const MAX_LIST_REPLIES = 65536;
const MAX_LIST_BYTES = 16 * 2 ** 20;
const MAX_REPLY_BYTES = 2 * LIMIT.STRING_BYTES;
const DEFAULT_BLOCK_SIZES = { minimum: 1, preferred: 4096, maximum: LIMIT.PAYLOAD_BYTES };
/**
 * The largest minimum block size, in bytes, that "Size constraints" allows a server to advertise.
 */
const MAX_MINIMUM_BLOCK = 65536;
const TLS_REQUIRED = 'the server requires TLS. Use an nbds:// URI';
const OTHER_SERVER =
  'another server answers at this address. If the server was replaced or renamed, re-add the leg or restart this daemon';

/** Negotiates with one server until the state is TRANSMISSION (success) or CLOSED (failure). */
export class ClientHandshake {
  /** The negotiated parameters. Defined once the state is TRANSMISSION. */
  serverInfo: ServerInfo | undefined;
  /** In CLOSED, the reason for the failure, as a clause for an error message. */
  failure = '';
  /**
   * In CLOSED, the error reply type with which the server refused WRITER or GO. 0 for any other
   * failure.
   */
  errorReply = 0;
  /** In CLOSED, true if another server has answered than the one that the `Discovery` names. */
  isMisdirected = false;

  private currentState: ClientHandshakeState = 'GREETING';
  private exportName: string;
  private readonly discovery: Discovery;
  private readonly exports = new Map<string, string>();
  private readonly handoverAnswer: number[] = [];
  private readonly sink: ByteSink;
  private readonly wantsTls: boolean;
  private readonly writer: WriterRequest | undefined;
  /**
   * The export's owner as reported by the server, or null if the server has reported none.
   * Undefined until the server acknowledges WRITER. See `ServerInfo.owner`.
   */
  private owner: Owner | null | undefined;
  private isDisk = false;
  private sessionIds: SessionIds | undefined;
  private serverId: string | undefined;
  private readonly buffer = new Uint8Array(MAX_REPLY_BYTES);
  private readonly view = new DataView(this.buffer.buffer);
  private receivedBytes = 0;
  private expectedBytes: number = SIZE.GREETING;
  /** Length of the current reply's data, or -1 while the handshake waits for a reply header. */
  private replyBytes = -1;
  private replyType = 0;
  private replyCount = 0;
  private totalReplyBytes = 0;
  private isStructured = false;
  private allocationId: number | null = null;
  private canonicalName: string;
  /** The export's size, or -1 until the server has sent one. */
  private sizeBytes = -1;
  private transmissionFlags = 0;
  private blockSizes = DEFAULT_BLOCK_SIZES;

  /**
   * @param wantsTls If true, STARTTLS is the only option that is sent in plaintext.
   * @param writer The identity to send in the WRITER option. If omitted, that option is skipped.
   */
  constructor(
    exportName: string,
    sink: ByteSink,
    wantsTls = false,
    writer?: WriterRequest,
    discovery: Discovery = {},
  ) {
    this.discovery = discovery;
    this.exportName = exportName;
    this.canonicalName = exportName;
    this.sink = sink;
    this.wantsTls = wantsTls;
    this.writer = writer;
  }

  get state(): ClientHandshakeState {
    return this.currentState;
  }

  /**
   * Parses the received bytes [start, end), which may be split at any point, and returns the number
   * of bytes consumed.
   *
   * Bytes remain unconsumed only if the state has become TRANSMISSION or TLS. A correct server
   * sends no such extra bytes, because the client speaks first in both states. The caller must not
   * trust plaintext bytes that follow the ACK of STARTTLS, because an attacker may have injected
   * them.
   */
  consume(bytes: Uint8Array, start: number, end: number): number {
    let at = start;
    while (at < end && this.currentState !== 'TRANSMISSION' && this.currentState !== 'TLS') {
      if (this.currentState === 'CLOSED') return end - start;
      const count = Math.min(this.expectedBytes - this.receivedBytes, end - at);
      this.buffer.set(bytes.subarray(at, at + count), this.receivedBytes);
      this.receivedBytes += count;
      at += count;
      while (this.receivedBytes === this.expectedBytes && this.isParsing) this.step();
    }
    return at - start;
  }

  /**
   * Continues the negotiation after the TLS handshake. From now on the caller encrypts the sink's
   * output and passes only decrypted bytes to `consume`.
   */
  onTlsEstablished(): void {
    assert(this.currentState === 'TLS', 'client handshake: TLS in the wrong state');
    this.sendFirstOption();
  }

  private get isParsing(): boolean {
    return !INACTIVE_STATES.has(this.currentState);
  }

  private step(): void {
    this.receivedBytes = 0;
    if (this.currentState === 'GREETING') this.onGreeting();
    else if (this.replyBytes < 0) this.onReplyHeader();
    else this.onReply();
  }

  private transition(next: ClientHandshakeState, expectedBytes: number): void {
    const allowed: readonly string[] = CLIENT_HANDSHAKE_STATES[this.currentState];
    assert(allowed.includes(next), 'client handshake: invalid state transition');
    this.currentState = next;
    this.expectedBytes = expectedBytes;
    this.replyBytes = -1;
    this.replyCount = 0;
    this.totalReplyBytes = 0;
  }

  private fail(reason: string): void {
    this.failure = reason;
    this.transition('CLOSED', 0);
  }

  private onGreeting(): void {
    const flags = readGreeting(this.view, 0);
    if (flags === undefined) {
      this.fail('the server is not an NBD server, or uses oldstyle negotiation');
      return;
    }
    if ((flags & HANDSHAKE_FLAG.FIXED_NEWSTYLE) === 0) {
      this.fail('the server does not support fixed newstyle negotiation');
      return;
    }
    const clientFlags = new Uint8Array(SIZE.CLIENT_FLAGS);
    new DataView(clientFlags.buffer).setUint32(0, CLIENT_FLAG.FIXED_NEWSTYLE);
    this.sink.write(clientFlags);
    if (!this.wantsTls) {
      this.sendFirstOption();
      return;
    }
    this.sendOption(OPTION.STARTTLS, new Uint8Array(0));
    this.transition('STARTTLS', SIZE.OPTION_REPLY);
  }

  private sendFirstOption(): void {
    const { handover, peerName } = this.discovery;
    if (handover !== undefined) {
      this.sendOption(OPTION.HANDOVER, encodeHandoverRequest(this.exportName, handover.message));
      this.transition('HANDOVER', SIZE.OPTION_REPLY);
    } else if (peerName !== undefined) {
      this.sendOption(OPTION.HANDOVER, encodePeerCheck(this.exportName, peerName));
      this.transition('PEER', SIZE.OPTION_REPLY);
    } else this.announceWriter();
  }

  private onPeerCheck(): void {
    if (isAccepted(Uint8Array.from(this.handoverAnswer))) this.announceWriter();
    else
      this.rejectServer(
        `the host that answered is not ${this.discovery.peerName}. Check the addresses in [peers], and the network`,
      );
  }

  private rejectServer(reason: string): void {
    this.isMisdirected = true;
    this.fail(reason);
  }

  private announceWriter(): void {
    if (this.writer === undefined) {
      this.requestStructuredReplies();
      return;
    }
    this.sendOption(OPTION.WRITER, encodeWriter(this.writer));
    this.transition('WRITER', SIZE.OPTION_REPLY);
  }

  /**
   * Handles the reply to WRITER, and continues with STRUCTURED_REPLY after an ACK or ERR_UNSUP.
   * Only ERR_UNSUP means that the server does not restrict an export to one writing mirror. Any
   * other error ends the handshake, because continuing as a plain client would bypass that
   * restriction on a server that does have it.
   */
  private onWriter(lengthBytes: number): void {
    const type = this.replyType;
    if (type === REPLY.ACK) this.onWriterAccepted(lengthBytes);
    else if (type === REPLY.ERR_UNSUP && this.discovery.serverId !== undefined)
      this.rejectServer(OTHER_SERVER);
    else if (type === REPLY.ERR_UNSUP) this.requestStructuredReplies();
    else if (type === REPLY.ERR_TLS_REQD) this.fail(TLS_REQUIRED);
    else if (isErrorReply(type)) this.refuseExport(lengthBytes);
    else this.fail(`unexpected reply ${getConstantName(REPLY, type)} to WRITER`);
  }

  /** Compares the server's ID before GO, so that a claim or a fence never takes effect on another server. */
  private onWriterAccepted(lengthBytes: number): void {
    this.owner = null;
    this.serverId = /^[0-9a-f]{16}/.exec(decodeUtf8(this.buffer, 0, lengthBytes) ?? '')?.[0];
    const { serverId: expected } = this.discovery;
    if (expected === undefined || this.serverId === expected) this.requestStructuredReplies();
    else this.rejectServer(OTHER_SERVER);
  }

  private onHandover(lengthBytes: number): void {
    const type = this.replyType;
    if (type === REPLY.HANDOVER) this.handoverAnswer.push(...this.buffer.subarray(0, lengthBytes));
    else if (type === REPLY.ERR_UNSUP) this.fail('the server is not dmiod');
    else if (type === REPLY.ERR_TLS_REQD) this.fail(TLS_REQUIRED);
    else if (type !== REPLY.ACK) this.refuseExport(lengthBytes);
    else if (this.currentState === 'PEER') this.onPeerCheck();
    else if (this.discovery.handover?.onAnswer(Uint8Array.from(this.handoverAnswer)) === true)
      this.requestStructuredReplies();
    else {
      this.sendOption(OPTION.ABORT, new Uint8Array(0));
      this.fail('the export was not opened');
    }
  }

  private requestStructuredReplies(): void {
    this.sendOption(OPTION.STRUCTURED_REPLY, new Uint8Array(0));
    this.transition('STRUCTURED', SIZE.OPTION_REPLY);
  }

  private onReplyHeader(): void {
    const { view } = this;
    const pendingOption = OPTION_BY_STATE[this.currentState];
    const lengthBytes = readOptionReplyLength(view, 0);
    const isList = this.currentState === 'LIST' || this.currentState === 'LIST_CONTEXTS';
    const maxReplies = isList
      ? MAX_LIST_REPLIES
      : this.currentState === 'HANDOVER'
        ? MAX_HANDOVER_REPLIES
        : MAX_REPLIES;
    this.replyCount += 1;
    this.totalReplyBytes += lengthBytes;
    if (!isOptionReply(view, 0)) this.fail('invalid option reply magic');
    else if (readOptionReplyOption(view, 0) !== pendingOption) {
      this.fail(
        `unexpected reply to option ${readOptionReplyOption(view, 0)}, which was not requested`,
      );
    } else if (lengthBytes > MAX_REPLY_BYTES) {
      this.fail(`option reply is too long (${lengthBytes} bytes)`);
    } else if (this.replyCount > maxReplies) {
      this.fail(`more than ${maxReplies} replies to one option`);
    } else if (this.totalReplyBytes > MAX_LIST_BYTES) {
      this.fail(`more than ${MAX_LIST_BYTES} bytes of replies to one option`);
    } else {
      this.replyType = readOptionReplyType(view, 0);
      this.replyBytes = lengthBytes;
      this.expectedBytes = lengthBytes;
    }
  }

  private onReply(): void {
    const lengthBytes = this.replyBytes;
    this.replyBytes = -1;
    this.expectedBytes = SIZE.OPTION_REPLY;
    if (this.currentState === 'STARTTLS') this.onStartTls(lengthBytes);
    else if (this.currentState === 'WRITER') this.onWriter(lengthBytes);
    else if (this.currentState === 'HANDOVER' || this.currentState === 'PEER')
      this.onHandover(lengthBytes);
    else if (this.currentState === 'STRUCTURED') this.onStructured(lengthBytes);
    else if (this.currentState === 'LIST') this.onList(lengthBytes);
    else if (this.currentState === 'LIST_CONTEXTS') this.onListContexts(lengthBytes);
    else if (this.currentState === 'CONTEXT') this.onContext(lengthBytes);
    else this.onGo(lengthBytes);
  }

  private onStartTls(lengthBytes: number): void {
    if (this.replyType !== REPLY.ACK) {
      this.fail(`the server does not support TLS (${getConstantName(REPLY, this.replyType)})`);
    } else if (lengthBytes > 0) this.fail('unexpected payload in an ACK reply');
    else this.transition('TLS', 0);
  }

  private onStructured(lengthBytes: number): void {
    if (this.replyType === REPLY.ACK) {
      if (lengthBytes > 0) {
        this.fail('unexpected payload in an ACK reply');
        return;
      }
      this.isStructured = true;
    } else if (!isErrorReply(this.replyType)) {
      this.fail(`unexpected reply ${getConstantName(REPLY, this.replyType)} to STRUCTURED_REPLY`);
      return;
    } else if (this.replyType === REPLY.ERR_TLS_REQD) {
      this.fail(TLS_REQUIRED);
      return;
    }
    if (!this.isStructured) {
      this.sendGo();
      return;
    }
    if (this.discovery.selectExport === undefined) {
      this.listContexts();
      return;
    }
    this.sendOption(OPTION.LIST, new Uint8Array(0));
    this.transition('LIST', SIZE.OPTION_REPLY);
  }

  /**
   * Collects the replies to LIST, each of which has a u32 name length, the name and a description.
   * After the ACK, continues with the export that the caller chooses.
   */
  private onList(lengthBytes: number): void {
    if (this.replyType === REPLY.SERVER) {
      const nameEnd = lengthBytes < 4 ? Infinity : 4 + this.view.getUint32(0);
      const name = nameEnd > lengthBytes ? undefined : decodeUtf8(this.buffer, 4, nameEnd);
      if (name === undefined) this.fail('SERVER reply has an invalid name');
      else this.exports.set(name, decodeUtf8(this.buffer, nameEnd, lengthBytes) ?? '');
    } else if (this.replyType === REPLY.ACK) {
      const name = this.discovery.selectExport?.(this.exports);
      if (name === undefined) this.fail('the server lists no suitable export');
      else {
        this.exportName = name;
        this.listContexts();
      }
    } else
      this.fail(`the server did not list its exports (${getConstantName(REPLY, this.replyType)})`);
  }

  private listContexts(): void {
    const { listing } = this.discovery;
    if (listing === undefined) {
      this.selectContext();
      return;
    }
    const request = encodeMetaContextRequest(this.exportName, listing.query);
    this.sendOption(OPTION.LIST_META_CONTEXT, request);
    this.transition('LIST_CONTEXTS', SIZE.OPTION_REPLY);
  }

  private onListContexts(lengthBytes: number): void {
    if (this.replyType !== REPLY.META_CONTEXT) this.selectContext();
    else if (lengthBytes >= 4)
      this.discovery.listing?.onContext(decodeUtf8(this.buffer, 4, lengthBytes) ?? '');
  }

  private get context(): string {
    return this.discovery.context ?? CONTEXT.ALLOCATION;
  }

  private selectContext(): void {
    this.sendOption(
      OPTION.SET_META_CONTEXT,
      encodeMetaContextRequest(this.exportName, this.context),
    );
    this.transition('CONTEXT', SIZE.OPTION_REPLY);
  }

  /**
   * Handles a reply to SET_META_CONTEXT: a META_CONTEXT with the context ID if the server supports
   * base:allocation, followed by an ACK, after which GO is sent. An error reply also leads to GO,
   * without a context, because GO reports any problem with the export itself. Any other context or
   * reply fails the handshake.
   */
  private onContext(lengthBytes: number): void {
    if (this.replyType === REPLY.META_CONTEXT) {
      const name = lengthBytes < 4 ? undefined : decodeUtf8(this.buffer, 4, lengthBytes);
      if (name !== this.context)
        this.fail('the server selected a metadata context that was not requested');
      else this.allocationId = this.view.getUint32(0);
    } else if (this.replyType === REPLY.ACK || isErrorReply(this.replyType)) {
      if (this.replyType !== REPLY.ACK) this.allocationId = null;
      this.sendGo();
    } else
      this.fail(`unexpected reply ${getConstantName(REPLY, this.replyType)} to SET_META_CONTEXT`);
  }

  private sendGo(): void {
    this.sendOption(OPTION.GO, encodeGoRequest(this.exportName));
    this.transition('GO', SIZE.OPTION_REPLY);
  }

  private onGo(lengthBytes: number): void {
    if (this.replyType === REPLY.INFO) this.onInfo(lengthBytes);
    else if (this.replyType === REPLY.ACK) {
      if (lengthBytes > 0) this.fail('unexpected payload in an ACK reply');
      else if (this.sizeBytes < 0)
        this.fail('the server acknowledged GO without sending the export size');
      else this.finish();
    } else if (this.replyType === REPLY.ERR_UNSUP) {
      this.fail('the server does not support NBD_OPT_GO. Upgrade the server');
    } else if (isErrorReply(this.replyType)) this.refuseExport(lengthBytes);
    else this.fail(`unexpected reply ${getConstantName(REPLY, this.replyType)} to GO`);
  }

  private refuseExport(lengthBytes: number): void {
    const text = decodeUtf8(this.buffer, 0, lengthBytes) ?? '';
    const message = replaceControlChars(text, ' ').replace(/ +/g, ' ').slice(0, 200);
    this.errorReply = this.replyType;
    if (this.errorReply === REPLY.ERR_TAKEN_OVER || this.errorReply === REPLY.ERR_NOT_YET) {
      this.fail(message);
      return;
    }
    const name = getConstantName(REPLY, this.replyType);
    const detail = message === '' ? name : `${name}: ${message}`;
    this.fail(`the server refused export "${this.exportName}" (${detail})`);
  }

  private onInfo(lengthBytes: number): void {
    if (lengthBytes < 2) {
      this.fail('INFO reply is too short');
      return;
    }
    switch (this.view.getUint16(0)) {
      case INFO.EXPORT:
        if (lengthBytes !== SIZE.INFO_EXPORT) this.fail('INFO_EXPORT reply has an invalid length');
        else this.onExport();
        return;
      case INFO.BLOCK_SIZE:
        this.onBlockSize(lengthBytes);
        return;
      case INFO.NAME: {
        const name = decodeUtf8(this.buffer, 2, lengthBytes);
        if (name === undefined) this.fail('the export name is not valid UTF-8');
        else this.canonicalName = escapeControlChars(name);
        return;
      }
      case INFO.SESSION: {
        const text = decodeUtf8(this.buffer, 2, lengthBytes) ?? '';
        const [, sessionId, verifier] = /^([0-9a-f]{16})([0-9a-f]{16})?/.exec(text) ?? [];
        if (this.owner !== undefined && sessionId !== undefined)
          this.sessionIds = { sessionId, verifier };
        return;
      }
      case INFO.DISK:
        this.isDisk = this.owner !== undefined;
        return;
      case INFO.OWNER:
        if (this.owner !== undefined) this.onOwner(lengthBytes);
        return;
      default:
    }
  }

  /**
   * Decodes the INFO reply of type OWNER, which names the mirror that owns the export: u16 type,
   * and the owner (see `decodeOwner`).
   */
  private onOwner(lengthBytes: number): void {
    const owner = decodeOwner(this.buffer.subarray(2, lengthBytes));
    if (owner === undefined) this.fail('INFO_OWNER reply has no valid writer');
    else this.owner = owner;
  }

  private onExport(): void {
    this.sizeBytes = readU64(this.view, 2);
    this.transmissionFlags = this.view.getUint16(10);
    if (this.sizeBytes === U64_OVERFLOW) this.fail('the export is too large (2^53 bytes or more)');
    else if ((this.transmissionFlags & TRANSMISSION_FLAG.HAS_FLAGS) === 0) {
      this.fail('the transmission flags do not include HAS_FLAGS');
    }
  }

  /** Decodes INFO_BLOCK_SIZE and checks the three values against "Size constraints". */
  private onBlockSize(lengthBytes: number): void {
    if (lengthBytes !== SIZE.INFO_BLOCK_SIZE) {
      this.fail('INFO_BLOCK_SIZE reply has an invalid length');
      return;
    }
    const minimum = this.view.getUint32(2);
    const preferred = this.view.getUint32(6);
    const maximum = this.view.getUint32(10);
    const isValidMinimum = minimum >= 1 && minimum <= MAX_MINIMUM_BLOCK && isPowerOfTwo(minimum);
    if (!isValidMinimum || !isPowerOfTwo(preferred) || preferred < minimum || maximum < minimum) {
      this.fail(
        `invalid block sizes (minimum ${minimum}, preferred ${preferred}, maximum ${maximum})`,
      );
    } else this.blockSizes = { minimum, preferred, maximum };
  }

  private finish(): void {
    const { minimum, preferred, maximum } = this.blockSizes;
    this.serverInfo = {
      sizeBytes: this.sizeBytes,
      transmissionFlags: this.transmissionFlags,
      canonicalName: this.canonicalName,
      minimumBlockBytes: minimum,
      preferredBlockBytes: preferred,
      maximumPayloadBytes: maximum,
      isStructured: this.isStructured,
      allocationId: this.allocationId,
      ...(this.owner !== undefined && { owner: this.owner }),
      ...(this.serverId !== undefined && { serverId: this.serverId }),
      ...this.sessionIds,
      ...(this.isDisk && { isDisk: true }),
    };
    this.transition('TRANSMISSION', 0);
  }

  private sendOption(option: number, data: Uint8Array): void {
    const bytes = new Uint8Array(SIZE.OPTION + data.length);
    writeOption(new DataView(bytes.buffer), 0, option, data.length);
    bytes.set(data, SIZE.OPTION);
    this.sink.write(bytes);
  }
}

/**
 * Returns the data of an NBD_OPT_SET_META_CONTEXT or LIST_META_CONTEXT with one query: u32 name length,
 * export name, u32 query count, u32 query length, query.
 */
function encodeMetaContextRequest(exportName: string, context: string): Uint8Array {
  const name = encodeUtf8(exportName) ?? new Uint8Array(0);
  const query = encodeUtf8(context) ?? new Uint8Array(0);
  const data = new Uint8Array(12 + name.length + query.length);
  const view = new DataView(data.buffer);
  view.setUint32(0, name.length);
  data.set(name, 4);
  view.setUint32(4 + name.length, 1);
  view.setUint32(8 + name.length, query.length);
  data.set(query, 12 + name.length);
  return data;
}

/**
 * Returns the data of an NBD_OPT_GO that requests the block sizes and the canonical name: u32 name
 * length, export name, u16 count, and one u16 per information type.
 */
function encodeGoRequest(exportName: string): Uint8Array {
  const name = encodeUtf8(exportName) ?? new Uint8Array(0);
  const infos = [INFO.BLOCK_SIZE, INFO.NAME];
  const data = new Uint8Array(4 + name.length + 2 + 2 * infos.length);
  const view = new DataView(data.buffer);
  view.setUint32(0, name.length);
  data.set(name, 4);
  view.setUint16(4 + name.length, infos.length);
  for (const [i, info] of infos.entries()) view.setUint16(6 + name.length + 2 * i, info);
  return data;
}

/** Returns the data of a HANDOVER option: u32 name length, export name, message. */
function encodeHandoverRequest(exportName: string, message: Uint8Array): Uint8Array {
  const name = encodeUtf8(exportName) ?? new Uint8Array(0);
  const data = new Uint8Array(4 + name.length + message.length);
  new DataView(data.buffer).setUint32(0, name.length);
  data.set(name, 4);
  data.set(message, 4 + name.length);
  return data;
}

/**
 * Returns the data of a HANDOVER option that only the host `peerName` accepts. The request "volume" changes
 * nothing, and succeeds for every device name (daemon/devices/peers/messages.ts).
 */
function encodePeerCheck(exportName: string, peerName: string): Uint8Array {
  const message = JSON.stringify({ to: peerName, request: { action: 'volume' } });
  // A message is about a device, so omit the name of a snapshot.
  const [device = ''] = exportName.split('@');
  return encodeHandoverRequest(device, encodeUtf8(message) ?? new Uint8Array(0));
}

/** Returns true if a peer's answer is a result, and not a refusal. */
function isAccepted(answer: Uint8Array): boolean {
  try {
    const parsed: unknown = JSON.parse(decodeUtf8(answer, 0, answer.length) ?? '');
    return typeof parsed === 'object' && parsed !== null && 'result' in parsed;
  } catch (error) {
    if (!(error instanceof SyntaxError)) throw error;
    return false;
  }
}

function isErrorReply(type: number): boolean {
  return type >= 2 ** 31;
}
