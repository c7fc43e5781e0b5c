// Tests the encoders and decoders of the fixed-size NBD messages. The expected bytes were typed
// manually from the NBD specification (proto.md), so they are independent of dmiod's own constants.
// In the hexadecimal strings, spaces separate the fields of a message.
import {
  U64_OVERFLOW,
  isOption,
  isOptionReply,
  readGreeting,
  readOptionLength,
  readOptionReplyLength,
  readOptionReplyOption,
  readOptionReplyType,
  readOptionType,
  readRequest,
  readU64,
  RequestHeader,
  writeExportNameReply,
  writeGreeting,
  writeInfoBlockSize,
  writeInfoExport,
  writeOption,
  writeOptionReply,
  writeRequest,
  writeSimpleReply,
  writeU64,
} from '../../../core/nbd/wire.ts';
import * as proto from '../../../core/nbd/proto.ts';
import { hex, toHex } from '../../support/util/hex.ts';

const { COMMAND_FLAG, OPTION, REPLY } = proto;

/** NBDMAGIC, IHAVEOPT, and the handshake flags FIXED_NEWSTYLE and NO_ZEROES. */
const GREETING = '4e42444d41474943 49484156454f5054 0003';
/** IHAVEOPT, NBD_OPT_GO, and a data length of 6. */
const GO = '49484156454f5054 00000007 00000006';
/** The reply magic, NBD_OPT_GO, NBD_REP_ERR_UNKNOWN, and a data length of 16. */
const GO_REPLY = '0003e889045565a9 00000007 80000006 00000010';
/** The export's size (SIZE) and its transmission flags. */
const EXPORT = '0000010000000200 016d';
/** NBD_INFO_BLOCK_SIZE, and the minimum, preferred and maximum sizes. */
const BLOCK_SIZE = '0003 00000001 00001000 02000000';
/**
 * The magic, the flags FUA and NO_HOLE, NBD_CMD_WRITE_ZEROES, the cookie, the offset and the
 * length.
 */
const REQUEST = '25609513 0003 0006 0123456789abcdef 0000000100000200 80000000';
/** The magic, the error ENOSPC (28), and the cookie. */
const SIMPLE_REPLY = '67446698 0000001c fedcba9876543210';
const SIZE = 2 ** 40 + 512;

const hexToView = (text: string): DataView => new DataView(hex(text).buffer);

/**
 * Decodes a request header from hexadecimal text. Returns undefined if the magic number is wrong.
 */
function parseRequest(text: string): RequestHeader | undefined {
  const header = new RequestHeader();
  return readRequest(hexToView(text), 0, header) ? header : undefined;
}
const request = parseRequest(REQUEST) ?? new RequestHeader();

it.each<[string, string, (view: DataView, offset: number) => void]>([
  ['the greeting', GREETING, (v, offset) => writeGreeting(v, offset, 3)],
  ['an option', GO, (v, offset) => writeOption(v, offset, OPTION.GO, 6)],
  [
    'an option reply',
    GO_REPLY,
    (v, offset) => writeOptionReply(v, offset, OPTION.GO, REPLY.ERR_UNKNOWN, 16),
  ],
  ['the reply to EXPORT_NAME', EXPORT, (v, offset) => writeExportNameReply(v, offset, SIZE, 0x16d)],
  ['INFO_EXPORT', `0000 ${EXPORT}`, (v, offset) => writeInfoExport(v, offset, SIZE, 0x16d)],
  ['INFO_BLOCK_SIZE', BLOCK_SIZE, (v, offset) => writeInfoBlockSize(v, offset, 1, 4096, 2 ** 25)],
  ['a request', REQUEST, (v, offset) => writeRequest(v, offset, request)],
  [
    'a simple reply',
    SIMPLE_REPLY,
    (v, offset) => writeSimpleReply(v, offset, 28, 0xfedcba98, 0x76543210),
  ],
])('encodes %s', (_, text, write) => {
  const expected = `aaaaaa${toHex(hex(text))}aaaaaa`;
  const bytes = new Uint8Array(expected.length / 2).fill(0xaa);
  // Write at offset 3 between guard bytes (0xaa), to detect an ignored offset or an overrun.
  write(new DataView(bytes.buffer), 3);
  expect(toHex(bytes)).toBe(expected);
});

it('decodes the greeting, and rejects it if either magic number is wrong', () => {
  const others = [GREETING.replace('4943', '4944'), GREETING.replace('5054', '5055')];
  const read = [GREETING, ...others].map((text) => readGreeting(hexToView(text), 0));
  expect(read).toEqual([3, undefined, undefined]);
});

it('decodes an option and an option reply', () => {
  const option = hexToView(GO);
  expect(readOptionType(option, 0)).toBe(OPTION.GO);
  expect(readOptionLength(option, 0)).toBe(6);
  const reply = hexToView(GO_REPLY);
  expect(readOptionReplyOption(reply, 0)).toBe(OPTION.GO);
  expect(readOptionReplyType(reply, 0)).toBe(REPLY.ERR_UNKNOWN);
  expect(readOptionReplyLength(reply, 0)).toBe(16);
  expect(isOption(option, 0)).toBe(true);
  expect(isOption(reply, 0)).toBe(false);
  expect(isOptionReply(option, 0)).toBe(false);
  expect(isOptionReply(reply, 0)).toBe(true);
});

it('decodes a request, and rejects one with a wrong magic number', () => {
  expect(request).toMatchObject({
    flags: COMMAND_FLAG.FUA | COMMAND_FLAG.NO_HOLE,
    type: 6,
    cookieHigh: 0x01234567,
    cookieLow: 0x89abcdef,
    offset: 2 ** 32 + 512,
    lengthBytes: 2 ** 31,
  });
  expect(parseRequest(REQUEST.replace('25609513', '25609514'))).toBeUndefined();
});

describe('64-bit numbers', () => {
  it.each([
    ['00000000ffffffff', 2 ** 32 - 1],
    ['0000000100000000', 2 ** 32],
    ['001fffffffffffff', Number.MAX_SAFE_INTEGER],
    ['0020000000000000', U64_OVERFLOW],
    ['ffffffffffffffff', U64_OVERFLOW],
  ])('%s decodes to %d', (bytes, value) => {
    expect(readU64(hexToView(bytes), 0)).toBe(value);
  });

  it('cannot be encoded above 2^53 - 1 or below 0', () => {
    const view = new DataView(new ArrayBuffer(8));
    expect(() => writeU64(view, 0, 2 ** 53)).toThrow('outside');
    expect(() => writeU64(view, 0, -1)).toThrow('outside');
  });
});

// The common NBD tools do not use extended headers, so no interoperability test would catch a wrong
// constant for them. Each flag table must list consecutive bits, starting at bit 0.
it('defines each flag table as consecutive bits, and the structured and extended magic numbers as in proto.md', () => {
  const { ALLOCATION, CHUNK_FLAG, CLIENT_FLAG, HANDSHAKE_FLAG, TRANSMISSION_FLAG } = proto;
  const flags = { ALLOCATION, CHUNK_FLAG, CLIENT_FLAG, COMMAND_FLAG, HANDSHAKE_FLAG };
  for (const table of Object.values({ ...flags, TRANSMISSION_FLAG })) {
    const bits: readonly number[] = Object.values(table);
    expect(bits).toEqual(bits.map((_bit, i) => 2 ** i));
  }
  const { STRUCTURED_REPLY_MAGIC, EXTENDED_REQUEST_MAGIC, EXTENDED_REPLY_MAGIC } = proto;
  const magics = [STRUCTURED_REPLY_MAGIC, EXTENDED_REQUEST_MAGIC, EXTENDED_REPLY_MAGIC];
  expect(magics.map((magic) => magic.toString(16))).toEqual(['668e33ef', '21e41c71', '6e8a278c']);
});
