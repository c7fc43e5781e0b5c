/*
 * The server side of the NBD handshake. Quoted names are sections of the NBD specification
 * (doc/proto.md in NetworkBlockDevice/nbd).
 *
 * The handshake is a state machine without a socket: the caller passes received bytes to `consume`,
 * and replies go to a `ByteSink`. An `ExportDirectory` supplies the exports, and a `ClientPolicy`
 * decides what this client may do. When the state becomes TRANSMISSION, the caller starts a session
 * (core/export/session.ts) with `selectedExport` and `negotiated`.
 *
 * The client is untrusted, so the cost of a handshake is bounded. At most LIMIT.OPTION_BYTES of an
 * option are buffered, the number of options is limited, and no input is parsed while the client
 * leaves replies unread.
 *
 * Besides the standard options, the server supports WRITER. With this dmiod extension, a mirror
 * that uses the export as a leg identifies itself, so that only one host at a time can write
 * (writer.ts). A second extension, HANDOVER, carries the messages of core/handover.
 */

import { assert } from '../base/assert.ts';
import { DEFAULT_NEGOTIATED, type NegotiatedOptions } from './negotiated.ts';
import { REPLY_STYLE } from './chunk.ts';
import {
  ACCESS,
  ALLOW_ALL_POLICY,
  TLS_MODE,
  type ClientPolicy,
  type ExportDirectory,
  type NegotiableExport,
} from './directory.ts';
import * as reply from './option-reply.ts';
import {
  CLIENT_FLAG,
  HANDSHAKE_FLAG,
  LIMIT,
  getConstantName,
  OPTION,
  REPLY,
  SIZE,
  TRANSMISSION_FLAG,
  type ReplyType,
} from './proto.ts';
import {
  parseInfoRequest,
  type InfoRequest,
  listContexts,
  parseContextRequest,
  parseHandoverRequest,
  selectContexts,
} from './option-request.ts';
import { decodeUtf8 } from '../base/utf8.ts';
import { isOption, readOptionLength, readOptionType } from './wire.ts';
import { decodeWriter, isOwned, type WriterRequest } from './writer.ts';

export interface ByteSink {
  /** Sends the bytes and takes ownership of the array. */
  write(bytes: Uint8Array): void;
  /**
   * True while the peer is not reading earlier output, which pauses the server's handshake. If the
   * property is absent, the sink never fills.
   */
  readonly isFull?: boolean;
}

/**
 * The server's states in "Fixed newstyle negotiation", each with the states that may follow it.
 * `ServerHandshake.transition` asserts that every step is listed here.
 */
export const HANDSHAKE_STATES = {
  /** The greeting was sent; waiting for the 4 bytes of client flags. */
  CLIENT_FLAGS: ['OPTION', 'CLOSED'],
  /** Waiting for a 16-byte option header. */
  OPTION: ['DATA', 'SKIP', 'CLOSED'],
  /** Buffering the data of a supported option. */
  DATA: ['OPTION', 'TRANSMISSION', 'TLS', 'CLOSED'],
  /** Discarding the data of an unsupported, refused or oversized option. */
  SKIP: ['OPTION', 'CLOSED'],
  /** The caller runs the TLS handshake and then calls onTlsEstablished. */
  TLS: ['OPTION'],
  /** An export was selected; further input belongs to the session. */
  TRANSMISSION: [],
  /** The handshake ended without an export; further input is discarded. */
  CLOSED: [],
} as const;
export type HandshakeState = keyof typeof HANDSHAKE_STATES;

const WRITER_ERROR_REPLIES = {
  'not-yet': REPLY.ERR_NOT_YET,
  duplicate: REPLY.ERR_DUPLICATE_WRITER,
  'taken-over': REPLY.ERR_TAKEN_OVER,
  fenced: REPLY.ERR_FENCED,
  failed: REPLY.ERR_PLATFORM,
} as const;

/**
 * Negotiates with one client until the client has selected an export or the connection must close.
 */
export class ServerHandshake<E extends NegotiableExport> {
  /** The export that the client selected. Defined once the state is TRANSMISSION. */
  selectedExport: E | undefined;
  /** In CLOSED, the reason to log. Empty if the client ended the handshake with ABORT. */
  failure = '';
  /**
   * The export for which the current option is waiting (`ClientPolicy.isStarting`). The caller
   * continues the handshake by calling `consume` again, with or without new bytes.
   */
  awaitedExport: string | undefined;

  private negotiatedOptions: NegotiatedOptions = DEFAULT_NEGOTIATED;
  private policy: ClientPolicy;
  /**
   * The export name that SET_META_CONTEXT used. The selected contexts apply only if the client then
   * opens an export by the same name.
   */
  private contextsExportName: string | undefined;
  /** The identity from the WRITER option, if the client sent one. */
  private writer: WriterRequest | undefined;
  private currentState: HandshakeState = 'CLIENT_FLAGS';
  private readonly exports: ExportDirectory<E>;
  private readonly sink: ByteSink;
  private readonly buffer = new Uint8Array(LIMIT.OPTION_BYTES);
  private readonly view = new DataView(this.buffer.buffer);
  private receivedBytes = 0;
  /**
   * The number of bytes that the current state needs. SKIP discards them, and other states buffer
   * them.
   */
  private expectedBytes: number = SIZE.CLIENT_FLAGS;
  private option = 0;
  private optionCount = 0;
  private maxOptions: number = LIMIT.OPTIONS;
  private isFixedNewstyle = false;
  private sendsZeroPadding = true;
  /**
   * The reply type to send, with `skipText`, once the data of the current option has been skipped.
   */
  private skipReply: ReplyType = REPLY.ERR_UNSUP;
  private skipText = '';

  /** Starts the handshake by writing the server's greeting to `sink`. */
  constructor(exports: ExportDirectory<E>, sink: ByteSink, policy = ALLOW_ALL_POLICY) {
    this.exports = exports;
    this.sink = sink;
    this.policy = policy;
    sink.write(reply.greeting(HANDSHAKE_FLAG.FIXED_NEWSTYLE | HANDSHAKE_FLAG.NO_ZEROES));
  }

  get state(): HandshakeState {
    return this.currentState;
  }

  /** The connection's negotiated settings. They are final once the state is TRANSMISSION. */
  get negotiated(): NegotiatedOptions {
    return this.negotiatedOptions;
  }

  /**
   * Resumes the negotiation after the TLS handshake, with a new policy that reflects the client's
   * authenticated identity. Everything that was negotiated in plaintext is discarded, because an
   * attacker may have injected it ("NBD_OPT_STARTTLS").
   */
  onTlsEstablished(policy: ClientPolicy): void {
    assert(
      policy.tls === TLS_MODE.SECURED,
      'the channel is secured, but the TLS mode is not SECURED',
    );
    this.policy = policy;
    this.negotiatedOptions = DEFAULT_NEGOTIATED;
    this.contextsExportName = undefined;
    this.writer = undefined;
    this.nextOption();
  }

  /**
   * Parses the received bytes [start, end), which may be split at any point, and returns the number
   * of bytes consumed. Bytes remain unconsumed in four cases:
   *
   * - An option is waiting for `awaitedExport`.
   * - The state has become TRANSMISSION. The remaining bytes are the client's first requests.
   * - The state has become TLS. The remaining bytes arrived before encryption and must not be
   *   trusted.
   * - The sink is full. The caller passes the remaining bytes again later. If a client sends
   *   options and never reads, the server therefore queues at most one response beyond what the
   *   socket can buffer.
   */
  consume(bytes: Uint8Array, start: number, end: number): number {
    let at = start;
    if (this.awaitedExport !== undefined) this.step();
    while (at < end && this.currentState !== 'TRANSMISSION' && this.currentState !== 'TLS') {
      if (this.currentState === 'CLOSED') return end - start;
      if (this.sink.isFull === true || this.awaitedExport !== undefined) break;
      const count = Math.min(this.expectedBytes - this.receivedBytes, end - at);
      if (this.currentState !== 'SKIP') {
        this.buffer.set(bytes.subarray(at, at + count), this.receivedBytes);
      }
      this.receivedBytes += count;
      at += count;
      this.step();
    }
    return at - start;
  }

  /**
   * Runs the current state's handler once all expected bytes have arrived. This is a loop because
   * the next state may expect no bytes, as for an option without data.
   */
  private step(): void {
    while (this.receivedBytes === this.expectedBytes) {
      switch (this.currentState) {
        case 'CLIENT_FLAGS':
          this.onClientFlags();
          break;
        case 'OPTION':
          this.onOption();
          break;
        case 'DATA':
          this.awaitedExport = this.findStartingExport();
          if (this.awaitedExport !== undefined) return;
          this.onData();
          if (this.isWaiting) return;
          break;
        case 'SKIP':
          this.onSkipped();
          break;
        case 'TLS':
        case 'TRANSMISSION':
        case 'CLOSED':
          return;
      }
    }
  }

  private get isWaiting(): boolean {
    return this.awaitedExport !== undefined;
  }

  private findStartingExport(): string | undefined {
    if (this.policy.isStarting === undefined) return undefined;
    const name = this.parseExportName();
    const mayOpen = this.option !== OPTION.LIST && this.option !== OPTION.HANDOVER;
    return name !== undefined && this.policy.isStarting(name, mayOpen) ? name : undefined;
  }

  private parseExportName(): string | undefined {
    const { option, buffer, expectedBytes } = this;
    if (option === OPTION.LIST) return '';
    if (option === OPTION.EXPORT_NAME) return decodeUtf8(buffer, 0, expectedBytes);
    if (option === OPTION.HANDOVER) return parseHandoverRequest(buffer, expectedBytes)?.exportName;
    const isInfo = option === OPTION.INFO || option === OPTION.GO;
    if (!isInfo && option !== OPTION.LIST_META_CONTEXT && option !== OPTION.SET_META_CONTEXT)
      return undefined;
    const request = (isInfo ? parseInfoRequest : parseContextRequest)(buffer, expectedBytes);
    return typeof request === 'string' ? undefined : request.exportName;
  }

  private transition(next: HandshakeState, expectedBytes: number): void {
    const allowed: readonly string[] = HANDSHAKE_STATES[this.currentState];
    assert(allowed.includes(next), 'handshake: invalid state transition');
    assert(
      next === 'SKIP' || expectedBytes <= this.buffer.length,
      'handshake: the expected data exceeds the buffer',
    );
    this.currentState = next;
    this.receivedBytes = 0;
    this.expectedBytes = expectedBytes;
  }

  private fail(reason: string): void {
    this.failure = reason;
    this.transition('CLOSED', 0);
  }

  private sendReply(type: ReplyType, text = ''): void {
    this.sink.write(reply.optionReply(this.option, type, reply.message(text)));
  }

  private nextOption(): void {
    this.transition('OPTION', SIZE.OPTION);
  }

  /** Checks the client's flags. An unknown flag must end the connection ("Client flags"). */
  private onClientFlags(): void {
    const flags = this.view.getUint32(0);
    const known = CLIENT_FLAG.FIXED_NEWSTYLE | CLIENT_FLAG.NO_ZEROES;
    if ((flags & ~known) !== 0) {
      this.fail(`unknown client flags 0x${flags.toString(16)}`);
      return;
    }
    this.isFixedNewstyle = (flags & CLIENT_FLAG.FIXED_NEWSTYLE) !== 0;
    this.sendsZeroPadding = (flags & CLIENT_FLAG.NO_ZEROES) === 0;
    this.nextOption();
  }

  private onOption(): void {
    if (!isOption(this.view, 0)) {
      this.fail('invalid option magic');
      return;
    }
    this.option = readOptionType(this.view, 0);
    this.optionCount += 1;
    if (this.option === OPTION.SET_META_CONTEXT) {
      // Clear the selected metadata contexts now, because SET_META_CONTEXT replaces the previous
      // selection even if the option fails.
      this.negotiatedOptions = { ...this.negotiatedOptions, contexts: 0 };
      this.contextsExportName = undefined;
    }
    const lengthBytes = readOptionLength(this.view, 0);
    const name = getConstantName(OPTION, this.option);
    if (this.optionCount > this.maxOptions) {
      this.fail(`more than ${this.maxOptions} options`);
    } else if (lengthBytes > LIMIT.SKIPPED_OPTION_BYTES) {
      this.fail(`option ${name} is too long (${lengthBytes} bytes)`);
    } else if (!this.isFixedNewstyle && this.option !== OPTION.EXPORT_NAME) {
      // Disconnect instead of replying, because a client without FIXED_NEWSTYLE could not parse an
      // option reply.
      this.fail(`option ${name} from a client without fixed newstyle`);
    } else if (this.isTlsRequired()) {
      this.rejectWithoutTls(lengthBytes, name);
    } else if (!this.isOptionSupported()) {
      this.skip(lengthBytes, REPLY.ERR_UNSUP, `option ${name} is not supported`);
    } else if (lengthBytes <= LIMIT.OPTION_BYTES) {
      this.transition('DATA', lengthBytes);
    } else if (this.option === OPTION.EXPORT_NAME) {
      this.fail(`the export name is too long (${lengthBytes} bytes)`);
    } else if (this.option === OPTION.ABORT) {
      // The data of ABORT is ignored ("NBD_OPT_ABORT"), so even an oversized ABORT gets an ACK.
      this.skip(lengthBytes, REPLY.ACK, '');
    } else {
      this.skip(
        lengthBytes,
        REPLY.ERR_TOO_BIG,
        `the option data is too long (${lengthBytes} bytes)`,
      );
    }
  }

  private isOptionSupported(): boolean {
    if (this.option === OPTION.HANDOVER) return this.policy.answerHandover !== undefined;
    return this.option === OPTION.WRITER
      ? this.policy.authorizeWriter !== undefined
      : isStandardOption(this.option);
  }

  /**
   * Returns true if the current option must be refused until TLS is active. In "FORCEDTLS" mode
   * that applies to every option except STARTTLS and ABORT, including unknown options.
   */
  private isTlsRequired(): boolean {
    if (this.policy.tls !== TLS_MODE.FORCED) return false;
    return this.option !== OPTION.STARTTLS && this.option !== OPTION.ABORT;
  }

  /**
   * Skips the option's data and replies ERR_TLS_REQD. EXPORT_NAME has no error reply, and closes
   * the connection instead.
   */
  private rejectWithoutTls(lengthBytes: number, name: string): void {
    if (this.option === OPTION.EXPORT_NAME) this.fail('EXPORT_NAME before STARTTLS');
    else this.skip(lengthBytes, REPLY.ERR_TLS_REQD, `${name}: TLS is required`);
  }

  private skip(lengthBytes: number, type: ReplyType, text: string): void {
    this.skipReply = type;
    this.skipText = text;
    this.transition('SKIP', lengthBytes);
  }

  private onSkipped(): void {
    this.sendReply(this.skipReply, this.skipText);
    if (this.option === OPTION.ABORT) this.transition('CLOSED', 0);
    else this.nextOption();
  }

  private onData(): void {
    const lengthBytes = this.expectedBytes;
    if (this.option === OPTION.ABORT) {
      this.sendReply(REPLY.ACK);
      this.transition('CLOSED', 0);
    } else if (this.policy.rejectionReason !== undefined) {
      if (this.option === OPTION.EXPORT_NAME) this.fail(this.policy.rejectionReason);
      else this.replyAndContinue(REPLY.ERR_POLICY, this.policy.rejectionReason);
    } else if (this.option === OPTION.EXPORT_NAME) {
      this.onExportName(lengthBytes);
    } else if (this.exports.isShuttingDown) {
      this.sendReply(REPLY.ERR_SHUTDOWN, 'the server is shutting down');
      this.nextOption();
    } else {
      this.dispatchOption(lengthBytes);
    }
  }

  private dispatchOption(lengthBytes: number): void {
    switch (this.option) {
      case OPTION.LIST:
        this.onList(lengthBytes);
        return;
      case OPTION.STARTTLS:
        this.onStartTls(lengthBytes);
        return;
      case OPTION.STRUCTURED_REPLY:
      case OPTION.EXTENDED_HEADERS:
        this.onReplyStyle(lengthBytes);
        return;
      case OPTION.LIST_META_CONTEXT:
      case OPTION.SET_META_CONTEXT:
        this.onContexts(lengthBytes);
        return;
      case OPTION.HANDOVER:
        this.onHandover(lengthBytes);
        return;
      case OPTION.WRITER:
        this.writer = decodeWriter(this.buffer.subarray(0, lengthBytes));
        if (this.writer !== undefined) this.replyAndContinue(REPLY.ACK, this.policy.serverId);
        else this.replyAndContinue(REPLY.ERR_INVALID, 'WRITER: invalid number, id or host name');
        return;
      default:
        assert(
          this.option === OPTION.INFO || this.option === OPTION.GO,
          'no handler for this option',
        );
        this.onInfoOrGo(lengthBytes);
    }
  }

  private onHandover(lengthBytes: number): void {
    const request = parseHandoverRequest(this.buffer, lengthBytes);
    if (request === undefined) {
      this.replyAndContinue(REPLY.ERR_INVALID, 'HANDOVER: invalid export name');
      return;
    }
    const answer = this.policy.answerHandover?.(request.exportName, request.message);
    if (answer === undefined) {
      this.awaitedExport = request.exportName;
      return;
    }
    for (let at = 0; at < answer.length; at += LIMIT.STRING_BYTES) {
      const piece = answer.subarray(at, at + LIMIT.STRING_BYTES);
      this.sink.write(reply.optionReply(this.option, REPLY.HANDOVER, piece));
    }
    this.replyAndContinue(REPLY.ACK);
  }

  private replyAndContinue(type: ReplyType, text = ''): void {
    this.sendReply(type, text);
    this.nextOption();
  }

  private onStartTls(lengthBytes: number): void {
    if (lengthBytes > 0) {
      this.replyAndContinue(REPLY.ERR_INVALID, 'STARTTLS takes no data');
    } else if (this.policy.tls === TLS_MODE.OFF) {
      this.replyAndContinue(REPLY.ERR_POLICY, 'TLS is not enabled on this server');
    } else if (this.policy.tls === TLS_MODE.SECURED) {
      this.replyAndContinue(REPLY.ERR_INVALID, 'TLS is already active');
    } else {
      this.sendReply(REPLY.ACK);
      this.transition('TLS', 0);
    }
  }

  /**
   * Handles STRUCTURED_REPLY and EXTENDED_HEADERS. Repeating an option is harmless, but a client
   * cannot go back from extended headers to structured replies.
   */
  private onReplyStyle(lengthBytes: number): void {
    const isExtended = this.option === OPTION.EXTENDED_HEADERS;
    if (lengthBytes > 0) {
      this.replyAndContinue(
        REPLY.ERR_INVALID,
        `${getConstantName(OPTION, this.option)} takes no data`,
      );
    } else if (!isExtended && this.negotiatedOptions.style === REPLY_STYLE.EXTENDED) {
      this.replyAndContinue(
        REPLY.ERR_EXT_HEADER_REQD,
        'extended headers have already been negotiated',
      );
    } else {
      const style = isExtended ? REPLY_STYLE.EXTENDED : REPLY_STYLE.STRUCTURED;
      this.negotiatedOptions = { ...this.negotiatedOptions, style };
      this.replyAndContinue(REPLY.ACK);
    }
  }

  private onContexts(lengthBytes: number): void {
    const isSet = this.option === OPTION.SET_META_CONTEXT;
    const request = parseContextRequest(this.buffer, lengthBytes);
    if (typeof request === 'string') {
      this.replyAndContinue(REPLY.ERR_INVALID, request);
      return;
    }
    if (isSet && this.negotiatedOptions.style === REPLY_STYLE.SIMPLE) {
      this.replyAndContinue(REPLY.ERR_INVALID, 'metadata contexts require structured replies');
      return;
    }
    const found = this.findAccessibleExport(request.exportName);
    if (found === undefined) return;
    if (isSet) {
      const selected = selectContexts(found, request.queries);
      for (const { id, name } of selected)
        this.sink.write(reply.metaContext(this.option, id, name));
      const contexts = selected.reduce((mask, { id }) => mask | (1 << (id - 1)), 0);
      const ids = selected.flatMap(({ checkpointId }) => checkpointId ?? []);
      const bitmaps = ids.length > 0 ? ids : undefined;
      this.negotiatedOptions = { ...this.negotiatedOptions, contexts, bitmaps };
      this.contextsExportName = request.exportName;
    } else {
      for (const name of listContexts(found, request.queries))
        this.sink.write(reply.metaContext(this.option, 0, name));
    }
    this.replyAndContinue(REPLY.ACK);
  }

  private findAccessibleExport(name: string): E | undefined {
    const found = this.exports.find(name);
    if (found === undefined) {
      this.replyAndContinue(REPLY.ERR_UNKNOWN, formatUnknownExport(name));
      return undefined;
    }
    const access = this.policy.getAccess(found);
    if (access === ACCESS.TLS_FIRST) {
      this.replyAndContinue(REPLY.ERR_TLS_REQD, this.deny(found, 'requires TLS'));
    } else if (access === ACCESS.NONE) {
      this.replyAndContinue(REPLY.ERR_POLICY, this.deny(found, 'is denied for this client'));
    } else if (found.isShuttingDown) {
      this.replyAndContinue(REPLY.ERR_SHUTDOWN, `export "${found.name}" is shutting down`);
    } else {
      return found;
    }
    return undefined;
  }

  /** Reports a refusal to the policy, and returns its message. */
  private deny(target: E, verdict: string): string {
    const advice = this.policy.explainDenial?.(target);
    const reason = `access to export "${target.name}" ${verdict}${advice === undefined ? '' : `. ${advice}`}`;
    this.policy.onDenied?.(reason);
    return reason;
  }

  /**
   * Returns the transmission flags for this client: the export's flags plus those that follow from
   * the client's access and negotiated options. `name` is the name by which the client requested
   * the export.
   */
  private getTransmissionFlags(target: E, name: string): number {
    let flags = target.transmissionFlags;
    const { style } = this.negotiatedOptions;
    const isReserved = this.writer === undefined && this.policy.isReserved?.(target) === true;
    if (isReserved || this.policy.getAccess(target) === ACCESS.READ) {
      flags |= TRANSMISSION_FLAG.READ_ONLY;
    }
    if (style !== REPLY_STYLE.SIMPLE) flags |= TRANSMISSION_FLAG.SEND_DF;
    if (style === REPLY_STYLE.EXTENDED && this.getSelectedContexts(name) !== 0) {
      flags |= TRANSMISSION_FLAG.BLOCK_STATUS_PAYLOAD;
    }
    return flags;
  }

  private getSelectedContexts(name: string): number {
    return this.contextsExportName === name ? this.negotiatedOptions.contexts : 0;
  }

  /**
   * Handles EXPORT_NAME: sends the export's size and flags, and enters TRANSMISSION. This option
   * has no error reply, so every refusal closes the connection.
   */
  private onExportName(lengthBytes: number): void {
    const isTooLong = lengthBytes > LIMIT.STRING_BYTES;
    const name = isTooLong ? undefined : decodeUtf8(this.buffer, 0, lengthBytes);
    const found = name === undefined ? undefined : this.exports.find(name);
    if (found === undefined || name === undefined) {
      this.fail(formatUnknownExport(name));
    } else if (this.negotiatedOptions.style === REPLY_STYLE.EXTENDED) {
      this.fail('EXPORT_NAME after EXTENDED_HEADERS');
    } else if (this.writer !== undefined) {
      this.fail('EXPORT_NAME after WRITER');
    } else if (this.exports.isShuttingDown || found.isShuttingDown) {
      this.fail(`export "${found.name}" is shutting down`);
    } else if (this.policy.getAccess(found) < ACCESS.READ) {
      this.fail(this.deny(found, 'is denied for this client, or requires TLS'));
    } else {
      const flags = this.getTransmissionFlags(found, name);
      this.sink.write(reply.exportName(found, flags, this.sendsZeroPadding));
      this.selectExport(found, name, flags);
    }
  }

  private onList(lengthBytes: number): void {
    if (lengthBytes > 0) {
      this.sendReply(REPLY.ERR_INVALID, 'LIST takes no data');
    } else {
      const visible = this.exports
        .list()
        .filter((target) => this.policy.getAccess(target) >= ACCESS.READ);
      this.sink.write(reply.servers(visible));
      const limit = LIMIT.OPTIONS + visible.length * LIMIT.OPTIONS_PER_EXPORT;
      this.maxOptions = Math.max(this.maxOptions, limit);
      this.sendReply(REPLY.ACK);
    }
    this.nextOption();
  }

  private onInfoOrGo(lengthBytes: number): void {
    const request = parseInfoRequest(this.buffer, lengthBytes);
    if (typeof request === 'string') {
      this.sendReply(REPLY.ERR_INVALID, request);
      this.nextOption();
      return;
    }
    const found = this.findAccessibleExport(request.exportName);
    if (found === undefined || (this.option === OPTION.GO && !this.checkWriter(found))) return;
    const flags = this.getTransmissionFlags(found, request.exportName);
    this.sendExportInfo(found, request, flags);
    if (this.option === OPTION.GO) this.selectExport(found, request.exportName, flags);
    else this.nextOption();
  }

  /**
   * Returns true if the client may open the export as far as the WRITER extension is concerned.
   * That is always the case for a client that did not send WRITER.
   *
   * For a mirror that did, the policy decides, and may transfer the right to write from another
   * mirror (the export's owner) to this one. If the policy refuses, sends an error reply. Otherwise
   * sends the owner's identity, if there is an owner, and records the mirror's activation in
   * `negotiated` if the mirror gets write access.
   */
  private checkWriter(found: E): boolean {
    const { writer } = this;
    if (writer === undefined || this.policy.authorizeWriter === undefined) return true;
    const mayWrite =
      (this.getTransmissionFlags(found, found.name) & TRANSMISSION_FLAG.READ_ONLY) === 0;
    const decision = this.policy.authorizeWriter(found, writer, mayWrite);
    if (decision.kind !== 'admitted') {
      this.replyAndContinue(WRITER_ERROR_REPLIES[decision.kind], decision.reason);
      return false;
    }
    const { owner } = decision;
    if (owner !== null) this.sink.write(reply.infoOwner(this.option, owner));
    // Record the mirror's activation only if it gets write access, because a read-only mirror
    // cannot conflict with another mirror.
    if (mayWrite) {
      const { activation } = writer;
      const needsTakeover = isOwned(owner) && owner.activation !== activation;
      const ids = this.policy.identifySession?.(found);
      if (ids !== undefined) this.sink.write(reply.infoSession(this.option, ids));
      if (this.policy.isDisk?.(found) === true) this.sink.write(reply.infoDisk(this.option));
      this.negotiatedOptions = {
        ...this.negotiatedOptions,
        activation,
        needsTakeover,
        ...(ids && { sessionId: ids.sessionId }),
      };
    }
    return true;
  }

  private sendExportInfo(found: E, request: InfoRequest, flags: number): void {
    // Always send INFO_EXPORT, because the specification requires it before the ACK even if the
    // client did not ask for it.
    this.sink.write(reply.infoExport(this.option, found, flags));
    if (request.wantsName) this.sink.write(reply.infoName(this.option, found));
    if (request.wantsDescription && found.description !== '') {
      this.sink.write(reply.infoDescription(this.option, found));
    }
    if (request.wantsBlockSize) this.sink.write(reply.infoBlockSize(this.option, found));
    this.sendReply(REPLY.ACK);
  }

  private selectExport(found: E, name: string, flags: number): void {
    // A connection that was announced as read-only stays read-only, even if the export becomes
    // writable.
    const readOnly = (flags & TRANSMISSION_FLAG.READ_ONLY) !== 0;
    this.negotiatedOptions = {
      ...this.negotiatedOptions,
      contexts: this.getSelectedContexts(name),
      readOnly,
    };
    this.selectedExport = found;
    this.transition('TRANSMISSION', 0);
  }
}

function isStandardOption(option: number): boolean {
  switch (option) {
    case OPTION.EXPORT_NAME:
    case OPTION.ABORT:
    case OPTION.LIST:
    case OPTION.INFO:
    case OPTION.GO:
    case OPTION.STARTTLS:
    case OPTION.STRUCTURED_REPLY:
    case OPTION.LIST_META_CONTEXT:
    case OPTION.SET_META_CONTEXT:
    case OPTION.EXTENDED_HEADERS:
      return true;
    default:
      return false;
  }
}

function formatUnknownExport(name: string | undefined): string {
  if (name === undefined) return 'the export name is too long or not valid UTF-8';
  if (name === '')
    return 'there is no default export, because the server does not have exactly one export. Specify an export name';
  return `there is no export named "${name.slice(0, 256)}"`;
}
