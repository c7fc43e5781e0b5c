// The NBD handshake of a simulated client.

import { REPLY_STYLE, type ReplyStyle } from '../../../core/nbd/chunk.ts';
import { INFO, OPTION, REPLY, SIZE } from '../../../core/nbd/proto.ts';
import { readOptionReplyLength, readOptionReplyType } from '../../../core/nbd/wire.ts';
import { concatBytes } from '../../support/util/hex.ts';
import {
  encodeClientFlags,
  encodeMetaContextData,
  encodeInfoData,
  encodeOption,
} from '../../support/nbd/messages.ts';

/** The reply style, metadata contexts and options that a client negotiates. */
export interface NegotiationOptions {
  readonly style: ReplyStyle;
  readonly contexts: readonly string[];
  /**
   * Whether to select the export with the old NBD_OPT_EXPORT_NAME, which has no option reply,
   * instead of NBD_OPT_GO.
   */
  readonly usesExportName: boolean;
  /** Whether to send an unknown option first. */
  readonly sendsUnknownOption: boolean;
}

const EXPORT_NAME = 'sim';
const UNKNOWN_OPTION = 77;

/**
 * Sends the client's options one at a time, each after the final reply to the previous one. The
 * replies are not validated here, because the NBD conformance tests do that.
 */
export class ClientNegotiation {
  /** The names of the selected metadata contexts, by ID. */
  readonly contexts = new Map<number, string>();
  /** The state of the handshake. It is `refused` if the server is shutting down. */
  outcome: 'pending' | 'ready' | 'refused' = 'pending';
  private readonly send: (bytes: Uint8Array) => void;
  private readonly usesExportName: boolean;
  private readonly options: Uint8Array[];
  private buffered: Uint8Array = new Uint8Array(0);
  private hasGreeting = false;

  constructor(
    { style, contexts, usesExportName, sendsUnknownOption }: NegotiationOptions,
    send: (bytes: Uint8Array) => void,
  ) {
    this.send = send;
    this.usesExportName = usesExportName;
    this.options = [
      ...(sendsUnknownOption ? [encodeOption(UNKNOWN_OPTION, new Uint8Array(100))] : []),
      ...(style === REPLY_STYLE.STRUCTURED ? [encodeOption(OPTION.STRUCTURED_REPLY)] : []),
      ...(style === REPLY_STYLE.EXTENDED ? [encodeOption(OPTION.EXTENDED_HEADERS)] : []),
      ...(contexts.length > 0
        ? [encodeOption(OPTION.SET_META_CONTEXT, encodeMetaContextData(EXPORT_NAME, contexts))]
        : []),
      usesExportName
        ? encodeOption(OPTION.EXPORT_NAME, EXPORT_NAME)
        : encodeOption(OPTION.GO, encodeInfoData(EXPORT_NAME, [INFO.BLOCK_SIZE])),
    ];
  }

  /** Processes bytes from the server and updates `outcome`. */
  read(bytes: Uint8Array): void {
    this.buffered = concatBytes(this.buffered, bytes);
    while (this.outcome === 'pending') {
      const consumed = this.parseMessage();
      if (consumed === 0) return;
      this.buffered = this.buffered.subarray(consumed);
    }
  }

  /**
   * Handles the first buffered message and returns its length, or 0 if it is incomplete. The
   * greeting is answered with the client flags (FIXED_NEWSTYLE and NO_ZEROES) and the first option.
   * A later message may record a context, trigger the next option or set `outcome`.
   */
  private parseMessage(): number {
    const { buffered } = this;
    const isLast = this.options.length === 0;
    if (!this.hasGreeting) {
      if (buffered.length < SIZE.GREETING) return 0;
      this.hasGreeting = true;
      this.send(encodeClientFlags(3));
      this.sendNextOption();
      return SIZE.GREETING;
    }
    if (isLast && this.usesExportName) {
      if (buffered.length < SIZE.EXPORT_NAME_REPLY) return 0;
      this.outcome = 'ready';
      return SIZE.EXPORT_NAME_REPLY;
    }
    if (buffered.length < SIZE.OPTION_REPLY) return 0;
    const view = new DataView(buffered.buffer, buffered.byteOffset);
    const type = readOptionReplyType(view, 0);
    const end = SIZE.OPTION_REPLY + readOptionReplyLength(view, 0);
    if (buffered.length < end) return 0;
    if (type === REPLY.META_CONTEXT) {
      const name = new TextDecoder().decode(buffered.subarray(SIZE.OPTION_REPLY + 4, end));
      this.contexts.set(view.getUint32(SIZE.OPTION_REPLY), name);
    }
    if (type === REPLY.ERR_SHUTDOWN) this.outcome = 'refused';
    else if (type === REPLY.ACK && isLast) this.outcome = 'ready';
    else if (type === REPLY.ACK || type === REPLY.ERR_UNSUP) this.sendNextOption();
    return end;
  }

  private sendNextOption(): void {
    this.send(this.options.shift() ?? new Uint8Array(0));
  }
}
