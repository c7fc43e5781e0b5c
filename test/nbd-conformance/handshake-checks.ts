// What proto.md asks of a server before transmission.
import {
  CLIENT_FLAG,
  COMMAND,
  INFO,
  nameIn,
  NBD_ERROR,
  OPTION,
  REPLY,
  SIMPLE_REPLY_MAGIC,
  SIZE,
  TRANSMISSION_FLAG,
} from '../../core/nbd/proto.ts';
import { clientFlags, contextData, infoData, option, request } from '../support/nbd/messages.ts';
import { must, should, type Check } from './check.ts';
import {
  Conversation,
  expectThat,
  inTransmission,
  isAll,
  isError,
  NotOffered,
  type Place,
  stillTalks,
} from './client.ts';

const { FIXED_NEWSTYLE } = CLIENT_FLAG;

const greeted = (place: Place): Promise<Conversation> => Conversation.greeted(place);

/** INFO_EXPORT of INFO or GO, as hex; undefined: there was none. */
function exportInfo(replies: readonly { readonly data: Buffer }[]): string | undefined {
  return replies
    .map(({ data }) => data)
    .find((d) => d.length === 12 && d.readUInt16BE(0) === INFO.EXPORT)
    ?.toString('hex');
}

/** Options that should have no data, given some. */
function refusesData(option: keyof typeof OPTION): Check {
  return should(`NBD_OPT_${option}`, 'answers ERR_INVALID when it has data', async (place) => {
    const talk = await greeted(place);
    const type = await talk.answer(OPTION[option], 'data');
    if (type === REPLY.ERR_UNSUP) throw new NotOffered(option);
    expectThat(type === REPLY.ERR_INVALID, `it says ${nameIn(REPLY, type)}`);
    await stillTalks(talk);
  });
}

const NOBODY = 'no-such-export-as-this';

/** Some servers serve any name. */
async function knowsNames(place: Place, name = NOBODY): Promise<void> {
  const talk = await greeted(place);
  const type = await talk.answer(OPTION.INFO, infoData(name));
  if (type === REPLY.ACK) throw new NotOffered('exports by name');
}

/** A GO that is refused, and options that go on. */
function refusesName(name: string) {
  return async (place: Place): Promise<void> => {
    await knowsNames(place, name);
    const talk = await greeted(place);
    expectThat(isError(await talk.answer(OPTION.GO, infoData(name))), 'no error');
    await stillTalks(talk);
  };
}

async function withStructured(place: Place): Promise<Conversation> {
  const talk = await greeted(place);
  await talk.structured();
  return talk;
}

/** Selects base:allocation, does something, and asks BLOCK_STATUS after GO: it must not be answered. */
function selectsNothing(meanwhile: (talk: Conversation) => Promise<unknown>) {
  return async (place: Place): Promise<void> => {
    const talk = await withStructured(place);
    const ids = await talk.contexts('base:allocation');
    if (ids.length === 0) throw new NotOffered('base:allocation');
    await meanwhile(talk);
    await talk.go();
    const { error } = await talk.ask({ type: COMMAND.BLOCK_STATUS, length: 512 });
    expectThat(error !== NBD_ERROR.OK, 'the context is selected still');
  };
}

async function listed(talk: Conversation, ...queries: readonly string[]): Promise<string[]> {
  const data = contextData(talk.place.exportName, queries);
  const replies = await talk.option(OPTION.LIST_META_CONTEXT, data);
  if (replies.at(-1)?.type === REPLY.ERR_UNSUP) throw new NotOffered('contexts');
  expectThat(replies.at(-1)?.type === REPLY.ACK, 'no ACK');
  return replies.slice(0, -1).map((reply) => reply.data.subarray(4).toString());
}

export const HANDSHAKE_CHECKS: readonly Check[] = [
  must('Newstyle negotiation', 'greets with both magics and FIXED_NEWSTYLE', async (place) => {
    const talk = await Conversation.open(place);
    const flags = await talk.greeting();
    expectThat(flags !== undefined, 'no newstyle greeting');
    expectThat(((flags ?? 0) & 1) === 1, 'FIXED_NEWSTYLE is not set');
    expectThat(((flags ?? 0) & ~3) === 0, 'unknown handshake flags');
  }),
  must('Client flags', 'drops a client with an unknown flag', async (place) => {
    const talk = await Conversation.greeted(place, 1 | (1 << 7));
    talk.send(option(OPTION.LIST));
    expectThat(await talk.closes(), 'it goes on');
  }),
  must('NBD_OPT_EXPORT_NAME', 'answers size, flags and 124 zeroes', async (place) => {
    const talk = await Conversation.greeted(place, FIXED_NEWSTYLE);
    talk.send(option(OPTION.EXPORT_NAME, place.exportName));
    const bytes = await talk.read(SIZE.EXPORT_NAME_REPLY + SIZE.EXPORT_NAME_ZEROES);
    expectThat(isAll(bytes.subarray(10), 0), 'the zeroes are none');
    expectThat((bytes.readUInt16BE(8) & TRANSMISSION_FLAG.HAS_FLAGS) === 1, 'HAS_FLAGS is not set');
  }),
  must('NBD_OPT_EXPORT_NAME', 'serves a client that knows no flags at all', async (place) => {
    const talk = await Conversation.greeted(place, 0);
    talk.send(option(OPTION.EXPORT_NAME, place.exportName));
    await talk.read(SIZE.EXPORT_NAME_REPLY + SIZE.EXPORT_NAME_ZEROES);
  }),
  must('NBD_OPT_ABORT', 'acknowledges ABORT whatever data it has', async (place) => {
    const talk = await greeted(place);
    expectThat((await talk.answer(OPTION.ABORT, 'why not')) === REPLY.ACK, 'no ACK');
  }),
  must('Option types', 'answers ERR_UNSUP to an unknown option, and goes on', async (place) => {
    const talk = await greeted(place);
    expectThat((await talk.answer(0x1234, 'data')) === REPLY.ERR_UNSUP, 'another answer');
    await stillTalks(talk);
  }),
  must('Option types', 'skips a mebibyte of data of an unknown option', async (place) => {
    const talk = await greeted(place);
    expectThat(isError(await talk.answer(0x1234, new Uint8Array(2 ** 20))), 'no error');
    await stillTalks(talk);
  }),
  must('NBD_OPT_LIST', 'lists exports and then says ACK, or an error', async (place) => {
    const talk = await greeted(place);
    const replies = await talk.option(OPTION.LIST);
    for (const { data } of replies.slice(0, -1)) {
      expectThat(data.length >= 4 && data.readUInt32BE(0) <= data.length - 4, 'a bad SERVER reply');
    }
    const last = replies.at(-1)?.type ?? 0;
    expectThat(last === REPLY.ACK || isError(last), 'neither ACK nor an error');
  }),
  refusesData('LIST'),
  refusesData('STRUCTURED_REPLY'),
  refusesData('EXTENDED_HEADERS'),
  must('NBD_OPT_GO', 'says the same in GO as in INFO just before', async (place) => {
    const talk = await greeted(place);
    const data = infoData(place.exportName, [INFO.BLOCK_SIZE]);
    const info = await talk.option(OPTION.INFO, data);
    const go = await talk.option(OPTION.GO, data);
    expectThat(exportInfo(info) !== undefined, 'no INFO_EXPORT');
    expectThat(exportInfo(info) === exportInfo(go), 'size or flags differ');
  }),
  must('NBD_OPT_INFO', 'ignores information it does not know', async (place) => {
    const talk = await greeted(place);
    const type = await talk.answer(OPTION.INFO, infoData(place.exportName, [0x7777, 3]));
    expectThat(type === REPLY.ACK, 'no ACK');
  }),
  must('NBD_OPT_INFO', 'answers an error to INFO whose lengths do not add up', async (place) => {
    const talk = await greeted(place);
    const data = infoData(place.exportName);
    new DataView(data.buffer).setUint32(0, 0xffff);
    expectThat(isError(await talk.answer(OPTION.INFO, data)), 'no error');
    await stillTalks(talk);
  }),
  should('NBD_INFO_BLOCK_SIZE', 'offers legal block sizes', async (place) => {
    const talk = await greeted(place);
    const replies = await talk.option(OPTION.INFO, infoData(place.exportName, [INFO.BLOCK_SIZE]));
    const found = replies.find(
      ({ data }) => data.length === 14 && data.readUInt16BE(0) === 3,
    )?.data;
    if (found === undefined) throw new NotOffered('BLOCK_SIZE');
    const [least, preferred, most] = [2, 6, 10].map((at) => found.readUInt32BE(at)) as [
      number,
      number,
      number,
    ];
    const isPower = (n: number): boolean => n > 0 && Number.isInteger(Math.log2(n));
    expectThat(isPower(least) && least <= 65536, `minimum ${least}`);
    expectThat(isPower(preferred) && preferred >= Math.max(512, least), `preferred ${preferred}`);
    expectThat(most >= preferred, `maximum ${most}`);
  }),
  must('NBD_OPT_STARTTLS', 'refuses TLS with POLICY or UNSUP', async (place) => {
    const talk = await greeted(place);
    const type = await talk.answer(OPTION.STARTTLS);
    if (type === REPLY.ACK) throw new NotOffered('a server without TLS');
    expectThat(type === REPLY.ERR_POLICY || type === REPLY.ERR_UNSUP, 'another error');
    await stillTalks(talk);
  }),
  must('NBD_OPT_PEEK_EXPORT', 'answers ERR_UNSUP to the withdrawn PEEK_EXPORT', async (place) => {
    const talk = await greeted(place);
    expectThat((await talk.answer(OPTION.PEEK_EXPORT)) === REPLY.ERR_UNSUP, 'another answer');
  }),
  should('NBD_OPT_STRUCTURED_REPLY', 'goes on when it is said twice', async (place) => {
    const talk = await greeted(place);
    await talk.structured();
    await talk.answer(OPTION.STRUCTURED_REPLY);
    await stillTalks(talk);
  }),
  must('TRANSMISSION FLAGS', 'sets SEND_DF if chunks were agreed on', async (place) => {
    const plain = await inTransmission(place);
    expectThat((plain.transmissionFlags & TRANSMISSION_FLAG.SEND_DF) === 0, 'DF without chunks');
    const { transmissionFlags } = await inTransmission(place, (talk) => talk.structured());
    expectThat((transmissionFlags & TRANSMISSION_FLAG.SEND_DF) !== 0, 'chunks without DF');
  }),
  must('Transmission flags', 'sets FAST_ZERO only with WRITE_ZEROES', async (place) => {
    const { transmissionFlags: flags } = await inTransmission(place);
    const fast = (flags & TRANSMISSION_FLAG.SEND_FAST_ZERO) !== 0;
    expectThat(!fast || (flags & TRANSMISSION_FLAG.SEND_WRITE_ZEROES) !== 0, 'FAST_ZERO alone');
  }),
  should('NBD_OPT_SET_META_CONTEXT', 'refuses them without structured replies', async (place) => {
    const talk = await greeted(place);
    const data = contextData(place.exportName, ['base:allocation']);
    const type = await talk.answer(OPTION.SET_META_CONTEXT, data);
    if (type === REPLY.ERR_UNSUP) throw new NotOffered('contexts');
    expectThat(isError(type), 'it was accepted');
  }),
  must('NBD_OPT_EXTENDED_HEADERS', 'forbids STRUCTURED_REPLY afterwards', async (place) => {
    const talk = await greeted(place);
    await talk.extended();
    const type = await talk.answer(OPTION.STRUCTURED_REPLY);
    expectThat(type === REPLY.ERR_EXT_HEADER_REQD, 'another answer');
  }),
  must('Fixed newstyle negotiation', 'takes options split at every byte', async (place) => {
    const talk = await Conversation.open(place);
    await talk.read(SIZE.GREETING);
    const info = option(OPTION.INFO, infoData(place.exportName));
    for (const part of [clientFlags(3), info]) await talk.sendInPieces(part);
    const last = (await talk.optionReplies(OPTION.INFO)).at(-1);
    expectThat(last?.type === REPLY.ACK, 'no ACK');
  }),
  must('NBD_FLAG_C_NO_ZEROES', 'leaves the zeroes out when that is agreed', async (place) => {
    const talk = await greeted(place);
    talk.send(option(OPTION.EXPORT_NAME, place.exportName));
    await talk.read(SIZE.EXPORT_NAME_REPLY);
    talk.send(request({ type: COMMAND.READ, length: 512 }));
    const magic = (await talk.read(SIZE.SIMPLE_REPLY)).readUInt32BE(0);
    expectThat(magic === SIMPLE_REPLY_MAGIC, 'something else comes before the first reply');
  }),
  must('NBD_OPT_GO', 'sends no zeroes behind GO, agreed or not', async (place) => {
    const talk = await Conversation.greeted(place, FIXED_NEWSTYLE);
    await talk.go();
    const { error } = await talk.ask({ type: COMMAND.READ, length: 512 });
    expectThat(error === NBD_ERROR.OK, 'READ fails');
  }),
  must('NBD_OPT_GO', 'refuses a name nobody has, and goes on', refusesName(NOBODY)),
  should(
    'String values',
    'refuses a name of 4096 bytes, and goes on',
    refusesName('x'.repeat(4096)),
  ),
  must('NBD_OPT_EXPORT_NAME', 'hangs up on a name nobody has', async (place) => {
    await knowsNames(place);
    const talk = await greeted(place);
    talk.send(option(OPTION.EXPORT_NAME, NOBODY));
    expectThat(await talk.closes(), 'it goes on');
  }),
  must('NBD_OPT_GO', 'sets HAS_FLAGS', async (place) => {
    const { transmissionFlags } = await inTransmission(place);
    expectThat((transmissionFlags & TRANSMISSION_FLAG.HAS_FLAGS) !== 0, 'it is not set');
  }),
  must('NBD_FLAG_BLOCK_STATUS_PAYLOAD', 'is set with extended headers only', async (place) => {
    const { transmissionFlags } = await inTransmission(place);
    expectThat((transmissionFlags & TRANSMISSION_FLAG.BLOCK_STATUS_PAYLOAD) === 0, 'it is set');
  }),
  should('Option types', 'hangs up on an option with another magic', async (place) => {
    const talk = await greeted(place);
    talk.send(new Uint8Array(SIZE.OPTION).fill(0x55));
    expectThat(await talk.closes(), 'it goes on');
  }),
  must('Option types', 'serves others when one leaves in an option', async (place) => {
    const talk = await greeted(place);
    talk.send(option(OPTION.GO, infoData(place.exportName)).subarray(0, 21));
    talk.hangUp();
    await stillTalks(await greeted(place));
  }),
  must('NBD_INFO_NAME', 'tells a name that can be chosen, if it tells one', async (place) => {
    const talk = await greeted(place);
    const replies = await talk.option(OPTION.INFO, infoData(place.exportName, [INFO.NAME]));
    const found = replies.find(({ data }) => data.length > 2 && data.readUInt16BE(0) === INFO.NAME);
    if (found === undefined) throw new NotOffered('NAME');
    const name = found.data.subarray(2).toString();
    expectThat(
      (await talk.answer(OPTION.INFO, infoData(name))) === REPLY.ACK,
      `there is no ${name}`,
    );
  }),
  must('NBD_OPT_LIST_META_CONTEXT', 'lists all for no query, and for "base:"', async (place) => {
    for (const queries of [[], ['base:']]) {
      const names = await listed(await withStructured(place), ...queries);
      expectThat(names.includes('base:allocation'), `it lists [${names.join(', ')}]`);
    }
  }),
  must('NBD_OPT_SET_META_CONTEXT', 'selects nothing for what is no name', async (place) => {
    const ids = await (await withStructured(place)).contexts('x-nobody:one', 'base:one', 'base:');
    expectThat(ids.length === 0, 'it selected something');
  }),
  must('NBD_OPT_SET_META_CONTEXT', 'gives each context an id of its own', async (place) => {
    const all = await listed(await withStructured(place));
    if (all.length < 2) throw new NotOffered('two contexts');
    const ids = await (await withStructured(place)).contexts(...all);
    expectThat(ids.length === all.length, `${ids.length} of ${all.length}`);
    expectThat(new Set(ids).size === ids.length, 'an id is used twice');
  }),
  must(
    'NBD_OPT_SET_META_CONTEXT',
    'replaces what was selected',
    selectsNothing((talk) => talk.contexts()),
  ),
  must(
    'NBD_OPT_SET_META_CONTEXT',
    'forgets what was selected when it fails, too',
    selectsNothing(async (talk) => {
      const data = contextData(talk.place.exportName, ['base:allocation']);
      const type = await talk.answer(OPTION.SET_META_CONTEXT, data.subarray(0, data.length - 3));
      expectThat(isError(type), 'it was accepted');
    }),
  ),
  must('NBD_OPT_EXTENDED_HEADERS', 'hangs up on EXPORT_NAME afterwards', async (place) => {
    const talk = await greeted(place);
    await talk.extended();
    talk.send(option(OPTION.EXPORT_NAME, place.exportName));
    expectThat(await talk.closes(), 'it goes on');
  }),
];
