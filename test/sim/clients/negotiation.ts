import { REPLY_STYLE, type ReplyStyle } from '../../../core/nbd/chunk.ts';
import { INFO, OPTION, REPLY, SIZE } from '../../../core/nbd/proto.ts';
import { readOptionReplyLength, readOptionReplyType } from '../../../core/nbd/wire.ts';
import { concat } from '../../support/util/hex.ts';
import { clientFlags, contextData, infoData, option } from '../../support/nbd/messages.ts';

/** What a client wants of a server. */
export interface Wants {
  readonly style: ReplyStyle;
  readonly contexts: readonly string[];
  /** By the old option, which has no answer but the export. */
  readonly isOld: boolean;
  /** Asks for an option nobody has, first. */
  readonly asksUnknown: boolean;
}

const NAME = 'sim';
const UNKNOWN_OPTION = 77;

/** A client's half of the negotiation, one option after the other. What it is told test/nbd-conformance judges. */
export class Talk {
  /** Names of the selected contexts, by id. */
  readonly contexts = new Map<number, string>();
  /** What the handshake has come to. */
  outcome: 'goes on' | 'ready' | 'refused' = 'goes on';
  private readonly send: (bytes: Uint8Array) => void;
  private readonly isOld: boolean;
  private readonly options: Uint8Array[];
  private held: Uint8Array = new Uint8Array(0);
  private isGreeted = false;

  constructor({ style, contexts, isOld, asksUnknown }: Wants, send: (bytes: Uint8Array) => void) {
    this.send = send;
    this.isOld = isOld;
    this.options = [
      ...(asksUnknown ? [option(UNKNOWN_OPTION, new Uint8Array(100))] : []),
      ...(style === REPLY_STYLE.STRUCTURED ? [option(OPTION.STRUCTURED_REPLY)] : []),
      ...(style === REPLY_STYLE.EXTENDED ? [option(OPTION.EXTENDED_HEADERS)] : []),
      ...(contexts.length > 0
        ? [option(OPTION.SET_META_CONTEXT, contextData(NAME, contexts))]
        : []),
      isOld
        ? option(OPTION.EXPORT_NAME, NAME)
        : option(OPTION.GO, infoData(NAME, [INFO.BLOCK_SIZE])),
    ];
  }

  read(bytes: Uint8Array): void {
    this.held = concat(this.held, bytes);
    while (this.outcome === 'goes on') {
      const taken = this.take();
      if (taken === 0) return;
      this.held = this.held.subarray(taken);
    }
  }

  /** Bytes of the message that comes first; 0: it is not whole yet. */
  private take(): number {
    const { held } = this;
    const isLast = this.options.length === 0;
    if (!this.isGreeted) {
      if (held.length < SIZE.GREETING) return 0;
      this.isGreeted = true;
      this.send(clientFlags(3));
      this.next();
      return SIZE.GREETING;
    }
    if (isLast && this.isOld) {
      if (held.length < SIZE.EXPORT_NAME_REPLY) return 0;
      this.outcome = 'ready';
      return SIZE.EXPORT_NAME_REPLY;
    }
    if (held.length < SIZE.OPTION_REPLY) return 0;
    const view = new DataView(held.buffer, held.byteOffset);
    const type = readOptionReplyType(view, 0);
    const end = SIZE.OPTION_REPLY + readOptionReplyLength(view, 0);
    if (held.length < end) return 0;
    if (type === REPLY.META_CONTEXT) {
      const name = new TextDecoder().decode(held.subarray(SIZE.OPTION_REPLY + 4, end));
      this.contexts.set(view.getUint32(SIZE.OPTION_REPLY), name);
    }
    if (type === REPLY.ERR_SHUTDOWN) this.outcome = 'refused';
    else if (type === REPLY.ACK && isLast) this.outcome = 'ready';
    else if (type === REPLY.ACK || type === REPLY.ERR_UNSUP) this.next();
    return end;
  }

  private next(): void {
    this.send(this.options.shift() ?? new Uint8Array(0));
  }
}
