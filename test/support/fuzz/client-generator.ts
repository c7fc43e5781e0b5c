// Generates the byte streams that the fuzzer sends to the NBD server: handshakes and requests that
// follow the NBD specification (proto.md) exactly or nearly.
import type { Prng } from '../util/prng.ts';
import { REPLY_STYLE, type ReplyStyle } from '../../../core/nbd/chunk.ts';
import { COMMAND, COMMAND_FLAG, CONTEXT, OPTION } from '../../../core/nbd/proto.ts';
import { concatBytes } from '../util/hex.ts';
import {
  encodeClientFlags,
  encodeMetaContextData,
  encodeExtendedRequest,
  encodeInfoData,
  encodeOption,
  encodeRequest,
  type RequestFields,
} from '../nbd/messages.ts';
import { mutateBytes, randomBytes } from './mutate.ts';

const { READ, WRITE, DISC, FLUSH, TRIM, CACHE, WRITE_ZEROES, BLOCK_STATUS } = COMMAND;
const { FUA, NO_HOLE, DF, REQ_ONE, FAST_ZERO, PAYLOAD_LEN } = COMMAND_FLAG;
const EMPTY = new Uint8Array(0);

/**
 * The export names to request. The fuzzed server has the first two, but no export with either of
 * the last two names. The last name is one byte longer than NBD allows.
 */
const EXPORT_NAMES = ['disk', 'ro/é', '', 'nope', 'x'.repeat(4097)] as const;

/**
 * Returns a valid client handshake for the export `disk`, with a random reply style and optional
 * extra options.
 */
export function genValidHandshake(prng: Prng): Uint8Array {
  const parts = [encodeClientFlags(3)];
  if (prng.ratio(1, 4)) parts.push(encodeOption(OPTION.LIST));
  if (prng.ratio(1, 5)) parts.push(encodeOption(99, randomBytes(prng, prng.below(40))));
  const style = prng.below(3);
  if (style === REPLY_STYLE.STRUCTURED) parts.push(encodeOption(OPTION.STRUCTURED_REPLY));
  if (style === REPLY_STYLE.EXTENDED) parts.push(encodeOption(OPTION.EXTENDED_HEADERS));
  if (style !== REPLY_STYLE.SIMPLE && prng.ratio(3, 4)) {
    parts.push(
      encodeOption(OPTION.SET_META_CONTEXT, encodeMetaContextData('disk', genContextQueries(prng))),
    );
  }
  if (prng.ratio(1, 3))
    parts.push(encodeOption(OPTION.INFO, encodeInfoData('disk', [0, 1, 2, 3, 77])));
  if (style === REPLY_STYLE.SIMPLE && prng.ratio(1, 4)) {
    parts.push(encodeOption(OPTION.EXPORT_NAME, 'disk'));
  } else parts.push(encodeOption(OPTION.GO, encodeInfoData('disk', prng.ratio(1, 2) ? [3] : [])));
  return concatBytes(...parts);
}

/**
 * Returns a handshake of random, sometimes corrupted options. It usually ends with a valid sequence
 * that enters the transmission phase. One handshake in twenty is only random bytes.
 */
export function genFuzzedHandshake(prng: Prng): Uint8Array {
  if (prng.ratio(1, 20)) return randomBytes(prng, prng.between(1, 200));
  const parts = [
    encodeClientFlags(prng.ratio(1, 12) ? prng.pick([0, 2, 4, 0x80000001]) : prng.pick([1, 3])),
  ];
  if (prng.ratio(1, 4))
    parts.push(encodeOption(OPTION.STRUCTURED_REPLY), encodeOption(OPTION.STARTTLS));
  for (let i = prng.below(8); i > 0; i -= 1) {
    const optionBytes = genOption(prng);
    parts.push(prng.ratio(1, 6) ? mutateBytes(prng, optionBytes) : optionBytes);
  }
  if (prng.ratio(3, 4)) parts.push(genValidHandshake(prng).subarray(4));
  const stream = concatBytes(...parts);
  return prng.ratio(1, 6) ? mutateBytes(prng, stream) : stream;
}

/**
 * Returns one random option, which may have trailing garbage, an invalid export name or an unknown
 * type.
 */
function genOption(prng: Prng): Uint8Array {
  const name = prng.pick(EXPORT_NAMES);
  const noise = prng.ratio(1, 6) ? randomBytes(prng, prng.between(1, 30)) : EMPTY;
  switch (prng.below(12)) {
    case 0:
      return encodeOption(OPTION.STARTTLS, noise);
    case 1:
      return encodeOption(OPTION.STRUCTURED_REPLY, noise);
    case 2:
      return encodeOption(OPTION.EXTENDED_HEADERS, noise);
    case 3:
    case 4:
      return encodeOption(
        OPTION.SET_META_CONTEXT,
        concatBytes(encodeMetaContextData(name, genContextQueries(prng)), noise),
      );
    case 5:
      return encodeOption(
        OPTION.LIST_META_CONTEXT,
        concatBytes(encodeMetaContextData(name, genContextQueries(prng)), noise),
      );
    case 6:
    case 7: {
      const infos = Array.from({ length: prng.below(6) }, () => prng.below(6));
      return encodeOption(OPTION.INFO, concatBytes(encodeInfoData(name, infos), noise));
    }
    case 8:
      return encodeOption(OPTION.LIST, noise);
    case 9:
      return encodeOption(prng.ratio(1, 4) ? OPTION.EXPORT_NAME : OPTION.GO, encodeInfoData(name));
    case 10:
      return encodeOption(prng.ratio(1, 6) ? OPTION.ABORT : OPTION.PEEK_EXPORT, noise);
    default: {
      // Sometimes send 17,000 bytes of option data. That exceeds the server's option buffer, so the
      // server must skip the bytes as they arrive.
      const bytes = new Uint8Array(prng.ratio(1, 10) ? 17_000 : prng.between(1, 300));
      return encodeOption(prng.pick([OPTION.INFO, OPTION.SET_META_CONTEXT, 12, 0xffffffff]), bytes);
    }
  }
}

/**
 * Returns metadata context queries: usually valid names, and otherwise a mix that includes bare
 * namespaces and malformed names.
 */
function genContextQueries(prng: Prng): readonly string[] {
  const candidates = [
    CONTEXT.ALLOCATION,
    CONTEXT.MIRROR,
    'base:',
    'x-dmiod:',
    'qemu:',
    'x',
    '',
    ':',
  ];
  if (prng.ratio(2, 3)) return [CONTEXT.ALLOCATION, CONTEXT.MIRROR].slice(prng.below(2));
  return Array.from({ length: prng.below(5) }, () => prng.pick(candidates));
}

/** A request's fields and its encoding. */
export interface GeneratedRequest extends Required<RequestFields> {
  readonly bytes: Uint8Array;
}

/**
 * Returns 1 to 24 requests, whose commands, flags and ranges may be invalid. With `isWellBehaved`,
 * they are correctly framed and include no DISC.
 */
export function genRequests(
  prng: Prng,
  style: ReplyStyle,
  sizeBytes: number,
  isWellBehaved: boolean,
): readonly GeneratedRequest[] {
  return Array.from({ length: prng.between(1, 24) }, (_, i) =>
    genRequest(prng, style, sizeBytes, i + 1, isWellBehaved),
  );
}

const COMMAND_TYPES = [READ, READ, READ, WRITE, WRITE, FLUSH, TRIM, CACHE, WRITE_ZEROES] as const;
const FLAGS_BY_COMMAND = {
  [READ]: DF,
  [WRITE_ZEROES]: NO_HOLE | FAST_ZERO,
  [BLOCK_STATUS]: REQ_ONE,
};

/**
 * Returns one request with a random command, flags and range, any of which may be invalid. Unless
 * `isWellBehaved` is set, it may also be a DISC or be framed incorrectly.
 */
function genRequest(
  prng: Prng,
  style: ReplyStyle,
  sizeBytes: number,
  cookie: number,
  isWellBehaved: boolean,
): GeneratedRequest {
  const type = prng.ratio(1, 30)
    ? prng.pick([8, 9, 99, 0xffff])
    : prng.ratio(1, 6)
      ? BLOCK_STATUS
      : !isWellBehaved && prng.ratio(1, 60)
        ? DISC
        : prng.pick(COMMAND_TYPES);
  let flags = prng.ratio(1, 3) ? FUA : 0;
  if (prng.ratio(1, 3)) flags |= (FLAGS_BY_COMMAND as Record<number, number>)[type] ?? 0;
  if (prng.ratio(1, 12)) flags |= prng.below(64) & ~PAYLOAD_LEN;
  if (prng.ratio(1, 40)) flags |= 1 << prng.between(6, 15);
  const offset = genOffset(prng, sizeBytes);
  const payload = genPayload(prng, type, style, isWellBehaved);
  // libnbd sets PAYLOAD_LEN on a WRITE, and QEMU does not.
  if (style === REPLY_STYLE.EXTENDED && payload.length > 0 && (type !== WRITE || cookie % 2 === 0))
    flags |= PAYLOAD_LEN;
  // A misbehaving WRITE may announce more data than it sends, so that the following requests are
  // read as payload.
  const isPayloadTruncated = type === WRITE && !isWellBehaved && prng.ratio(1, 30);
  const length = isPayloadTruncated
    ? prng.pick([2 ** 16, 2 ** 20, 2 ** 25 + 1, 2 ** 27 + 1])
    : payload.length > 0 || type === WRITE
      ? payload.length
      : type === FLUSH
        ? 0
        : genLength(prng, style, sizeBytes);
  const fields = { type, cookie, flags, offset, length };
  const encode = style === REPLY_STYLE.EXTENDED ? encodeExtendedRequest : encodeRequest;
  return { ...fields, bytes: encode(fields, payload) };
}

/**
 * Returns a byte offset, which is usually inside the export and occasionally at or far beyond its
 * end.
 */
function genOffset(prng: Prng, sizeBytes: number): number {
  if (prng.ratio(1, 12)) return prng.pick([sizeBytes - 1, sizeBytes, 2 ** 40, 2 ** 53 - 1]);
  const offset = prng.below(sizeBytes);
  return prng.ratio(1, 2) ? offset - (offset % 4096) : offset;
}

/**
 * Returns a length in bytes, which is usually small and occasionally 0, the export size or a
 * protocol limit.
 */
function genLength(prng: Prng, style: ReplyStyle, sizeBytes: number): number {
  if (prng.ratio(1, 15)) {
    const edges = [0, sizeBytes, sizeBytes + 1, 2 ** 25, 2 ** 25 + 1, 2 ** 32 - 1];
    if (style === REPLY_STYLE.EXTENDED) edges.push(2 ** 32, 2 ** 53 - 1);
    return prng.pick(edges);
  }
  return prng.pick([1, 511, 512, 513, 4096, 5000, 65_536, 70_000]);
}

/**
 * Returns random data for a WRITE. Other commands get no payload, except with extended headers,
 * where BLOCK_STATUS may get a context list and a misbehaving client may attach garbage to any
 * command.
 */
function genPayload(
  prng: Prng,
  type: number,
  style: ReplyStyle,
  isWellBehaved: boolean,
): Uint8Array {
  if (type === WRITE) {
    return randomBytes(prng, prng.pick([1, 3, 512, 513, 1000, prng.ratio(1, 30) ? 20_000 : 4096]));
  }
  if (style !== REPLY_STYLE.EXTENDED) return EMPTY;
  if (type === BLOCK_STATUS && prng.ratio(1, 3)) return genBlockStatusPayload(prng);
  if (!isWellBehaved && prng.ratio(1, 20)) return randomBytes(prng, prng.between(1, 40));
  return EMPTY;
}

/**
 * Returns a possibly malformed BLOCK_STATUS payload: a 64-bit effect length followed by 32-bit
 * context IDs.
 */
function genBlockStatusPayload(prng: Prng): Uint8Array {
  const count = prng.below(4);
  const bytes = new Uint8Array(8 + 4 * count + (prng.ratio(1, 6) ? 3 : 0));
  const view = new DataView(bytes.buffer);
  view.setUint32(4, prng.pick([0, 1, 4096, 2 ** 20, 2 ** 32 - 1]));
  if (prng.ratio(1, 10)) view.setUint32(0, prng.pick([1, 2 ** 21, 2 ** 32 - 1]));
  for (let i = 0; i < count; i += 1) view.setUint32(8 + 4 * i, prng.below(4));
  return bytes;
}
