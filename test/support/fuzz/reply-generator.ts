// Generates NBD replies for fuzzing the client: valid ones, and protocol violations that the client
// must reject.
import type { Prng } from '../util/prng.ts';
import { CHUNK, NBD_ERROR, SIMPLE_REPLY_MAGIC } from '../../../core/nbd/proto.ts';
import { concatBytes } from '../util/hex.ts';
import {
  encodeChunk,
  encodeDataPayload,
  encodeErrorPayload,
  encodeHolePayload,
  encodeSimpleReply,
  type PendingRequest,
} from './server-generator.ts';

const EMPTY = new Uint8Array(0);

/**
 * Returns a valid success reply. `content` is the data of a READ, which a structured reply splits
 * into data and hole chunks in random order.
 */
export function genValidReply(
  prng: Prng,
  request: PendingRequest,
  isStructured: boolean,
  isRead: boolean,
  content: Uint8Array,
): Uint8Array {
  if (!isRead) {
    return isStructured && prng.ratio(1, 3)
      ? encodeChunk(request, CHUNK.NONE, true)
      : encodeSimpleReply(request);
  }
  if (!isStructured) return encodeSimpleReply(request, 0, content);
  const splitPoints = [0, request.lengthBytes];
  for (let i = prng.below(4); i > 0; i -= 1) splitPoints.push(prng.below(request.lengthBytes));
  const boundaries = [...new Set(splitPoints)].sort((a, b) => a - b);
  const ranges = boundaries.slice(1).map((end, i) => [boundaries[i] ?? 0, end] as const);
  prng.shuffle(ranges);
  const endsWithNone = prng.ratio(1, 3);
  const chunks = ranges.map(([start, end], i) => {
    const isDone = !endsWithNone && i === ranges.length - 1;
    const data = content.subarray(start, end);
    if (data.every((byte) => byte === 0)) {
      return encodeChunk(
        request,
        CHUNK.OFFSET_HOLE,
        isDone,
        encodeHolePayload(request.offset + start, end - start),
      );
    }
    return encodeChunk(
      request,
      CHUNK.OFFSET_DATA,
      isDone,
      encodeDataPayload(request.offset + start, data),
    );
  });
  if (endsWithNone) chunks.push(encodeChunk(request, CHUNK.NONE, true));
  return concatBytes(...chunks);
}

/** Returns a valid error reply, sometimes with an unknown error code. */
export function genErrorReply(
  prng: Prng,
  request: PendingRequest,
  isStructured: boolean,
): Uint8Array {
  const error = prng.pick([NBD_ERROR.EIO, NBD_ERROR.ENOSPC, NBD_ERROR.EINVAL, 4242]);
  if (!isStructured) return encodeSimpleReply(request, error);
  const text = prng.pick(['', 'no', 'x'.repeat(300)]);
  return prng.ratio(1, 2)
    ? encodeChunk(request, CHUNK.ERROR, true, encodeErrorPayload(error, text))
    : encodeChunk(
        request,
        CHUNK.ERROR_OFFSET,
        true,
        encodeErrorPayload(error, text, request.offset),
      );
}

/**
 * Builds one kind of invalid reply, or returns undefined if that kind does not apply to the request
 * or the reply style.
 */
type InvalidReplyBuilder = (
  request: PendingRequest,
  isRead: boolean,
  isStructured: boolean,
) => Uint8Array | undefined;

/** Wraps `build` so that it applies only to a READ on a connection with structured replies. */
const forStructuredRead =
  (build: (request: PendingRequest) => Uint8Array): InvalidReplyBuilder =>
  (request, isRead, isStructured) =>
    isRead && isStructured ? build(request) : undefined;
/** Wraps `build` so that it applies only on a connection with structured replies. */
const forStructured =
  (build: (request: PendingRequest) => Uint8Array): InvalidReplyBuilder =>
  (request, _, isStructured) =>
    isStructured ? build(request) : undefined;
const FILLER_BLOCK = new Uint8Array(512).fill(7);

/** The replies after which the client must drop the connection, keyed by a description. */
export const INVALID_REPLIES: Readonly<Record<string, InvalidReplyBuilder>> = {
  'an unknown cookie': (request) =>
    encodeSimpleReply({ ...request, cookieLow: 4_000_000_000 }, NBD_ERROR.EIO),
  'an outdated cookie': (request) =>
    encodeSimpleReply({ ...request, cookieHigh: request.cookieHigh + 1 }, NBD_ERROR.EIO),
  'an unknown magic number': (request) => {
    const bytes = encodeSimpleReply(request);
    new DataView(bytes.buffer, bytes.byteOffset).setUint32(0, SIMPLE_REPLY_MAGIC + 1);
    return bytes;
  },
  'an ESHUTDOWN reply': (request) => encodeSimpleReply(request, NBD_ERROR.ESHUTDOWN),
  'a second reply': (request, isRead, isStructured) =>
    isRead || isStructured
      ? undefined
      : concatBytes(encodeSimpleReply(request), encodeSimpleReply(request)),
  'a chunk without structured replies': (request, _, isStructured) =>
    isStructured ? undefined : encodeChunk(request, CHUNK.NONE, true),
  'a simple reply to READ': forStructuredRead((request) =>
    encodeSimpleReply(request, NBD_ERROR.EIO),
  ),
  'data before the range': (request, isRead, isStructured) =>
    isRead && isStructured && request.offset > 0
      ? encodeChunk(
          request,
          CHUNK.OFFSET_DATA,
          false,
          encodeDataPayload(request.offset - 1, FILLER_BLOCK),
        )
      : undefined,
  'data beyond the range': forStructuredRead((request) =>
    encodeChunk(
      request,
      CHUNK.OFFSET_DATA,
      false,
      encodeDataPayload(request.offset + request.lengthBytes - 1, FILLER_BLOCK),
    ),
  ),
  'a hole beyond the range': forStructuredRead((request) =>
    encodeChunk(
      request,
      CHUNK.OFFSET_HOLE,
      false,
      encodeHolePayload(request.offset, request.lengthBytes + 1),
    ),
  ),
  'overlapping chunks': forStructuredRead((request) =>
    concatBytes(
      encodeChunk(
        request,
        CHUNK.OFFSET_HOLE,
        false,
        encodeHolePayload(request.offset, request.lengthBytes),
      ),
      encodeChunk(
        request,
        CHUNK.OFFSET_DATA,
        true,
        encodeDataPayload(request.offset, FILLER_BLOCK),
      ),
    ),
  ),
  'incomplete read data': forStructuredRead((request) =>
    concatBytes(
      encodeChunk(
        request,
        CHUNK.OFFSET_HOLE,
        false,
        encodeHolePayload(request.offset, request.lengthBytes - 1),
      ),
      encodeChunk(request, CHUNK.NONE, true),
    ),
  ),
  'DONE without any read data': forStructuredRead((request) =>
    encodeChunk(request, CHUNK.NONE, true),
  ),
  'too many disjoint chunks': (request, isRead, isStructured) =>
    isRead && isStructured && request.lengthBytes >= 64
      ? concatBytes(
          ...Array.from({ length: 32 }, (_, i) =>
            encodeChunk(
              request,
              CHUNK.OFFSET_HOLE,
              false,
              encodeHolePayload(request.offset + 2 * i, 1),
            ),
          ),
        )
      : undefined,
  'NONE without DONE': forStructured((request) => encodeChunk(request, CHUNK.NONE, false)),
  'NONE with data': forStructured((request) =>
    encodeChunk(request, CHUNK.NONE, true, FILLER_BLOCK),
  ),
  'an empty data chunk': forStructured((request) =>
    encodeChunk(request, CHUNK.OFFSET_DATA, true, encodeDataPayload(request.offset, EMPTY)),
  ),
  'an empty hole': forStructured((request) =>
    encodeChunk(request, CHUNK.OFFSET_HOLE, true, encodeHolePayload(request.offset, 0)),
  ),
  'a hole chunk with a wrong payload length': forStructured((request) =>
    encodeChunk(
      request,
      CHUNK.OFFSET_HOLE,
      true,
      concatBytes(encodeHolePayload(request.offset, 512), EMPTY, FILLER_BLOCK),
    ),
  ),
  'error 0': forStructured((request) =>
    encodeChunk(request, CHUNK.ERROR, true, encodeErrorPayload(0, 'well')),
  ),
  'a truncated error chunk': forStructured((request) =>
    encodeChunk(request, CHUNK.ERROR, true, FILLER_BLOCK.subarray(0, 5)),
  ),
  'ERROR_OFFSET without an offset': forStructured((request) =>
    encodeChunk(request, CHUNK.ERROR_OFFSET, true, encodeErrorPayload(NBD_ERROR.EIO, '')),
  ),
  'an error whose text does not fit': forStructured((request) => {
    const bytes = encodeErrorPayload(NBD_ERROR.EIO, 'text');
    bytes[5] = 200;
    return encodeChunk(request, CHUNK.ERROR, true, bytes);
  }),
  'a text of 5000 bytes': forStructured((request) =>
    encodeChunk(request, CHUNK.ERROR, true, encodeErrorPayload(NBD_ERROR.EIO, 'x'.repeat(5000))),
  ),
  'a chunk of an unknown type': forStructured((request) =>
    encodeChunk(request, 99, true, FILLER_BLOCK),
  ),
  'data for a command other than READ': (request, isRead, isStructured) =>
    isStructured && !isRead
      ? encodeChunk(
          request,
          CHUNK.OFFSET_DATA,
          true,
          encodeDataPayload(request.offset, FILLER_BLOCK),
        )
      : undefined,
};
