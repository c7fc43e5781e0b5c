// What proto.md asks of a server in transmission. The export is written to.
import { CHUNK, COMMAND, COMMAND_FLAG, INFO, NBD_ERROR, SIZE } from '../../core/nbd/proto.ts';
import { request, type RequestFields } from '../support/nbd/messages.ts';
import { must, should, type Check } from './check.ts';
import {
  answers,
  Conversation,
  expectThat,
  filled,
  has,
  inTransmission,
  isAll,
  NotOffered,
  offers,
  stillServes,
  structured,
  withAllocation,
} from './client.ts';

const { READ, WRITE, DISC, FLUSH, TRIM, CACHE, WRITE_ZEROES, BLOCK_STATUS } = COMMAND;
const { FUA, NO_HOLE, DF, REQ_ONE, FAST_ZERO, PAYLOAD_LEN } = COMMAND_FLAG;
const BLOCK = 65536;
const MIB = 2 ** 20;

/** What crosses the end of the export: the flag that offers it, and the error. */
const PAST_THE_END = [
  ['READ', 'HAS_FLAGS', 'EINVAL'],
  ['WRITE', 'HAS_FLAGS', 'ENOSPC'],
  ['WRITE_ZEROES', 'SEND_WRITE_ZEROES', 'ENOSPC'],
  ['TRIM', 'SEND_TRIM', 'EINVAL'],
] as const;

/** What cannot be meant, of a client that has negotiated nothing. */
const INVALID = [
  ['Request types', 'an unknown command', { type: 99 }],
  ['Command flags', 'an unknown flag', { type: READ, length: 512, flags: 1 << 12 }],
  ['Command flags', 'NO_HOLE on READ', { type: READ, length: 512, flags: NO_HOLE }],
  ['Command flags', 'DF without structured replies', { type: READ, length: 512, flags: DF }],
  ['NBD_CMD_BLOCK_STATUS', 'BLOCK_STATUS without a context', { type: BLOCK_STATUS, length: 512 }],
] as const;

const REFUSALS: readonly Check[] = [
  ...PAST_THE_END.map(([name, flag, error]) =>
    should('Error values', `${error} for a ${name} past the end`, async (place) => {
      const talk = await inTransmission(place);
      has(talk, flag);
      const range = { offset: talk.sizeBytes - 512, length: 1024 };
      const payload = name === 'WRITE' ? filled(1024, 1) : undefined;
      answers(await talk.ask({ type: COMMAND[name], ...range }, payload), error);
      await stillServes(talk);
    }),
  ),
  ...INVALID.map(([section, what, fields]) =>
    should(section, `EINVAL for ${what}`, async (place) => {
      const talk = await inTransmission(place);
      answers(await talk.ask(fields), 'EINVAL');
      await stillServes(talk);
    }),
  ),
];

/** It answers, whatever, and goes on. */
async function staysAfter(talk: Conversation, ...all: readonly RequestFields[]): Promise<void> {
  for (const fields of all) {
    const payload = fields.type === WRITE ? filled(fields.length ?? 0, 1) : undefined;
    await talk.ask(fields, payload);
  }
  await stillServes(talk);
}

/** Commands without payload that the server offers. */
function effectsOf(talk: Conversation): number[] {
  const all = [
    [TRIM, 'SEND_TRIM'],
    [CACHE, 'SEND_CACHE'],
    [WRITE_ZEROES, 'SEND_WRITE_ZEROES'],
  ] as const;
  return all.flatMap(([type, flag]) => (offers(talk, flag) ? [type] : []));
}

export const TRANSMISSION_CHECKS: readonly Check[] = [
  must('NBD_CMD_READ, NBD_CMD_WRITE', 'reads back what was written', async (place) => {
    const talk = await inTransmission(place);
    answers(await talk.ask({ type: WRITE, offset: BLOCK }, filled(BLOCK, 0xa5)), 'OK');
    const { data } = await talk.ask({ type: READ, offset: BLOCK, length: BLOCK });
    expectThat(isAll(data, 0xa5), 'other bytes');
  }),
  must('Request message', 'echoes cookies of many requests in flight', async (place) => {
    const talk = await inTransmission(place);
    const all = Array.from(
      { length: 64 },
      (_, i) => [{ type: READ, offset: i * 512, length: 512 }] as const,
    );
    for (const reply of await talk.askAll(all)) answers(reply, 'OK');
  }),
  must('NBD_CMD_DISC', 'answers what is in flight, then closes', async (place) => {
    const talk = await inTransmission(place);
    const pending = talk.askAll([
      [{ type: READ, length: BLOCK }],
      [{ type: READ, offset: 512, length: 512 }],
    ]);
    talk.post({ type: DISC });
    for (const reply of await pending) answers(reply, 'OK');
    expectThat(await talk.closes(), 'it stays open');
  }),
  must('NBD_CMD_WRITE_ZEROES', 'zeroes, with and without NO_HOLE', async (place) => {
    const talk = await inTransmission(place);
    has(talk, 'SEND_WRITE_ZEROES');
    for (const flags of [0, NO_HOLE]) {
      answers(await talk.ask({ type: WRITE }, filled(BLOCK, 7)), 'OK');
      answers(await talk.ask({ type: WRITE_ZEROES, flags, length: BLOCK }), 'OK');
      const { data } = await talk.ask({ type: READ, length: BLOCK });
      expectThat(isAll(data, 0), 'it is not zero');
    }
  }),
  ...REFUSALS,
  should('Size constraints', 'serves single bytes to who negotiated nothing', async (place) => {
    const talk = await inTransmission(place, undefined, []);
    answers(await talk.ask({ type: WRITE, offset: 1001 }, filled(3, 9)), 'OK');
    const { data } = await talk.ask({ type: READ, offset: 1000, length: 5 });
    expectThat(isAll(data.subarray(1, 4), 9), 'other bytes');
  }),
  must('Size constraints', 'serves 32 MiB to who negotiated nothing', async (place) => {
    const talk = await inTransmission(place, undefined, []);
    if (talk.sizeBytes < 2 ** 25) throw new NotOffered('an export of 32 MiB');
    answers(await talk.ask({ type: WRITE }, filled(2 ** 25, 5)), 'OK');
    answers(await talk.ask({ type: READ, length: 2 ** 25 }), 'OK');
  }),
  must('Size constraints', 'survives a WRITE of 33 MiB', async (place) => {
    const talk = await inTransmission(place);
    if (talk.sizeBytes < 2 ** 26) throw new NotOffered('an export of 64 MiB');
    await talk.ask({ type: WRITE }, filled(33 * 2 ** 20, 5)).catch(() => undefined);
    await stillServes(await inTransmission(place));
  }),
  must('Request message', 'drops a client whose request has another magic', async (place) => {
    const talk = await inTransmission(place);
    talk.send(filled(28, 0x55));
    expectThat(await talk.closes(), 'it stays open');
  }),
  must('NBD_FLAG_CAN_MULTI_CONN', 'shows what others wrote and flushed', async (place) => {
    const a = await inTransmission(place);
    const b = await inTransmission(place);
    const c = await inTransmission(place);
    has(a, 'CAN_MULTI_CONN');
    for (let i = 1; i < 32; i += 1) {
      answers(await a.ask({ type: WRITE, offset: 3 * BLOCK }, filled(4096, i)), 'OK');
      if (offers(a, 'SEND_FLUSH')) answers(await b.ask({ type: FLUSH }), 'OK');
      const { data } = await c.ask({ type: READ, offset: 3 * BLOCK, length: 4096 });
      expectThat(isAll(data, i), 'old bytes');
    }
  }),
  must('Structured replies', 'answers READ in chunks that cover it once', async (place) => {
    const talk = await inTransmission(place, structured);
    await talk.ask({ type: WRITE, offset: BLOCK }, filled(BLOCK, 3));
    const reply = await talk.ask({ type: READ, offset: 512, length: 2 * BLOCK });
    answers(reply, 'OK');
    expectThat(reply.chunks.length > 0, 'a simple reply');
    expectThat(reply.data.length === 2 * BLOCK, `${reply.data.length} bytes`);
    expectThat(reply.chunks.at(-1)?.isDone === true, 'no DONE');
  }),
  must('Structured replies', 'answers a bad READ with an error chunk', async (place) => {
    const talk = await inTransmission(place, structured);
    const past = await talk.ask({ type: READ, offset: talk.sizeBytes, length: 512 });
    const flag = await talk.ask({ type: READ, length: 512, flags: 1 << 12 });
    for (const reply of [past, flag]) {
      expectThat(reply.chunks.length > 0, 'a simple reply');
      expectThat(reply.error !== 0, 'success');
    }
  }),
  should('NBD_REPLY_TYPE_ERROR', 'says in words what is wrong', async (place) => {
    const talk = await inTransmission(place, structured);
    const { text } = await talk.ask({ type: READ, offset: talk.sizeBytes, length: 512 });
    expectThat(text !== '', 'no text');
  }),
  must('NBD_REPLY_TYPE_BLOCK_STATUS', 'covers the range with extents', async (place) => {
    const talk = await inTransmission(place, withAllocation);
    const reply = await talk.ask({ type: BLOCK_STATUS, offset: BLOCK, length: 4 * BLOCK });
    answers(reply, 'OK');
    const extents = [...reply.status.values()];
    expectThat(extents.length === 1, `${extents.length} contexts`);
    const [first = []] = extents;
    expectThat(first.length > 0 && first.every(({ length }) => length > 0), 'an empty extent');
    const before = first.slice(0, -1).reduce((sum, { length }) => sum + length, 0);
    expectThat(before < 4 * BLOCK, 'extents begin past the end of the range');
  }),
  must('NBD_CMD_FLAG_REQ_ONE', 'gives exactly one extent, not longer than asked', async (place) => {
    const talk = await inTransmission(place, withAllocation);
    const reply = await talk.ask({ type: BLOCK_STATUS, length: BLOCK, flags: REQ_ONE });
    const [first = []] = [...reply.status.values()];
    expectThat(first.length === 1 && (first[0]?.length ?? 0) <= BLOCK, 'more, or longer');
  }),
  must('Extended headers', 'answers everything in extended chunks', async (place) => {
    const talk = await inTransmission(place, (each) => each.extended());
    answers(
      await talk.ask({ type: WRITE, offset: BLOCK, flags: PAYLOAD_LEN }, filled(512, 4)),
      'OK',
    );
    const reply = await talk.ask({ type: READ, offset: BLOCK, length: 512 });
    expectThat(
      reply.chunks.every(({ requestOffset }) => requestOffset === BLOCK),
      'another offset',
    );
    expectThat(isAll(reply.data, 4), 'other bytes');
  }),
  must('Request message', 'takes requests split at every byte', async (place) => {
    const talk = await inTransmission(place, undefined, []);
    await talk.sendInPieces(
      request({ type: WRITE, cookie: 7, offset: BLOCK }, filled(64, 0x3c)).subarray(0, 90),
    );
    talk.send(filled(2, 0x3c));
    await talk.read(16);
    const { data } = await talk.ask({ type: READ, offset: BLOCK, length: 64 });
    expectThat(isAll(data, 0x3c), 'other bytes');
  }),
  must('NBD_CMD_DISC', 'closes at once when nothing is in flight', async (place) => {
    const talk = await inTransmission(place);
    talk.post({ type: DISC });
    expectThat(await talk.closes(), 'it stays open');
  }),
  must('Command flags', 'takes FUA on every command when it sends SEND_FUA', async (place) => {
    const talk = await inTransmission(place);
    has(talk, 'SEND_FUA');
    answers(await talk.ask({ type: WRITE, flags: FUA }, filled(512, 1)), 'OK');
    for (const type of [READ, ...effectsOf(talk)]) {
      answers(await talk.ask({ type, flags: FUA, offset: 2 * BLOCK, length: BLOCK }), 'OK');
    }
    if (offers(talk, 'SEND_FLUSH')) answers(await talk.ask({ type: FLUSH, flags: FUA }), 'OK');
  }),
  must('NBD_CMD_FLAG_DF', 'answers in one chunk; more than 64 KiB, or EOVERFLOW', async (place) => {
    const talk = await inTransmission(place, structured);
    has(talk, 'SEND_DF');
    answers(await talk.ask({ type: WRITE, offset: BLOCK }, filled(BLOCK, 2)), 'OK');
    for (const length of [BLOCK, 4 * BLOCK]) {
      const reply = await talk.ask({ type: READ, length, flags: DF });
      if (length > BLOCK && reply.error === NBD_ERROR.EOVERFLOW) continue;
      answers(reply, 'OK');
      const content = reply.chunks.filter(({ type }) => type !== CHUNK.NONE);
      expectThat(content.length === 1, `${content.length} chunks`);
    }
  }),
  must('NBD_CMD_FLAG_FAST_ZERO', 'zeroes, or says ENOTSUP and changes nothing', async (place) => {
    const talk = await inTransmission(place);
    has(talk, 'SEND_FAST_ZERO');
    for (const [flags, length] of [
      [FAST_ZERO, BLOCK],
      [FAST_ZERO | NO_HOLE, BLOCK],
      [FAST_ZERO, 777],
    ] as const) {
      answers(await talk.ask({ type: WRITE, offset: BLOCK }, filled(BLOCK, 6)), 'OK');
      const { error } = await talk.ask({ type: WRITE_ZEROES, flags, offset: BLOCK, length });
      const { data } = await talk.ask({ type: READ, offset: BLOCK, length: BLOCK });
      expectThat(error === 0 || error === NBD_ERROR.ENOTSUP, `it says ${error}`);
      const right = error === 0 ? 0 : 6;
      expectThat(isAll(data.subarray(0, length), right), `other bytes after ${error}`);
      expectThat(isAll(data.subarray(length), 6), 'bytes beside the range');
    }
  }),
  should('Size constraints', 'goes on after commands longer than any payload', async (place) => {
    const talk = await inTransmission(place);
    const types = effectsOf(talk);
    if (talk.sizeBytes < 64 * MIB || types.length === 0) throw new NotOffered('such a command');
    await staysAfter(talk, ...types.map((type) => ({ type, length: 64 * MIB })));
  }),
  should('Size constraints', 'goes on after a READ of 33 MiB', async (place) => {
    for (const prepare of [() => Promise.resolve(), structured]) {
      const talk = await inTransmission(place, prepare);
      if (talk.sizeBytes < 64 * MIB) throw new NotOffered('an export of 64 MiB');
      await staysAfter(talk, { type: READ, length: 33 * MIB });
    }
  }),
  must('Request message', 'refuses ranges that end past 2^64', async (place) => {
    const talk = await inTransmission(place);
    for (const type of [READ, ...effectsOf(talk)]) {
      const bytes = request({ type, length: BLOCK });
      bytes.fill(0xff, 16, 23);
      talk.send(bytes);
      const reply = await talk.read(SIZE.SIMPLE_REPLY);
      expectThat(reply.readUInt32BE(4) !== NBD_ERROR.OK, 'it was accepted');
    }
    await staysAfter(talk);
  }),
  should('Request message', 'goes on after any command of no bytes', async (place) => {
    const talk = await inTransmission(place);
    const types = [READ, WRITE, ...effectsOf(talk)];
    await staysAfter(talk, ...types.map((type) => ({ type, length: 0 })));
  }),
  must('Error values', 'says only errors that have a meaning', async (place) => {
    const talk = await inTransmission(place);
    const known: readonly number[] = Object.values(NBD_ERROR);
    const { sizeBytes } = talk;
    for (const fields of [
      { type: READ, offset: sizeBytes, length: 512 },
      { type: READ, length: 512, flags: 1 << 13 },
      { type: 77, length: 512 },
      { type: BLOCK_STATUS, length: 512 },
    ]) {
      const { error } = await talk.ask(fields);
      expectThat(error !== 0 && known.includes(error), `it says ${error}`);
    }
  }),
  should('NBD_CMD_BLOCK_STATUS', 'EINVAL for BLOCK_STATUS past the end', async (place) => {
    const talk = await inTransmission(place, withAllocation);
    answers(await talk.ask({ type: BLOCK_STATUS, offset: talk.sizeBytes, length: 512 }), 'EINVAL');
    answers(await talk.ask({ type: READ, length: 512 }), 'OK');
  }),
  must('base:allocation', 'never calls data a hole or zero', async (place) => {
    const talk = await inTransmission(place, withAllocation);
    has(talk, 'SEND_WRITE_ZEROES');
    answers(await talk.ask({ type: WRITE, length: 4 * BLOCK }, filled(4 * BLOCK, 0xbb)), 'OK');
    answers(await talk.ask({ type: WRITE_ZEROES, offset: BLOCK, length: BLOCK }), 'OK');
    const reply = await talk.ask({ type: BLOCK_STATUS, length: 4 * BLOCK });
    let at = 0;
    for (const { length, flags } of [...reply.status.values()][0] ?? []) {
      const count = Math.min(length, 4 * BLOCK - at);
      if (count <= 0) break;
      expectThat((flags & ~3) === 0, `flags ${flags}`);
      const { data } = await talk.ask({ type: READ, offset: at, length: count });
      expectThat(flags === 0 || isAll(data, 0), `data at ${at} has flags ${flags}`);
      at += count;
    }
    expectThat(at > 0, 'no extents');
  }),
  should('NBD_REPLY_TYPE_BLOCK_STATUS', 'makes one extent of equal neighbours', async (place) => {
    const talk = await inTransmission(place, withAllocation);
    const length = Math.min(talk.sizeBytes, 64 * MIB);
    const reply = await talk.ask({ type: BLOCK_STATUS, length });
    const extents = [...reply.status.values()][0] ?? [];
    const isMerged = extents.every(({ flags }, i) => flags !== extents[i + 1]?.flags);
    expectThat(extents.length > 0 && isMerged, 'two that are alike');
  }),
  must('NBD_CMD_READ', 'serves others while one takes no replies', async (place) => {
    const slow = await inTransmission(place);
    slow.stopReading();
    for (let i = 0; i < 32; i += 1) slow.post({ type: READ, length: MIB });
    const talk = await inTransmission(place);
    for (let i = 0; i < 16; i += 1) await staysAfter(talk, { type: READ, length: BLOCK });
  }),
  should('NBD_INFO_BLOCK_SIZE', 'serves blocks of the smallest size it tells', async (place) => {
    const talk = await Conversation.greeted(place);
    const replies = await talk.go([INFO.BLOCK_SIZE]);
    const found = replies.find(({ data }) => data.length === 14 && data.readUInt16BE(0) === 3);
    if (found === undefined) throw new NotOffered('BLOCK_SIZE');
    const least = found.data.readUInt32BE(2);
    answers(await talk.ask({ type: WRITE, offset: 3 * least }, filled(least, 0x5d)), 'OK');
    const { data } = await talk.ask({ type: READ, offset: 3 * least, length: least });
    expectThat(isAll(data, 0x5d), 'other bytes');
  }),
  // The last: it ends nbdkit 1.32, whose assertion FAST_ZERO fails where it is not offered.
  should('Command flags', 'goes on after every flag with every command', async (place) => {
    const talk = await inTransmission(place);
    const commands = [READ, WRITE, FLUSH, TRIM, CACHE, WRITE_ZEROES, BLOCK_STATUS, 8, 99];
    const all = commands.flatMap((type) =>
      Array.from({ length: 16 }, (_, bit) => {
        const length = type === FLUSH ? 0 : 512;
        return { type, flags: 1 << bit, length, offset: 2 * BLOCK };
      }),
    );
    await staysAfter(talk, ...all);
  }),
];
