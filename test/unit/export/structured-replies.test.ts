// Tests structured and extended replies: error offsets, sparse reads and BLOCK_STATUS. The rules
// that the NBD specification (proto.md) sets for every server are in test/support/nbd-conformance, which
// test/unit/net/conformance.test.ts runs.
import { ERRNO } from '../../../core/base/errno.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { EXTENT_FLAG, type Extent } from '../../../core/block/extent.ts';
import { DEFAULT_NEGOTIATED, type NegotiatedOptions } from '../../../core/nbd/negotiated.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import {
  CHUNK,
  COMMAND,
  COMMAND_FLAG,
  getConstantName,
  NBD_ERROR,
} from '../../../core/nbd/proto.ts';
import {
  encodeExtendedRequest,
  encodeRequest,
  type RequestFields,
} from '../../support/nbd/messages.ts';
import type { ParsedReply } from '../../support/nbd/reply-reader.ts';
import {
  expectResourcesInUse,
  filledBytes,
  formatReplies,
  SessionFixture,
} from '../../support/nbd/session-fixture.ts';

const { READ, WRITE, FLUSH, BLOCK_STATUS } = COMMAND;
const { DF, PAYLOAD_LEN } = COMMAND_FLAG;
const KIB = 1024;
/** Structured replies with only base:allocation (context ID 1). `contexts` is a bitmask. */
const STRUCTURED: NegotiatedOptions = {
  ...DEFAULT_NEGOTIATED,
  style: REPLY_STYLE.STRUCTURED,
  contexts: 1,
};
/** Extended replies with base:allocation (ID 1) and dmiod's own x-dmiod:mirror (ID 2). */
const EXTENDED: NegotiatedOptions = {
  ...DEFAULT_NEGOTIATED,
  style: REPLY_STYLE.EXTENDED,
  contexts: 3,
};

/**
 * The extents of a device from offset 0, as `[flags, KiB]`. Everything after the last extent is
 * data.
 */
type Layout = readonly (readonly [flags: number, kib: number])[];

/** Stores in `run` the extent of `layout` that starts at `sector`, limited to `sectors`. */
function findRun(layout: Layout, sector: number, sectors: number, run: Extent): void {
  let start = 0;
  for (const [flags, kib] of layout) {
    const end = start + kib * 2;
    if (sector < end) {
      run.set(Math.min(end - sector, sectors), flags);
      return;
    }
    start = end;
  }
  run.set(sectors, EXTENT_FLAG.DATA);
}

/**
 * Returns a session fixture with a zero-filled 1 MiB device that reports `layout` for
 * base:allocation. If `mirror` is given, the device also reports those extents for x-dmiod:mirror.
 */
function createFixture(layout: Layout, mirror?: Layout): SessionFixture {
  const fixture = new SessionFixture();
  const device: BlockDevice & { hasMirrorState?: boolean } = fixture.device;
  device.getAllocation = (sector, sectors, run) => findRun(layout, sector, sectors, run);
  if (mirror === undefined) return fixture;
  device.hasMirrorState = true;
  device.getMirrorState = (sector, sectors, run) => findRun(mirror, sector, sectors, run);
  return fixture;
}

/**
 * Parses a layout such as "D4 H8 ?4", with sizes in KiB. D is data, H is a hole that reads as
 * zeros, and ? is a hole with undefined contents.
 */
function parseLayout(text: string): Layout {
  const flags = {
    D: EXTENT_FLAG.DATA,
    H: EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO,
    '?': EXTENT_FLAG.HOLE,
  };
  return text.split(' ').map((part) => [flags[part[0] as 'D'], Number(part.slice(1))]);
}

/**
 * Formats each chunk of a reply as its type. Data and hole chunks also get their offset and length
 * in bytes, as in `DATA@0+4096`. A final `.` marks the DONE flag.
 */
function formatChunks(reply: ParsedReply | undefined): string[] {
  return (reply?.chunks ?? []).map(({ type, isDone, payload }) => {
    const view = new DataView(payload.buffer);
    const hasOffset = type === CHUNK.OFFSET_DATA || type === CHUNK.OFFSET_HOLE;
    const length =
      type === CHUNK.OFFSET_DATA ? payload.length - 8 : hasOffset ? view.getUint32(8) : 0;
    const range = hasOffset ? `@${Number(view.getBigUint64(0))}+${length}` : '';
    return `${getConstantName(CHUNK, type).replace('OFFSET_', '')}${range}${isDone ? '.' : ''}`;
  });
}

it('reports the offset at which the device failed', () => {
  const fixture = new SessionFixture({ device: { limits: { maxSectors: 8 } } });
  fixture.device.fault = (bio) => (bio.sector === 16 ? ERRNO.EIO : 0);
  const client = fixture.connect(STRUCTURED);
  client.send(encodeRequest({ type: READ, cookie: 1, offset: 100, length: 60_000 }));
  client.send(encodeRequest({ type: WRITE, cookie: 2, offset: 8192 + 5 }, filledBytes(10, 1)));
  client.send(encodeRequest({ type: FLUSH, cookie: 3 }));
  fixture.run();
  const errors = client.replies.map(({ cookie, error, errorOffset }) => [
    cookie,
    error,
    errorOffset,
  ]);
  expect(errors.sort()).toEqual([
    [1, NBD_ERROR.EIO, 8192],
    [2, NBD_ERROR.EIO, 8197],
    [3, NBD_ERROR.OK, -1],
  ]);
  expect(client.replies[0]?.text).toContain('input/output error');
});

describe('a sparse READ', () => {
  it.each<[string, string, Omit<RequestFields, 'type'>, string]>([
    ['one hole', 'H512', { length: 256 * KIB }, 'HOLE@0+262144.'],
    [
      'only data with DF, even if a part is a hole',
      'H64',
      { length: 256 * KIB, flags: DF },
      'DATA@0+262144.',
    ],
    [
      'alternating holes and data',
      'H64 D64 H64',
      { offset: 1000, length: 192 * KIB - 1000 },
      'HOLE@1000+64536 DATA@65536+65536 HOLE@131072+65536.',
    ],
    [
      'at most four chunks, and never reports data as a hole',
      'D64 H64 D64 H64 D64',
      { length: 320 * KIB },
      'DATA@0+65536 HOLE@65536+65536 DATA@131072+196608.',
    ],
    ['data for a hole with undefined contents', '?512', { length: 128 * KIB }, 'DATA@0+131072.'],
    [
      'data for everything after the first 64 extents',
      `${'D1 '.repeat(63)}H65 H896`,
      { length: 1024 * KIB },
      'DATA@0+64512 HOLE@64512+66560 DATA@131072+917504.',
    ],
  ])('returns %s', (_, layout, fields, expected) => {
    for (const negotiated of [STRUCTURED, EXTENDED]) {
      const fixture = createFixture(parseLayout(layout));
      fixture.device.recorded = [];
      const client = fixture.connect(negotiated);
      const makeRequest = negotiated === EXTENDED ? encodeExtendedRequest : encodeRequest;
      client.send(makeRequest({ type: READ, ...fields }));
      fixture.run();
      expect(client.replies.map((reply) => formatChunks(reply).join(' '))).toEqual([expected]);
      const data = client.replies[0]?.data;
      expect(data?.length).toEqual(fields.length);
      expect(data?.every((byte) => byte === 0)).toBe(true);
      // The device is not read if the whole range is a hole.
      expect(fixture.device.recorded).toHaveLength(expected.includes('DATA') ? 1 : 0);
      client.session.abandon();
      expectResourcesInUse(fixture);
    }
  });

  it('fits into the reply queue when every request has the maximum number of chunks', () => {
    const fixture = createFixture(parseLayout('H16 D16 H16 D16 H16 D16 H16 D16'));
    const client = fixture.connect(STRUCTURED);
    client.isReading = false;
    for (let i = 0; i < 300; i += 1) {
      client.send(encodeRequest({ type: READ, cookie: i, length: 128 * KIB }));
    }
    fixture.run();
    client.isReading = true;
    for (let i = 0; i < 300; i += 1) {
      client.takeReplies();
      fixture.run();
    }
    expect(client.replies).toHaveLength(300);
    expect(client.replies.every(({ error, data }) => error === 0 && data.length === 131_072)).toBe(
      true,
    );
    client.session.abandon();
    expectResourcesInUse(fixture);
  });
});

describe('BLOCK_STATUS', () => {
  const ZERO_HOLE = EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO;
  /**
   * Sends one BLOCK_STATUS request to a new device with fixed layouts for both contexts, asserts
   * that nothing leaks, and returns the reply.
   */
  const queryBlockStatus = (
    negotiated: NegotiatedOptions,
    offset: number,
    length: number,
  ): ParsedReply | undefined => {
    const fixture = createFixture(parseLayout('D4 H4 H4 ?4 D1000'), [
      [0, 8],
      [2, 1008],
    ]);
    const client = fixture.connect(negotiated);
    const makeRequest =
      negotiated.style === REPLY_STYLE.EXTENDED ? encodeExtendedRequest : encodeRequest;
    client.send(makeRequest({ type: BLOCK_STATUS, cookie: 1, offset, length }));
    fixture.run();
    client.session.abandon();
    expectResourcesInUse(fixture);
    return client.replies[0];
  };

  it('merges adjacent extents with equal flags, and stops at the end of the range', () => {
    expect(queryBlockStatus(STRUCTURED, 0, 2 ** 20)?.status.get(1)).toEqual([
      { length: 4096, flags: 0 },
      { length: 8192, flags: ZERO_HOLE },
      { length: 4096, flags: EXTENT_FLAG.HOLE },
      { length: 2 ** 20 - 16_384, flags: 0 },
    ]);
    expect(queryBlockStatus(STRUCTURED, 1000, 4000)?.status.get(1)).toEqual([
      { length: 3096, flags: 0 },
      { length: 904, flags: ZERO_HOLE },
    ]);
  });

  it('returns one chunk per context, and marks the last one as done', () => {
    for (const style of [REPLY_STYLE.STRUCTURED, REPLY_STYLE.EXTENDED]) {
      const reply = queryBlockStatus({ ...DEFAULT_NEGOTIATED, style, contexts: 3 }, 0, 16_384);
      expect(reply?.chunks.map(({ isDone }) => isDone)).toEqual([false, true]);
      expect(reply?.status.get(2)).toEqual([
        { length: 8192, flags: 0 },
        { length: 8192, flags: 2 },
      ]);
      expect(reply?.status.get(1)).toHaveLength(3);
    }
    expect(
      queryBlockStatus({ ...DEFAULT_NEGOTIATED, style: 1, contexts: 2 }, 0, 16_384)?.status.has(1),
    ).toBe(false);
  });

  it('describes only the first 64 extents of a fragmented range, even if they merge', () => {
    /**
     * Returns a layout of 2048 extents of 512 bytes, in which extent i has the flags `flags(i)`.
     */
    const makeFragmented = (flags: (i: number) => number): Layout =>
      Array.from({ length: 2048 }, (_, i) => [flags(i), 0.5]);
    for (const negotiated of [STRUCTURED, EXTENDED]) {
      const fixture = createFixture(
        makeFragmented((i) => (i % 2 === 0 ? ZERO_HOLE : 0)),
        makeFragmented(() => 2),
      );
      const client = fixture.connect(negotiated);
      const makeRequest = negotiated === EXTENDED ? encodeExtendedRequest : encodeRequest;
      client.send(makeRequest({ type: BLOCK_STATUS, cookie: 1, length: 2 ** 20 }));
      fixture.run();
      const status = client.replies[0]?.status;
      expect(status?.get(1)).toHaveLength(64);
      expect(status?.get(1)?.every(({ length }) => length === 512)).toBe(true);
      if (negotiated === EXTENDED) expect(status?.get(2)).toEqual([{ length: 64 * 512, flags: 2 }]);
      client.session.abandon();
      expectResourcesInUse(fixture);
    }
  });
});

it.each([
  ['half of a context ID', [0, 4096, 1], 2],
  ['a range past the end', [1, 0, 1], 0],
  ['an empty range', [0, 0, 1], 0],
  ['too many context IDs', Array<number>(500).fill(1), 0],
])('refuses a BLOCK_STATUS payload with %s', (_, words, extraBytes) => {
  const payload = new Uint8Array(4 * words.length + extraBytes);
  words.forEach((word, i) => new DataView(payload.buffer).setUint32(4 * i, word));
  const fixture = createFixture([], [[0, 9999]]);
  const client = fixture.connect(EXTENDED);
  const flags = PAYLOAD_LEN;
  client.send(
    encodeExtendedRequest({ type: BLOCK_STATUS, cookie: 1, offset: 512, flags }, payload),
  );
  client.send(encodeExtendedRequest({ type: READ, cookie: 2, length: 512 }));
  fixture.run();
  expect(formatReplies(client)).toEqual(['1 EINVAL', '2 OK']);
  client.session.abandon();
  expectResourcesInUse(fixture);
});
