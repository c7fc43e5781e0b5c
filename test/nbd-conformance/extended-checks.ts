// Extended headers, which the clients of Debian 12 do not speak yet: so they are spoken here.
import { CHUNK, COMMAND, COMMAND_FLAG, NBD_ERROR } from '../../core/nbd/proto.ts';
import { words } from '../support/nbd/messages.ts';
import { must, should, type Check } from './check.ts';
import {
  answers,
  type Conversation,
  expectThat,
  has,
  inTransmission,
  NotOffered,
  type Place,
  stillServes,
} from './client.ts';

const { READ, WRITE, TRIM, WRITE_ZEROES, BLOCK_STATUS } = COMMAND;
const { PAYLOAD_LEN, REQ_ONE } = COMMAND_FLAG;
const BLOCK = 65536;

const open = (place: Place): Promise<Conversation> =>
  inTransmission(place, (talk) => talk.extended());

async function openWithContexts(
  place: Place,
): Promise<{ readonly talk: Conversation; readonly ids: readonly number[] }> {
  let ids: readonly number[] = [];
  const talk = await inTransmission(place, async (each) => {
    await each.extended();
    ids = await each.contexts('base:allocation');
  });
  if (ids.length === 0) throw new NotOffered('base:allocation');
  return { talk, ids };
}

/** The payload of BLOCK_STATUS: how much is asked about, and which contexts. */
function question(effectBytes: number, ids: readonly number[]): Uint8Array {
  return words(0, effectBytes, ...ids);
}

export const EXTENDED_CHECKS: readonly Check[] = [
  should('Extended headers', 'EINVAL for a WRITE without PAYLOAD_LEN', async (place) => {
    const talk = await open(place);
    answers(await talk.ask({ type: WRITE, length: 512 }), 'EINVAL');
    await stillServes(talk);
  }),
  should('Extended headers', 'reads the payload of what may have none, EINVAL', async (place) => {
    const talk = await open(place);
    const payload = new Uint8Array(1000).fill(0x25);
    answers(await talk.ask({ type: READ, flags: PAYLOAD_LEN }, payload), 'EINVAL');
    answers(await talk.ask({ type: TRIM, flags: PAYLOAD_LEN }, payload), 'EINVAL');
    await stillServes(talk);
  }),
  must('Extended headers', "copies the request's offset into errors too", async (place) => {
    const talk = await open(place);
    const offset = talk.sizeBytes;
    const reply = await talk.ask({ type: READ, offset, length: 512 });
    expectThat(reply.error !== NBD_ERROR.OK, 'success');
    expectThat(
      reply.chunks.every((chunk) => chunk.requestOffset === offset),
      'another offset',
    );
  }),
  must('Extended headers', 'hangs up on a request with the compact magic', async (place) => {
    const talk = await open(place);
    const bytes = Buffer.alloc(32);
    bytes.writeUInt32BE(0x25609513, 0);
    talk.send(bytes);
    expectThat(await talk.closes(), 'it stays open');
  }),
  should('Extended headers', 'goes on after a READ of 8 GiB', async (place) => {
    const talk = await open(place);
    const { error } = await talk.ask({ type: READ, length: 2 ** 33 });
    expectThat(error !== NBD_ERROR.OK, 'success');
    await stillServes(talk);
  }),
  must('Extended headers', 'survives a payload of 1 TiB that is announced', async (place) => {
    const talk = await open(place);
    talk.post({ type: WRITE, flags: PAYLOAD_LEN, length: 2 ** 40 });
    await stillServes(await open(place));
  }),
  must('Extended headers', 'trims the whole export in one request', async (place) => {
    const talk = await open(place);
    has(talk, 'SEND_TRIM');
    answers(await talk.ask({ type: TRIM, length: talk.sizeBytes }), 'OK');
  }),
  must('NBD_REPLY_TYPE_BLOCK_STATUS_EXT', 'tells extents of 64 bits', async (place) => {
    const { talk, ids } = await openWithContexts(place);
    answers(await talk.ask({ type: WRITE_ZEROES, length: talk.sizeBytes }), 'OK');
    const reply = await talk.ask({ type: BLOCK_STATUS, length: talk.sizeBytes });
    answers(reply, 'OK');
    const isExt = reply.chunks.every(({ type }) => type === CHUNK.BLOCK_STATUS_EXT);
    expectThat(isExt, 'chunks of another type');
    expectThat((reply.status.get(ids[0] ?? 0)?.length ?? 0) > 0, 'no extents of the context');
  }),
  must('NBD_CMD_FLAG_REQ_ONE', 'gives one extent in extended replies too', async (place) => {
    const { talk, ids } = await openWithContexts(place);
    const reply = await talk.ask({ type: BLOCK_STATUS, length: BLOCK, flags: REQ_ONE });
    const extents = reply.status.get(ids[0] ?? 0) ?? [];
    expectThat(extents.length === 1 && (extents[0]?.length ?? 0) <= BLOCK, 'more, or longer');
  }),
  must('NBD_FLAG_BLOCK_STATUS_PAYLOAD', 'tells of the contexts that are named', async (place) => {
    const { talk, ids } = await openWithContexts(place);
    has(talk, 'BLOCK_STATUS_PAYLOAD');
    const one = question(BLOCK, ids.slice(0, 1));
    const reply = await talk.ask({ type: BLOCK_STATUS, flags: PAYLOAD_LEN }, one);
    answers(reply, 'OK');
    expectThat(reply.status.size === 1 && reply.status.has(ids[0] ?? 0), 'others');
  }),
  must('NBD_FLAG_BLOCK_STATUS_PAYLOAD', 'EINVAL for ids nobody has, or twice', async (place) => {
    const { talk, ids } = await openWithContexts(place);
    has(talk, 'BLOCK_STATUS_PAYLOAD');
    for (const wrong of [[77], [...ids, ...ids], []]) {
      const payload = question(BLOCK, wrong);
      const reply = await talk.ask({ type: BLOCK_STATUS, flags: PAYLOAD_LEN }, payload);
      answers(reply, 'EINVAL');
    }
    await stillServes(talk);
  }),
];
