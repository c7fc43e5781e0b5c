// Generates what an NBD server sends, for fuzzing the client: valid and malformed handshakes, and
// the building blocks of replies.
import type { Prng } from '../util/prng.ts';
import {
  CHUNK_FLAG,
  CONTEXT,
  HANDSHAKE_FLAG,
  INFO,
  OPTION,
  REPLY,
  SIZE,
  STRUCTURED_REPLY_MAGIC,
} from '../../../core/nbd/proto.ts';
import {
  writeGreeting,
  writeInfoBlockSize,
  writeInfoExport,
  writeOptionReply,
  writeSimpleReply,
  writeU64,
} from '../../../core/nbd/wire.ts';
import { concatBytes } from '../util/hex.ts';
import { encodeUint32s } from '../nbd/messages.ts';
import { randomBytes } from './mutate.ts';

const EMPTY = new Uint8Array(0);

function encodeGreeting(flags: number): Uint8Array {
  const bytes = new Uint8Array(SIZE.GREETING);
  writeGreeting(new DataView(bytes.buffer), 0, flags);
  return bytes;
}

export function encodeOptionReply(
  option: number,
  type: number,
  data: Uint8Array = EMPTY,
): Uint8Array {
  const header = new Uint8Array(SIZE.OPTION_REPLY);
  writeOptionReply(new DataView(header.buffer), 0, option, type, data.length);
  return concatBytes(header, data);
}

function encodeInfoExport(sizeBytes: number, flags: number): Uint8Array {
  const bytes = new Uint8Array(SIZE.INFO_EXPORT);
  writeInfoExport(new DataView(bytes.buffer), 0, sizeBytes, flags);
  return bytes;
}

function encodeInfoBlockSize(minimum: number, preferred: number, maximum: number): Uint8Array {
  const bytes = new Uint8Array(SIZE.INFO_BLOCK_SIZE);
  writeInfoBlockSize(new DataView(bytes.buffer), 0, minimum, preferred, maximum);
  return bytes;
}

function encodeInfoText(type: number, text: Uint8Array): Uint8Array {
  return concatBytes(Uint8Array.of(0, type), text);
}

/** The export that a generated handshake advertises. `flags` holds the NBD transmission flags. */
export interface ExportOffer {
  readonly sizeBytes: number;
  readonly flags: number;
  readonly isStructured: boolean;
  readonly minBlockBytes: number;
  /** Whether to advertise a size of 2^64 - 1 bytes, which a JavaScript number cannot represent. */
  readonly isOversized: boolean;
}

/**
 * Returns the replies to SET_META_CONTEXT for `base:allocation`: either a context ID or ERR_UNSUP.
 */
function genContextReplies(prng: Prng): readonly Uint8Array[] {
  const option = OPTION.SET_META_CONTEXT;
  if (prng.ratio(1, 3)) return [encodeOptionReply(option, REPLY.ERR_UNSUP)];
  const name = new TextEncoder().encode(CONTEXT.ALLOCATION);
  const context = concatBytes(Uint8Array.of(0, 0, 0, prng.below(4)), name);
  return [
    encodeOptionReply(option, REPLY.META_CONTEXT, context),
    encodeOptionReply(option, REPLY.ACK),
  ];
}

/**
 * Returns the server's entire side of a valid handshake. The replies anticipate the options that
 * our client sends.
 */
export function genValidServerHandshake(prng: Prng, offer: ExportOffer): Uint8Array {
  const { isStructured, minBlockBytes } = offer;
  const info = encodeInfoExport(offer.sizeBytes, offer.flags);
  if (offer.isOversized) info.fill(0xff, 2, 10);
  const parts = [
    encodeGreeting(HANDSHAKE_FLAG.FIXED_NEWSTYLE | prng.pick([0, HANDSHAKE_FLAG.NO_ZEROES])),
    encodeOptionReply(OPTION.STRUCTURED_REPLY, isStructured ? REPLY.ACK : REPLY.ERR_UNSUP),
    ...(isStructured ? genContextReplies(prng) : []),
    ...(prng.ratio(1, 2)
      ? [
          encodeOptionReply(
            OPTION.GO,
            REPLY.INFO,
            encodeInfoBlockSize(minBlockBytes, 4096, 2 ** 25),
          ),
        ]
      : []),
    ...(prng.ratio(1, 2)
      ? [
          encodeOptionReply(
            OPTION.GO,
            REPLY.INFO,
            encodeInfoText(INFO.NAME, new TextEncoder().encode('far')),
          ),
        ]
      : []),
    encodeOptionReply(OPTION.GO, REPLY.INFO, info),
    encodeOptionReply(OPTION.GO, REPLY.ACK),
  ];
  return concatBytes(...parts);
}

/**
 * Returns a handshake with malformed or unsolicited option replies, sometimes followed by a valid
 * ending.
 */
export function genFuzzedServerHandshake(prng: Prng, offer: ExportOffer): Uint8Array {
  const replies = Array.from({ length: prng.between(1, 8) }, () =>
    genFuzzedOptionReply(prng, offer),
  );
  const flags = prng.ratio(1, 6) ? prng.below(65_536) : prng.pick([1, 3]);
  const structured = prng.ratio(1, 4)
    ? genFuzzedOptionReply(prng, offer)
    : encodeOptionReply(OPTION.STRUCTURED_REPLY, prng.pick([REPLY.ACK, REPLY.ERR_UNSUP]));
  const suffix = prng.ratio(1, 2)
    ? genValidServerHandshake(prng, offer).subarray(SIZE.GREETING + SIZE.OPTION_REPLY)
    : EMPTY;
  return concatBytes(encodeGreeting(flags), structured, ...replies, suffix);
}

/**
 * Returns random output for the option phase, usually addressed to NBD_OPT_GO: information with
 * extreme or garbage values, an error, an arbitrary reply type, a reply to NBD_OPT_EXPORT_NAME, 70
 * repeated replies, or an oversized reply.
 */
function genFuzzedOptionReply(prng: Prng, offer: ExportOffer): Uint8Array {
  const option = prng.ratio(1, 10) ? prng.below(13) : OPTION.GO;
  switch (prng.below(9)) {
    case 0: {
      const info = encodeInfoExport(prng.pick(EDGE_EXPORT_SIZES), prng.below(65_536));
      return encodeOptionReply(option, REPLY.INFO, info);
    }
    case 1: {
      const [minimum, preferred, maximum] = [prng, prng, prng].map((each) =>
        each.pick(EDGE_BLOCK_SIZES),
      );
      const info = encodeInfoBlockSize(minimum ?? 0, preferred ?? 0, maximum ?? 0);
      return encodeOptionReply(option, REPLY.INFO, info);
    }
    case 2:
      return encodeOptionReply(option, REPLY.INFO, randomBytes(prng, prng.below(40)));
    case 3:
      return encodeOptionReply(
        option,
        REPLY.INFO,
        encodeInfoText(INFO.NAME, randomBytes(prng, prng.below(20))),
      );
    case 4:
      return encodeOptionReply(
        option,
        REPLY.ERR_UNSUP + prng.below(12),
        randomBytes(prng, prng.below(60)),
      );
    case 5:
      return encodeOptionReply(option, prng.below(6), randomBytes(prng, prng.below(3)));
    case 6:
      // Generate a reply to NBD_OPT_EXPORT_NAME, which the client never sends.
      return concatBytes(
        encodeInfoExport(offer.sizeBytes, offer.flags).subarray(2),
        new Uint8Array(124),
      );
    case 7: {
      const info = encodeOptionReply(
        OPTION.GO,
        REPLY.INFO,
        encodeInfoExport(offer.sizeBytes, offer.flags),
      );
      return concatBytes(...Array.from({ length: 70 }, () => info));
    }
    default:
      return encodeOptionReply(option, REPLY.INFO, new Uint8Array(prng.pick([30, 300, 300, 8193])));
  }
}

const EDGE_EXPORT_SIZES = [0, 1, 511, 512, 2 ** 20, 2 ** 53 - 1, 2 ** 53 - 512] as const;
const EDGE_BLOCK_SIZES = [0, 1, 3, 512, 4096, 65_536, 2 ** 17, 2 ** 25, 2 ** 32 - 1] as const;

/** The header of a request that the server has received. */
export interface PendingRequest {
  readonly type: number;
  readonly cookieHigh: number;
  readonly cookieLow: number;
  readonly offset: number;
  readonly lengthBytes: number;
}

export function encodeSimpleReply(
  request: PendingRequest,
  error = 0,
  data: Uint8Array = EMPTY,
): Uint8Array {
  const header = new Uint8Array(SIZE.SIMPLE_REPLY);
  writeSimpleReply(new DataView(header.buffer), 0, error, request.cookieHigh, request.cookieLow);
  return concatBytes(header, data);
}

/** Encodes one chunk of a structured reply. `isDone` marks the final chunk. */
export function encodeChunk(
  request: PendingRequest,
  type: number,
  isDone: boolean,
  payload: Uint8Array = EMPTY,
): Uint8Array {
  const flagsAndType = ((isDone ? CHUNK_FLAG.DONE : 0) << 16) | type;
  const header = encodeUint32s(
    STRUCTURED_REPLY_MAGIC,
    flagsAndType,
    request.cookieHigh,
    request.cookieLow,
  );
  return concatBytes(header, encodeUint32s(payload.length), payload);
}

export function encodeDataPayload(offset: number, data: Uint8Array): Uint8Array {
  const header = new Uint8Array(8);
  writeU64(new DataView(header.buffer), 0, offset);
  return concatBytes(header, data);
}

export function encodeHolePayload(offset: number, lengthBytes: number): Uint8Array {
  return encodeDataPayload(offset, encodeUint32s(lengthBytes));
}

/**
 * Encodes the payload of an ERROR chunk or, if `offset` is not negative, of an ERROR_OFFSET chunk.
 */
export function encodeErrorPayload(error: number, text = '', offset = -1): Uint8Array {
  const message = new TextEncoder().encode(text);
  const bytes = new Uint8Array(6 + message.length + (offset < 0 ? 0 : 8));
  const view = new DataView(bytes.buffer);
  view.setUint32(0, error);
  view.setUint16(4, message.length);
  bytes.set(message, 6);
  if (offset >= 0) writeU64(view, 6 + message.length, offset);
  return bytes;
}
