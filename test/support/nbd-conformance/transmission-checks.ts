// Conformance checks for the transmission phase of the NBD specification (proto.md). Each `must` or
// `should` entry gives the section, the required behavior and a test. The checks overwrite the
// export's data.
import { CHUNK, COMMAND, COMMAND_FLAG, INFO, NBD_ERROR, SIZE } from '../../../core/nbd/proto.ts';
import { encodeRequest, type RequestFields } from '../nbd/messages.ts';
import { must, should, type ProtocolCheck } from './check.ts';
import {
  expectReply,
  ProbeClient,
  expectThat,
  filledBytes,
  requireFlag,
  openInTransmission,
  isFilledWith,
  NotSupported,
  hasFlag,
  expectStillServing,
  withStructuredReplies,
  withAllocation,
} from './client.ts';

const { READ, WRITE, DISC, FLUSH, TRIM, CACHE, WRITE_ZEROES, BLOCK_STATUS } = COMMAND;
const { FUA, NO_HOLE, DF, REQ_ONE, FAST_ZERO, PAYLOAD_LEN } = COMMAND_FLAG;
const BLOCK = 65536;
const MIB = 2 ** 20;

/**
 * Commands to send across the end of the export, each with the flag that advertises it and the
 * expected error.
 */
const PAST_THE_END = [
  ['READ', 'HAS_FLAGS', 'EINVAL'],
  ['WRITE', 'HAS_FLAGS', 'ENOSPC'],
  ['WRITE_ZEROES', 'SEND_WRITE_ZEROES', 'ENOSPC'],
  ['TRIM', 'SEND_TRIM', 'EINVAL'],
] as const;

/**
 * Requests that are invalid on a connection without extensions, each with its section and
 * description.
 */
const INVALID_REQUESTS = [
  ['Request types', 'an unknown command', { type: 99 }],
  ['Command flags', 'an unknown flag', { type: READ, length: 512, flags: 1 << 12 }],
  ['Command flags', 'NO_HOLE on READ', { type: READ, length: 512, flags: NO_HOLE }],
  ['Command flags', 'DF without structured replies', { type: READ, length: 512, flags: DF }],
  ['NBD_CMD_BLOCK_STATUS', 'BLOCK_STATUS without a context', { type: BLOCK_STATUS, length: 512 }],
] as const;

const REJECTION_CHECKS: readonly ProtocolCheck[] = [
  ...PAST_THE_END.map(([name, flag, error]) =>
    should('Error values', `returns ${error} for a ${name} past the end`, async (endpoint) => {
      const client = await openInTransmission(endpoint);
      requireFlag(client, flag);
      const range = { offset: client.sizeBytes - 512, length: 1024 };
      const payload = name === 'WRITE' ? filledBytes(1024, 1) : undefined;
      expectReply(await client.transact({ type: COMMAND[name], ...range }, payload), error);
      await expectStillServing(client);
    }),
  ),
  ...INVALID_REQUESTS.map(([section, what, fields]) =>
    should(section, `returns EINVAL for ${what}`, async (endpoint) => {
      const client = await openInTransmission(endpoint);
      expectReply(await client.transact(fields), 'EINVAL');
      await expectStillServing(client);
    }),
  ),
];

/**
 * Asserts that the server replies to each request, with any result, and still serves a READ
 * afterward.
 */
async function expectSurvives(
  client: ProbeClient,
  ...requests: readonly RequestFields[]
): Promise<void> {
  for (const fields of requests) {
    const payload = fields.type === WRITE ? filledBytes(fields.length ?? 0, 1) : undefined;
    await client.transact(fields, payload);
  }
  await expectStillServing(client);
}

/** Returns those of TRIM, CACHE and WRITE_ZEROES that the server advertises. */
function supportedRangeCommands(client: ProbeClient): number[] {
  const requests = [
    [TRIM, 'SEND_TRIM'],
    [CACHE, 'SEND_CACHE'],
    [WRITE_ZEROES, 'SEND_WRITE_ZEROES'],
  ] as const;
  return requests.flatMap(([type, flag]) => (hasFlag(client, flag) ? [type] : []));
}

export const TRANSMISSION_CHECKS: readonly ProtocolCheck[] = [
  must('NBD_CMD_READ, NBD_CMD_WRITE', 'reads back what was written', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    expectReply(
      await client.transact({ type: WRITE, offset: BLOCK }, filledBytes(BLOCK, 0xa5)),
      'OK',
    );
    const { data } = await client.transact({ type: READ, offset: BLOCK, length: BLOCK });
    expectThat(isFilledWith(data, 0xa5), 'wrong data');
  }),
  must('Request message', 'echoes cookies of many requests in flight', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    const requests = Array.from(
      { length: 64 },
      (_, i) => [{ type: READ, offset: i * 512, length: 512 }] as const,
    );
    for (const reply of await client.transactAll(requests)) expectReply(reply, 'OK');
  }),
  must('NBD_CMD_DISC', 'completes requests in flight, then closes', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    const pending = client.transactAll([
      [{ type: READ, length: BLOCK }],
      [{ type: READ, offset: 512, length: 512 }],
    ]);
    client.sendRequest({ type: DISC });
    for (const reply of await pending) expectReply(reply, 'OK');
    expectThat(await client.waitForClose(), 'the connection stayed open');
  }),
  must('NBD_CMD_WRITE_ZEROES', 'zeroes, with and without NO_HOLE', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    requireFlag(client, 'SEND_WRITE_ZEROES');
    for (const flags of [0, NO_HOLE]) {
      expectReply(await client.transact({ type: WRITE }, filledBytes(BLOCK, 7)), 'OK');
      expectReply(await client.transact({ type: WRITE_ZEROES, flags, length: BLOCK }), 'OK');
      const { data } = await client.transact({ type: READ, length: BLOCK });
      expectThat(isFilledWith(data, 0), 'the range is not zero');
    }
  }),
  ...REJECTION_CHECKS,
  should('Size constraints', 'serves unaligned I/O without negotiation', async (endpoint) => {
    const client = await openInTransmission(endpoint, undefined, []);
    expectReply(await client.transact({ type: WRITE, offset: 1001 }, filledBytes(3, 9)), 'OK');
    const { data } = await client.transact({ type: READ, offset: 1000, length: 5 });
    expectThat(isFilledWith(data.subarray(1, 4), 9), 'wrong data');
  }),
  must('Size constraints', 'serves 32 MiB requests without negotiation', async (endpoint) => {
    const client = await openInTransmission(endpoint, undefined, []);
    if (client.sizeBytes < 2 ** 25) throw new NotSupported('an export of 32 MiB');
    expectReply(await client.transact({ type: WRITE }, filledBytes(2 ** 25, 5)), 'OK');
    expectReply(await client.transact({ type: READ, length: 2 ** 25 }), 'OK');
  }),
  must('Size constraints', 'survives a WRITE of 33 MiB', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    if (client.sizeBytes < 2 ** 26) throw new NotSupported('an export of 64 MiB');
    await client.transact({ type: WRITE }, filledBytes(33 * 2 ** 20, 5)).catch(() => undefined);
    await expectStillServing(await openInTransmission(endpoint));
  }),
  must('Request message', 'disconnects on a request with the wrong magic', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    client.send(filledBytes(28, 0x55));
    expectThat(await client.waitForClose(), 'the connection stayed open');
  }),
  must(
    'NBD_FLAG_CAN_MULTI_CONN',
    'makes flushed writes visible on all connections',
    async (endpoint) => {
      const a = await openInTransmission(endpoint);
      const b = await openInTransmission(endpoint);
      const c = await openInTransmission(endpoint);
      requireFlag(a, 'CAN_MULTI_CONN');
      for (let i = 1; i < 32; i += 1) {
        expectReply(
          await a.transact({ type: WRITE, offset: 3 * BLOCK }, filledBytes(4096, i)),
          'OK',
        );
        if (hasFlag(a, 'SEND_FLUSH')) expectReply(await b.transact({ type: FLUSH }), 'OK');
        const { data } = await c.transact({ type: READ, offset: 3 * BLOCK, length: 4096 });
        expectThat(isFilledWith(data, i), 'stale data');
      }
    },
  ),
  must('Structured replies', 'answers READ in chunks that cover it once', async (endpoint) => {
    const client = await openInTransmission(endpoint, withStructuredReplies);
    await client.transact({ type: WRITE, offset: BLOCK }, filledBytes(BLOCK, 3));
    const reply = await client.transact({ type: READ, offset: 512, length: 2 * BLOCK });
    expectReply(reply, 'OK');
    expectThat(reply.chunks.length > 0, 'a simple reply');
    expectThat(reply.data.length === 2 * BLOCK, `${reply.data.length} bytes`);
    expectThat(reply.chunks.at(-1)?.isDone === true, 'no DONE');
  }),
  must('Structured replies', 'answers a bad READ with an error chunk', async (endpoint) => {
    const client = await openInTransmission(endpoint, withStructuredReplies);
    const past = await client.transact({ type: READ, offset: client.sizeBytes, length: 512 });
    const flag = await client.transact({ type: READ, length: 512, flags: 1 << 12 });
    for (const reply of [past, flag]) {
      expectThat(reply.chunks.length > 0, 'a simple reply');
      expectThat(reply.error !== 0, 'the request succeeded');
    }
  }),
  should('NBD_REPLY_TYPE_ERROR', 'includes a message in an error chunk', async (endpoint) => {
    const client = await openInTransmission(endpoint, withStructuredReplies);
    const { text } = await client.transact({ type: READ, offset: client.sizeBytes, length: 512 });
    expectThat(text !== '', 'no text');
  }),
  must('NBD_REPLY_TYPE_BLOCK_STATUS', 'covers the range with extents', async (endpoint) => {
    const client = await openInTransmission(endpoint, withAllocation);
    const reply = await client.transact({ type: BLOCK_STATUS, offset: BLOCK, length: 4 * BLOCK });
    expectReply(reply, 'OK');
    const extents = [...reply.status.values()];
    expectThat(extents.length === 1, `${extents.length} contexts`);
    const [first = []] = extents;
    expectThat(first.length > 0 && first.every(({ length }) => length > 0), 'an empty extent');
    const before = first.slice(0, -1).reduce((sum, { length }) => sum + length, 0);
    expectThat(before < 4 * BLOCK, 'extents begin past the end of the range');
  }),
  must(
    'NBD_CMD_FLAG_REQ_ONE',
    'returns exactly one extent within the requested length',
    async (endpoint) => {
      const client = await openInTransmission(endpoint, withAllocation);
      const reply = await client.transact({ type: BLOCK_STATUS, length: BLOCK, flags: REQ_ONE });
      const [first = []] = [...reply.status.values()];
      expectThat(
        first.length === 1 && (first[0]?.length ?? 0) <= BLOCK,
        'not exactly one extent within the requested length',
      );
    },
  ),
  must('Extended headers', 'answers everything in extended chunks', async (endpoint) => {
    const client = await openInTransmission(endpoint, (negotiating) =>
      negotiating.negotiateExtended(),
    );
    expectReply(
      await client.transact(
        { type: WRITE, offset: BLOCK, flags: PAYLOAD_LEN },
        filledBytes(512, 4),
      ),
      'OK',
    );
    const reply = await client.transact({ type: READ, offset: BLOCK, length: 512 });
    expectThat(
      reply.chunks.every(({ requestOffset }) => requestOffset === BLOCK),
      'the reply has the wrong offset',
    );
    expectThat(isFilledWith(reply.data, 4), 'wrong data');
  }),
  must('Request message', 'accepts requests sent one byte at a time', async (endpoint) => {
    const client = await openInTransmission(endpoint, undefined, []);
    await client.sendBytewise(
      encodeRequest({ type: WRITE, cookie: 7, offset: BLOCK }, filledBytes(64, 0x3c)).subarray(
        0,
        90,
      ),
    );
    client.send(filledBytes(2, 0x3c));
    await client.read(16);
    const { data } = await client.transact({ type: READ, offset: BLOCK, length: 64 });
    expectThat(isFilledWith(data, 0x3c), 'wrong data');
  }),
  must('NBD_CMD_DISC', 'closes at once when nothing is in flight', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    client.sendRequest({ type: DISC });
    expectThat(await client.waitForClose(), 'the connection stayed open');
  }),
  must('Command flags', 'accepts FUA on every command if SEND_FUA is set', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    requireFlag(client, 'SEND_FUA');
    expectReply(await client.transact({ type: WRITE, flags: FUA }, filledBytes(512, 1)), 'OK');
    for (const type of [READ, ...supportedRangeCommands(client)]) {
      expectReply(
        await client.transact({ type, flags: FUA, offset: 2 * BLOCK, length: BLOCK }),
        'OK',
      );
    }
    if (hasFlag(client, 'SEND_FLUSH'))
      expectReply(await client.transact({ type: FLUSH, flags: FUA }), 'OK');
  }),
  must(
    'NBD_CMD_FLAG_DF',
    'replies in one chunk, or with EOVERFLOW above 64 KiB',
    async (endpoint) => {
      const client = await openInTransmission(endpoint, withStructuredReplies);
      requireFlag(client, 'SEND_DF');
      expectReply(
        await client.transact({ type: WRITE, offset: BLOCK }, filledBytes(BLOCK, 2)),
        'OK',
      );
      for (const length of [BLOCK, 4 * BLOCK]) {
        const reply = await client.transact({ type: READ, length, flags: DF });
        if (length > BLOCK && reply.error === NBD_ERROR.EOVERFLOW) continue;
        expectReply(reply, 'OK');
        const content = reply.chunks.filter(({ type }) => type !== CHUNK.NONE);
        expectThat(content.length === 1, `${content.length} chunks`);
      }
    },
  ),
  must(
    'NBD_CMD_FLAG_FAST_ZERO',
    'zeroes the range, or returns ENOTSUP and changes nothing',
    async (endpoint) => {
      const client = await openInTransmission(endpoint);
      requireFlag(client, 'SEND_FAST_ZERO');
      for (const [flags, length] of [
        [FAST_ZERO, BLOCK],
        [FAST_ZERO | NO_HOLE, BLOCK],
        [FAST_ZERO, 777],
      ] as const) {
        expectReply(
          await client.transact({ type: WRITE, offset: BLOCK }, filledBytes(BLOCK, 6)),
          'OK',
        );
        const { error } = await client.transact({
          type: WRITE_ZEROES,
          flags,
          offset: BLOCK,
          length,
        });
        const { data } = await client.transact({ type: READ, offset: BLOCK, length: BLOCK });
        expectThat(error === 0 || error === NBD_ERROR.ENOTSUP, `unexpected error code ${error}`);
        const expectedByte = error === 0 ? 0 : 6;
        expectThat(
          isFilledWith(data.subarray(0, length), expectedByte),
          `wrong data after result ${error}`,
        );
        expectThat(isFilledWith(data.subarray(length), 6), 'data outside the range changed');
      }
    },
  ),
  should(
    'Size constraints',
    'keeps serving after 64 MiB commands without payload',
    async (endpoint) => {
      const client = await openInTransmission(endpoint);
      const types = supportedRangeCommands(client);
      if (client.sizeBytes < 64 * MIB || types.length === 0)
        throw new NotSupported('a 64 MiB command without payload');
      await expectSurvives(client, ...types.map((type) => ({ type, length: 64 * MIB })));
    },
  ),
  should('Size constraints', 'keeps serving after a 33 MiB READ', async (endpoint) => {
    for (const prepare of [() => Promise.resolve(), withStructuredReplies]) {
      const client = await openInTransmission(endpoint, prepare);
      if (client.sizeBytes < 64 * MIB) throw new NotSupported('an export of 64 MiB');
      await expectSurvives(client, { type: READ, length: 33 * MIB });
    }
  }),
  must('Request message', 'refuses ranges that end past 2^64', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    for (const type of [READ, ...supportedRangeCommands(client)]) {
      const bytes = encodeRequest({ type, length: BLOCK });
      bytes.fill(0xff, 16, 23);
      client.send(bytes);
      const reply = await client.read(SIZE.SIMPLE_REPLY);
      expectThat(reply.readUInt32BE(4) !== NBD_ERROR.OK, 'the server accepted it');
    }
    await expectSurvives(client);
  }),
  should('Request message', 'keeps serving after zero-length commands', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    const types = [READ, WRITE, ...supportedRangeCommands(client)];
    await expectSurvives(client, ...types.map((type) => ({ type, length: 0 })));
  }),
  must('Error values', 'returns only defined error codes', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    const known: readonly number[] = Object.values(NBD_ERROR);
    const { sizeBytes } = client;
    for (const fields of [
      { type: READ, offset: sizeBytes, length: 512 },
      { type: READ, length: 512, flags: 1 << 13 },
      { type: 77, length: 512 },
      { type: BLOCK_STATUS, length: 512 },
    ]) {
      const { error } = await client.transact(fields);
      expectThat(error !== 0 && known.includes(error), `unexpected error code ${error}`);
    }
  }),
  should(
    'NBD_CMD_BLOCK_STATUS',
    'returns EINVAL for BLOCK_STATUS past the end',
    async (endpoint) => {
      const client = await openInTransmission(endpoint, withAllocation);
      expectReply(
        await client.transact({ type: BLOCK_STATUS, offset: client.sizeBytes, length: 512 }),
        'EINVAL',
      );
      expectReply(await client.transact({ type: READ, length: 512 }), 'OK');
    },
  ),
  must('base:allocation', 'never reports data as a hole or as zero', async (endpoint) => {
    const client = await openInTransmission(endpoint, withAllocation);
    requireFlag(client, 'SEND_WRITE_ZEROES');
    expectReply(
      await client.transact({ type: WRITE, length: 4 * BLOCK }, filledBytes(4 * BLOCK, 0xbb)),
      'OK',
    );
    expectReply(await client.transact({ type: WRITE_ZEROES, offset: BLOCK, length: BLOCK }), 'OK');
    const reply = await client.transact({ type: BLOCK_STATUS, length: 4 * BLOCK });
    let position = 0;
    for (const { length, flags } of [...reply.status.values()][0] ?? []) {
      const count = Math.min(length, 4 * BLOCK - position);
      if (count <= 0) break;
      expectThat((flags & ~3) === 0, `flags ${flags}`);
      const { data } = await client.transact({ type: READ, offset: position, length: count });
      expectThat(flags === 0 || isFilledWith(data, 0), `data at ${position} has flags ${flags}`);
      position += count;
    }
    expectThat(position > 0, 'no extents');
  }),
  should(
    'NBD_REPLY_TYPE_BLOCK_STATUS',
    'merges adjacent extents with equal flags',
    async (endpoint) => {
      const client = await openInTransmission(endpoint, withAllocation);
      const length = Math.min(client.sizeBytes, 64 * MIB);
      const reply = await client.transact({ type: BLOCK_STATUS, length });
      const extents = [...reply.status.values()][0] ?? [];
      const isMerged = extents.every(({ flags }, i) => flags !== extents[i + 1]?.flags);
      expectThat(
        extents.length > 0 && isMerged,
        'no extents, or adjacent extents with equal flags',
      );
    },
  ),
  must('NBD_CMD_READ', 'serves other clients while one stops reading', async (endpoint) => {
    const slow = await openInTransmission(endpoint);
    slow.stopReading();
    for (let i = 0; i < 32; i += 1) slow.sendRequest({ type: READ, length: MIB });
    const client = await openInTransmission(endpoint);
    for (let i = 0; i < 16; i += 1) await expectSurvives(client, { type: READ, length: BLOCK });
  }),
  should('NBD_INFO_BLOCK_SIZE', 'serves its advertised minimum block size', async (endpoint) => {
    const client = await ProbeClient.openAndGreet(endpoint);
    const replies = await client.go([INFO.BLOCK_SIZE]);
    const infoReply = replies.find(({ data }) => data.length === 14 && data.readUInt16BE(0) === 3);
    if (infoReply === undefined) throw new NotSupported('BLOCK_SIZE');
    const minBlock = infoReply.data.readUInt32BE(2);
    expectReply(
      await client.transact({ type: WRITE, offset: 3 * minBlock }, filledBytes(minBlock, 0x5d)),
      'OK',
    );
    const { data } = await client.transact({ type: READ, offset: 3 * minBlock, length: minBlock });
    expectThat(isFilledWith(data, 0x5d), 'wrong data');
  }),
  // This check must be last, because nbdkit 1.32 fails an assertion if it receives FAST_ZERO
  // without having advertised that flag.
  should('Command flags', 'survives every combination of command and flag', async (endpoint) => {
    const client = await openInTransmission(endpoint);
    const commands = [READ, WRITE, FLUSH, TRIM, CACHE, WRITE_ZEROES, BLOCK_STATUS, 8, 99];
    const requests = commands.flatMap((type) =>
      Array.from({ length: 16 }, (_, bit) => {
        const length = type === FLUSH ? 0 : 512;
        return { type, flags: 1 << bit, length, offset: 2 * BLOCK };
      }),
    );
    await expectSurvives(client, ...requests);
  }),
];
