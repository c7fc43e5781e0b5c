/*
 * Splits the byte stream from an NBD client into requests, and defines the flags that each command
 * accepts. The server's session (core/export/session.ts) has one framer per connection. Quoted
 * names are sections of the NBD specification (doc/proto.md in NetworkBlockDevice/nbd).
 */

import { assert } from '../base/assert.ts';
import { COMMAND, COMMAND_FLAG, SIZE } from './proto.ts';
import { REPLY_STYLE, type ReplyStyle } from './chunk.ts';
import { readExtendedRequest, readRequest, RequestHeader } from './wire.ts';

/**
 * The states of a `RequestFramer`. The result does not depend on how the input is split into reads.
 *
 *     state    activity                                 next state
 *     HEADER   collects 28 bytes, or 32 if extended     REQUEST, or DEAD if the magic is wrong
 *     REQUEST  the header is decoded, and the framer    PAYLOAD if a payload follows,
 *              waits for accept()                       otherwise HEADER
 *     PAYLOAD  counts down the payload bytes            HEADER after the last byte
 *     DEAD     the start of the next request is unknown, so no more input can be parsed
 */
export const FRAME = { HEADER: 0, REQUEST: 1, PAYLOAD: 2, DEAD: 3 } as const;
export type Frame = (typeof FRAME)[keyof typeof FRAME];

/**
 * Decodes one request header at a time. The framer only counts payload bytes and never stores them,
 * so that the caller can receive a payload directly into its final buffer.
 */
export class RequestFramer {
  /** The current request, valid from state REQUEST until the next header begins. */
  readonly header = new RequestHeader();
  state: Frame = FRAME.HEADER;
  /** In state PAYLOAD, the number of payload bytes that the caller has yet to consume. */
  payloadLeft = 0;

  private readonly bytes = new Uint8Array(SIZE.EXTENDED_REQUEST);
  private readonly view = new DataView(this.bytes.buffer);
  private readonly isExtended: boolean;
  private readonly headerBytes: number;
  private receivedBytes = 0;

  constructor(style: ReplyStyle = REPLY_STYLE.SIMPLE) {
    this.isExtended = style === REPLY_STYLE.EXTENDED;
    this.headerBytes = this.isExtended ? SIZE.EXTENDED_REQUEST : SIZE.REQUEST;
  }

  /**
   * The number of payload bytes that follow the current header. With extended headers, this is
   * Infinity if the client's length exceeds 2^53 - 1.
   */
  get payloadBytes(): number {
    const { type, flags, lengthBytes } = this.header;
    // A WRITE always has a payload. With extended headers, "Request message" requires the client to
    // announce it with PAYLOAD_LEN, but QEMU does not set the flag.
    const hasPayload =
      type === COMMAND.WRITE || (this.isExtended && (flags & COMMAND_FLAG.PAYLOAD_LEN) !== 0);
    return hasPayload ? lengthBytes : 0;
  }

  /**
   * Consumes as many of the bytes [start, end) as the header still needs, and returns the index of
   * the first unconsumed byte. Call this only in state HEADER.
   */
  feed(bytes: Uint8Array, start: number, end: number): number {
    assert(this.state === FRAME.HEADER, 'framer: header bytes in the wrong state');
    assert(start < end && end <= bytes.length, 'framer: empty or invalid range');
    const { bytes: collected, receivedBytes } = this;
    const count = Math.min(this.headerBytes - receivedBytes, end - start);
    // Copy the header bytes in a loop, because for 28 bytes that is cheaper than allocating a
    // subarray of the input.
    for (let i = 0; i < count; i += 1) collected[receivedBytes + i] = bytes[start + i]!;
    this.receivedBytes += count;
    if (this.receivedBytes === this.headerBytes) {
      this.receivedBytes = 0;
      const isRequest = this.isExtended
        ? readExtendedRequest(this.view, 0, this.header)
        : readRequest(this.view, 0, this.header);
      this.state = isRequest ? FRAME.REQUEST : FRAME.DEAD;
    }
    return start + count;
  }

  /** Leaves state REQUEST once the caller has handled the header and is ready for any payload. */
  accept(): void {
    assert(this.state === FRAME.REQUEST, 'framer: accept without a request');
    this.payloadLeft = this.payloadBytes;
    assert(
      Number.isSafeInteger(this.payloadLeft),
      'framer: the payload length is not a safe integer',
    );
    this.state = this.payloadLeft > 0 ? FRAME.PAYLOAD : FRAME.HEADER;
  }

  onPayloadConsumed(count: number): void {
    assert(this.state === FRAME.PAYLOAD, 'framer: payload in the wrong state');
    assert(count > 0 && count <= this.payloadLeft, 'framer: more payload than announced');
    this.payloadLeft -= count;
    if (this.payloadLeft === 0) this.state = FRAME.HEADER;
  }

  kill(): void {
    this.state = FRAME.DEAD;
  }
}

const NOT_OFFERED = -1;

/**
 * Returns the bitmask of flags that are valid for a command, or -1 if the server does not support
 * the command. FUA is always valid, because a server that advertises SEND_FUA must accept the flag
 * even where it has no effect ("Command flags").
 */
export function getAllowedFlags(type: number, style: ReplyStyle): number {
  switch (type) {
    case COMMAND.READ:
      // DF (don't fragment) is available only with structured or extended replies.
      return style === REPLY_STYLE.SIMPLE ? COMMAND_FLAG.FUA : COMMAND_FLAG.FUA | COMMAND_FLAG.DF;
    case COMMAND.WRITE:
      return style === REPLY_STYLE.EXTENDED
        ? COMMAND_FLAG.FUA | COMMAND_FLAG.PAYLOAD_LEN
        : COMMAND_FLAG.FUA;
    case COMMAND.FLUSH:
    case COMMAND.TRIM:
    case COMMAND.CACHE:
      return COMMAND_FLAG.FUA;
    case COMMAND.WRITE_ZEROES:
      return COMMAND_FLAG.FUA | COMMAND_FLAG.NO_HOLE | COMMAND_FLAG.FAST_ZERO;
    case COMMAND.BLOCK_STATUS:
      return style === REPLY_STYLE.EXTENDED
        ? COMMAND_FLAG.FUA | COMMAND_FLAG.REQ_ONE | COMMAND_FLAG.PAYLOAD_LEN
        : COMMAND_FLAG.FUA | COMMAND_FLAG.REQ_ONE;
    default:
      return NOT_OFFERED;
  }
}
