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
  selectContexts,
} from './option-request.ts';
import { decodeUtf8 } from '../base/utf8.ts';
import { isOption, readOptionLength, readOptionType } from './wire.ts';
import { decodeWriter, type Writer } from './writer.ts';

/** Where the handshake's bytes go: a socket, a test's array. */
export interface ByteSink {
  /** The bytes are the sink's from now on. */
  write(bytes: Uint8Array): void;
  /** What it has is not taken by the other end: it wants no more of the server's answers now. Absent: never. */
  readonly isFull?: boolean;
}

/**
 * The server's half of proto.md "Fixed newstyle negotiation", as data: what each state waits for,
 * and where its events lead. `Handshake` has one method per state, and asserts every step by this.
 */
export const HANDSHAKE_STATES = {
  CLIENT_FLAGS: {
    comment: 'greeting sent; 4 bytes of client flags are due',
    next: { agreed: 'OPTION', refused: 'CLOSED' },
  },
  OPTION: {
    comment: '16 bytes of an option header are due',
    next: { wanted: 'DATA', unwanted: 'SKIP', refused: 'CLOSED' },
  },
  DATA: {
    comment: 'data of an option that is understood; it is small, and buffered',
    next: { answered: 'OPTION', chosen: 'TRANSMISSION', secure: 'TLS', left: 'CLOSED' },
  },
  SKIP: {
    comment: 'data of an option that is not; it may be long, and is thrown away as it comes',
    next: { answered: 'OPTION', left: 'CLOSED' },
  },
  TLS: {
    comment: 'STARTTLS is acknowledged; bytes are those of TLS until `secured`',
    next: { secured: 'OPTION' },
  },
  TRANSMISSION: { comment: 'the export is chosen; bytes are no longer ours', next: {} },
  CLOSED: { comment: 'nothing more will be said; bytes are thrown away', next: {} },
} as const satisfies Record<string, { comment: string; next: Readonly<Record<string, string>> }>;
export type HandshakeState = keyof typeof HANDSHAKE_STATES;

const WRITER_ERROR_REPLIES = {
  'not-yet': REPLY.ERR_NOT_YET,
  'taken-over': REPLY.ERR_TAKEN_OVER,
  failed: REPLY.ERR_PLATFORM,
} as const;

/** Negotiates with one client until it has chosen an export or is refused. */
export class ServerHandshake<E extends NegotiableExport> {
  /** Valid in TRANSMISSION. */
  selectedExport: E | undefined;
  /** In CLOSED: why, for the log; empty when the client asked for it (ABORT). */
  failure = '';

  private negotiatedOptions: NegotiatedOptions = DEFAULT_NEGOTIATED;
  private policy: ClientPolicy;
  /** For which name contexts were selected; they count only for an export chosen by it. */
  private contextsExportName: string | undefined;
  private writer: Writer | undefined;
  private currentState: HandshakeState = 'CLIENT_FLAGS';
  private readonly exports: ExportDirectory<E>;
  private readonly sink: ByteSink;
  private readonly buffer = new Uint8Array(LIMIT.OPTION_BYTES);
  private readonly view = new DataView(this.buffer.buffer);
  private receivedBytes = 0;
  /** Bytes the state waits for: to buffer, or in SKIP to throw away. */
  private expectedBytes: number = SIZE.CLIENT_FLAGS;
  private option = 0;
  private optionCount = 0;
  private maxOptions: number = LIMIT.OPTIONS;
  private isFixedNewstyle = false;
  private sendsZeroPadding = true;
  /** The answer to an option that is being skipped. */
  private skipReply: ReplyType = REPLY.ERR_UNSUP;
  private skipText = '';

  constructor(
    exports: ExportDirectory<E>,
    sink: ByteSink,
    policy: ClientPolicy = ALLOW_ALL_POLICY,
  ) {
    this.exports = exports;
    this.sink = sink;
    this.policy = policy;
    sink.write(reply.greeting(HANDSHAKE_FLAG.FIXED_NEWSTYLE | HANDSHAKE_FLAG.NO_ZEROES));
  }

  get state(): HandshakeState {
    return this.currentState;
  }

  /** Valid in TRANSMISSION: what was negotiated besides the export. */
  get negotiated(): NegotiatedOptions {
    return this.negotiatedOptions;
  }

  /**
   * In TLS: the rest comes over a secure channel, from somebody known better. What was agreed in
   * the clear is forgotten: an attacker may have said it ("NBD_OPT_STARTTLS": MUST).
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
   * Takes bytes as they come, split anywhere. Returns how many were taken: fewer than given only
   * when TRANSMISSION was reached, and the rest are the client's first requests, or TLS, and the
   * rest came too early to be trusted, or the sink is full, and the rest is for later: who asks
   * without end and reads nothing costs one answer more than his socket takes.
   */
  consume(bytes: Uint8Array, start: number, end: number): number {
    let at = start;
    while (at < end && this.currentState !== 'TRANSMISSION' && this.currentState !== 'TLS') {
      if (this.currentState === 'CLOSED') return end - start;
      if (this.sink.isFull === true) break;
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

  /** Acts when everything due is here; again at once when the next state waits for nothing. */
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
          this.onData();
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

  private transition(next: HandshakeState, expectedBytes: number): void {
    const allowed: readonly string[] = Object.values(HANDSHAKE_STATES[this.currentState].next);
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

  /** "Client flags": an unknown flag, or one not offered, MUST end the connection. */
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
      // It replaces the whole selection, also when it fails, for whatever reason.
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
      // Without the client's FIXED_NEWSTYLE it could not read an answer.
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
      // "NBD_OPT_ABORT": whatever data it carries is ignored; so it is no reason to deny the ACK.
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
    return this.option === OPTION.WRITER
      ? this.policy.authorizeWriter !== undefined
      : isStandardOption(this.option);
  }

  /** "FORCEDTLS": nothing but STARTTLS and ABORT, unknown options included. */
  private isTlsRequired(): boolean {
    if (this.policy.tls !== TLS_MODE.FORCED) return false;
    return this.option !== OPTION.STARTTLS && this.option !== OPTION.ABORT;
  }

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
      // "NBD_OPT_EXPORT_NAME" has no answer but the end.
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
      case OPTION.WRITER:
        this.writer = decodeWriter(this.buffer.subarray(0, lengthBytes));
        if (this.writer !== undefined) this.replyAndContinue(REPLY.ACK);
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

  /** "NBD_OPT_STRUCTURED_REPLY", "NBD_OPT_EXTENDED_HEADERS"; said twice, it is so still. */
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
    const indexes = (isSet ? selectContexts : listContexts)(found.contexts, request.queries);
    let contexts = 0;
    for (const index of indexes) {
      const id = isSet ? index + 1 : 0;
      this.sink.write(reply.metaContext(this.option, id, found.contexts[index] ?? ''));
      contexts |= 1 << index;
    }
    if (isSet) {
      this.negotiatedOptions = { ...this.negotiatedOptions, contexts };
      this.contextsExportName = request.exportName;
    }
    this.replyAndContinue(REPLY.ACK);
  }

  /** The export of that name if the client may have it; else it has got its answer. */
  private findAccessibleExport(name: string): E | undefined {
    const found = this.exports.find(name);
    if (found === undefined) {
      this.replyAndContinue(REPLY.ERR_UNKNOWN, formatUnknownExport(name));
      return undefined;
    }
    const access = this.policy.getAccess(found);
    if (access === ACCESS.TLS_FIRST) {
      this.deny(REPLY.ERR_TLS_REQD, `export "${found.name}" requires TLS`);
    } else if (access === ACCESS.NONE) {
      this.deny(REPLY.ERR_POLICY, `access to export "${found.name}" is denied for this client`);
    } else if (found.isShuttingDown) {
      this.replyAndContinue(REPLY.ERR_SHUTDOWN, `export "${found.name}" is shutting down`);
    } else {
      return found;
    }
    return undefined;
  }

  private deny(type: ReplyType, reason: string): void {
    this.policy.onDenied?.(reason);
    this.replyAndContinue(type, reason);
  }

  /** What of the export is offered to this client, after what it has negotiated. */
  private getTransmissionFlags(target: E, name: string): number {
    let flags = target.transmissionFlags;
    const { style } = this.negotiatedOptions;
    if (this.policy.getAccess(target) === ACCESS.READ) flags |= TRANSMISSION_FLAG.READ_ONLY;
    if (style !== REPLY_STYLE.SIMPLE) flags |= TRANSMISSION_FLAG.SEND_DF;
    if (style === REPLY_STYLE.EXTENDED && this.getSelectedContexts(name) !== 0) {
      flags |= TRANSMISSION_FLAG.BLOCK_STATUS_PAYLOAD;
    }
    return flags;
  }

  private getSelectedContexts(name: string): number {
    return this.contextsExportName === name ? this.negotiatedOptions.contexts : 0;
  }

  /** "NBD_OPT_EXPORT_NAME" has no way to say no but to disconnect. */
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
      const reason = `access to export "${found.name}" is denied for this client, or requires TLS`;
      this.policy.onDenied?.(reason);
      this.fail(reason);
    } else {
      this.sink.write(
        reply.exportName(found, this.getTransmissionFlags(found, name), this.sendsZeroPadding),
      );
      this.selectExport(found, name);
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

  /** "NBD_OPT_INFO", "NBD_OPT_GO": the same but for where a success leads. */
  private onInfoOrGo(lengthBytes: number): void {
    const request = parseInfoRequest(this.buffer, lengthBytes);
    if (typeof request === 'string') {
      this.sendReply(REPLY.ERR_INVALID, request);
      this.nextOption();
      return;
    }
    const found = this.findAccessibleExport(request.exportName);
    if (found === undefined || (this.option === OPTION.GO && !this.checkWriter(found))) return;
    this.sendExportInfo(found, request);
    if (this.option === OPTION.GO) this.selectExport(found, request.exportName);
    else this.nextOption();
  }

  /** False: it is a mirror that may not have the export now, and has got its answer. */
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
    if (decision.owner !== null) this.sink.write(reply.infoOwner(this.option, decision.owner));
    // Who cannot write is in nobody's way.
    if (mayWrite) this.negotiatedOptions = { ...this.negotiatedOptions, writerId: writer.id };
    return true;
  }

  private sendExportInfo(found: E, request: InfoRequest): void {
    // INFO_EXPORT MUST be sent before the ACK, asked for or not.
    const flags = this.getTransmissionFlags(found, request.exportName);
    this.sink.write(reply.infoExport(this.option, found, flags));
    if (request.wantsName) this.sink.write(reply.infoName(this.option, found));
    if (request.wantsDescription && found.description !== '') {
      this.sink.write(reply.infoDescription(this.option, found));
    }
    if (request.wantsBlockSize) this.sink.write(reply.infoBlockSize(this.option, found));
    this.sendReply(REPLY.ACK);
  }

  private selectExport(found: E, name: string): void {
    // What the client was told holds for the connection, also when the reason has gone.
    const readOnly = (this.getTransmissionFlags(found, name) & TRANSMISSION_FLAG.READ_ONLY) !== 0;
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
