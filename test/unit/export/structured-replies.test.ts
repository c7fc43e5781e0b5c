// Structured and extended replies of one connection: holes, the status of blocks.
// What proto.md asks of every server is in test/nbd-conformance, which net/conformance.test.ts plays.
import { ERRNO } from '../../../core/base/errno.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { RUN, type Run } from '../../../core/block/extent.ts';
import { PLAIN, type Agreement } from '../../../core/nbd/negotiated.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { CHUNK, COMMAND, COMMAND_FLAG, nameIn, NBD_ERROR } from '../../../core/nbd/proto.ts';
import { extendedRequest, request, type RequestFields } from '../../support/nbd/messages.ts';
import type { SeenReply } from '../../support/nbd/reply-reader.ts';
import { expectLeft, filled, said, SessionWorld } from '../../support/nbd/session-fixture.ts';

const { READ, WRITE, FLUSH, BLOCK_STATUS } = COMMAND;
const { DF, PAYLOAD_LEN } = COMMAND_FLAG;
const KIB = 1024;
const STRUCTURED: Agreement = { ...PLAIN, style: REPLY_STYLE.STRUCTURED, contexts: 1 };
const EXTENDED: Agreement = { ...PLAIN, style: REPLY_STYLE.EXTENDED, contexts: 3 };

/** `[flags, KiB]` runs from the start on, for ever the last. */
type Layout = readonly (readonly [flags: number, kib: number])[];

function runOf(layout: Layout, sector: number, sectors: number, run: Run): void {
  let start = 0;
  for (const [flags, kib] of layout) {
    const end = start + kib * 2;
    if (sector < end) {
      run.set(Math.min(end - sector, sectors), flags);
      return;
    }
    start = end;
  }
  run.set(sectors, RUN.DATA);
}

function worldWith(layout: Layout, mirror?: Layout): SessionWorld {
  const world = new SessionWorld();
  const device: BlockDevice & { hasMirrorState?: boolean } = world.device;
  device.allocationAt = (sector, sectors, run) => runOf(layout, sector, sectors, run);
  if (mirror === undefined) return world;
  device.hasMirrorState = true;
  device.mirrorStateAt = (sector, sectors, run) => runOf(mirror, sector, sectors, run);
  return world;
}

/** D: data, H: a hole, which reads as zeros, ?: a hole that may hold anything; each with its KiB. */
function layoutOf(text: string): Layout {
  const flags = { D: RUN.DATA, H: RUN.HOLE | RUN.ZERO, '?': RUN.HOLE };
  return text.split(' ').map((part) => [flags[part[0] as 'D'], Number(part.slice(1))]);
}

/** `DATA@0+4096`, `HOLE@...`, `NONE`, `ERROR`; a `.` marks the last. */
function chunksOf(reply: SeenReply | undefined): string[] {
  return (reply?.chunks ?? []).map(({ type, isDone, payload }) => {
    const view = new DataView(payload.buffer);
    const place = type === CHUNK.OFFSET_DATA || type === CHUNK.OFFSET_HOLE;
    const length = type === CHUNK.OFFSET_DATA ? payload.length - 8 : place ? view.getUint32(8) : 0;
    const range = place ? `@${Number(view.getBigUint64(0))}+${length}` : '';
    return `${nameIn(CHUNK, type).replace('OFFSET_', '')}${range}${isDone ? '.' : ''}`;
  });
}

it('an error says where the device failed', () => {
  const world = new SessionWorld({ device: { limits: { maxSectors: 8 } } });
  world.device.fault = (bio) => (bio.sector === 16 ? ERRNO.EIO : 0);
  const client = world.client(STRUCTURED);
  client.send(request({ type: READ, cookie: 1, offset: 100, length: 60_000 }));
  client.send(request({ type: WRITE, cookie: 2, offset: 8192 + 5 }, filled(10, 1)));
  client.send(request({ type: FLUSH, cookie: 3 }));
  world.run();
  const places = client.replies.map(({ cookie, error, errorOffset }) => [
    cookie,
    error,
    errorOffset,
  ]);
  expect(places.sort()).toEqual([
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
      'data, with DF, where a part is a hole',
      'H64',
      { length: 256 * KIB, flags: DF },
      'DATA@0+262144.',
    ],
    [
      'holes and data in turn',
      'H64 D64 H64',
      { offset: 1000, length: 192 * KIB - 1000 },
      'HOLE@1000+64536 DATA@65536+65536 HOLE@131072+65536.',
    ],
    [
      'four chunks at most, never a hole that is none',
      'D64 H64 D64 H64 D64',
      { length: 320 * KIB },
      'DATA@0+65536 HOLE@65536+65536 DATA@131072+196608.',
    ],
    ['data, where a hole may hold anything', '?512', { length: 128 * KIB }, 'DATA@0+131072.'],
    [
      'data behind what 64 looks have seen',
      `${'D1 '.repeat(63)}H65 H896`,
      { length: 1024 * KIB },
      'DATA@0+64512 HOLE@64512+66560 DATA@131072+917504.',
    ],
  ])('is %s', (_, layout, fields, expected) => {
    for (const agreed of [STRUCTURED, EXTENDED]) {
      const world = worldWith(layoutOf(layout));
      world.device.seen = [];
      const client = world.client(agreed);
      const make = agreed === EXTENDED ? extendedRequest : request;
      client.send(make({ type: READ, ...fields }));
      world.run();
      expect(client.replies.map((reply) => chunksOf(reply).join(' '))).toEqual([expected]);
      const data = client.replies[0]?.data;
      expect([data?.length, data?.every((byte) => byte === 0)]).toEqual([fields.length, true]);
      // Where all is a hole, the device is not asked.
      expect(world.device.seen).toHaveLength(expected.includes('DATA') ? 1 : 0);
      client.session.abandon();
      expectLeft(world);
    }
  });

  it('fits the queue when every request has as many chunks as may be', () => {
    const world = worldWith(layoutOf('H16 D16 H16 D16 H16 D16 H16 D16'));
    const client = world.client(STRUCTURED);
    client.reading = false;
    for (let i = 0; i < 300; i += 1) {
      client.send(request({ type: READ, cookie: i, length: 128 * KIB }));
    }
    world.run();
    client.reading = true;
    for (let i = 0; i < 300; i += 1) {
      client.takeReplies();
      world.run();
    }
    expect(client.replies).toHaveLength(300);
    expect(client.replies.every(({ error, data }) => error === 0 && data.length === 131_072)).toBe(
      true,
    );
    client.session.abandon();
    expectLeft(world);
  });
});

describe('BLOCK_STATUS', () => {
  const H = RUN.HOLE | RUN.ZERO;
  const ask = (agreed: Agreement, offset: number, length: number): SeenReply | undefined => {
    const world = worldWith(layoutOf('D4 H4 H4 ?4 D1000'), [
      [0, 8],
      [2, 1008],
    ]);
    const client = world.client(agreed);
    const make = agreed.style === REPLY_STYLE.EXTENDED ? extendedRequest : request;
    client.send(make({ type: BLOCK_STATUS, cookie: 1, offset, length }));
    world.run();
    client.session.abandon();
    expectLeft(world);
    return client.replies[0];
  };

  it('joins neighbours that are alike, and stops at the end of the range', () => {
    expect(ask(STRUCTURED, 0, 2 ** 20)?.status.get(1)).toEqual([
      { length: 4096, flags: 0 },
      { length: 8192, flags: H },
      { length: 4096, flags: RUN.HOLE },
      { length: 2 ** 20 - 16_384, flags: 0 },
    ]);
    expect(ask(STRUCTURED, 1000, 4000)?.status.get(1)).toEqual([
      { length: 3096, flags: 0 },
      { length: 904, flags: H },
    ]);
  });

  it('gives a chunk for every context, the last one marked', () => {
    for (const style of [REPLY_STYLE.STRUCTURED, REPLY_STYLE.EXTENDED]) {
      const reply = ask({ ...PLAIN, style, contexts: 3 }, 0, 16_384);
      expect(reply?.chunks.map(({ isDone }) => isDone)).toEqual([false, true]);
      expect(reply?.status.get(2)).toEqual([
        { length: 8192, flags: 0 },
        { length: 8192, flags: 2 },
      ]);
      expect(reply?.status.get(1)).toHaveLength(3);
    }
    expect(ask({ ...PLAIN, style: 1, contexts: 2 }, 0, 16_384)?.status.has(1)).toBe(false);
  });

  it('says less than was asked where much is to be looked at, be it alike or not', () => {
    const many = (flags: (i: number) => number): Layout =>
      Array.from({ length: 2048 }, (_, i) => [flags(i), 0.5]);
    for (const agreed of [STRUCTURED, EXTENDED]) {
      const world = worldWith(
        many((i) => (i % 2 === 0 ? H : 0)),
        many(() => 2),
      );
      const client = world.client(agreed);
      const make = agreed === EXTENDED ? extendedRequest : request;
      client.send(make({ type: BLOCK_STATUS, cookie: 1, length: 2 ** 20 }));
      world.run();
      const status = client.replies[0]?.status;
      expect(status?.get(1)).toHaveLength(64);
      expect(status?.get(1)?.every(({ length }) => length === 512)).toBe(true);
      if (agreed === EXTENDED) expect(status?.get(2)).toEqual([{ length: 64 * 512, flags: 2 }]);
      client.session.abandon();
      expectLeft(world);
    }
  });
});

it.each([
  ['half an id', [0, 4096, 1], 2],
  ['a range past the end', [1, 0, 1], 0],
  ['a range of nothing', [0, 0, 1], 0],
  ['more ids than anyone has', Array<number>(500).fill(1), 0],
])('a BLOCK_STATUS payload with %s is refused', (_, words, more) => {
  const payload = new Uint8Array(4 * words.length + more);
  words.forEach((word, i) => new DataView(payload.buffer).setUint32(4 * i, word));
  const world = worldWith([], [[0, 9999]]);
  const client = world.client(EXTENDED);
  const flags = PAYLOAD_LEN;
  client.send(extendedRequest({ type: BLOCK_STATUS, cookie: 1, offset: 512, flags }, payload));
  client.send(extendedRequest({ type: READ, cookie: 2, length: 512 }));
  world.run();
  expect(said(client)).toEqual(['1 EINVAL', '2 OK']);
  client.session.abandon();
  expectLeft(world);
});
