// Conformance checks for the extended headers (64-bit lengths) of the NBD specification. Each `must`
// or `should` entry gives the section of the specification, the required behavior and a test.
import { CHUNK, COMMAND, COMMAND_FLAG, NBD_ERROR } from '../../../core/nbd/proto.ts';
import { encodeUint32s } from '../nbd/messages.ts';
import { must, should, type ProtocolCheck } from './check.ts';
import {
  expectReply,
  type ProbeClient,
  expectThat,
  isFilledWith,
  requireFlag,
  openInTransmission,
  NotSupported,
  type Endpoint,
  expectStillServing,
} from './client.ts';

const { READ, WRITE, TRIM, WRITE_ZEROES, BLOCK_STATUS } = COMMAND;
const { PAYLOAD_LEN, REQ_ONE } = COMMAND_FLAG;
const BLOCK = 65536;

const openExtended = (endpoint: Endpoint): Promise<ProbeClient> =>
  openInTransmission(endpoint, (client) => client.negotiateExtended());

/**
 * Returns a client in the transmission phase with extended headers and `base:allocation`, and the
 * IDs of the selected contexts. Throws NotSupported if the server does not offer both features.
 */
async function openWithContexts(
  endpoint: Endpoint,
): Promise<{ readonly client: ProbeClient; readonly ids: readonly number[] }> {
  let ids: readonly number[] = [];
  const client = await openInTransmission(endpoint, async (negotiating) => {
    await negotiating.negotiateExtended();
    ids = await negotiating.setMetaContexts('base:allocation');
  });
  if (ids.length === 0) throw new NotSupported('base:allocation');
  return { client, ids };
}

/** Encodes a BLOCK_STATUS payload: the 64-bit length of the range, followed by the context IDs. */
function blockStatusPayload(lengthBytes: number, ids: readonly number[]): Uint8Array {
  return encodeUint32s(0, lengthBytes, ...ids);
}

export const EXTENDED_CHECKS: readonly ProtocolCheck[] = [
  // The specification requires the flag of the client, but QEMU does not set it.
  should('Extended headers', 'accepts a WRITE without PAYLOAD_LEN', async (endpoint) => {
    const client = await openExtended(endpoint);
    expectReply(await client.transact({ type: WRITE }, new Uint8Array(512).fill(7)), 'OK');
    const { data } = await client.transact({ type: READ, length: 512 });
    expectThat(isFilledWith(data, 7), 'wrong data');
  }),
  should(
    'Extended headers',
    'consumes an unexpected payload and returns EINVAL',
    async (endpoint) => {
      const client = await openExtended(endpoint);
      const payload = new Uint8Array(1000).fill(0x25);
      expectReply(await client.transact({ type: READ, flags: PAYLOAD_LEN }, payload), 'EINVAL');
      expectReply(await client.transact({ type: TRIM, flags: PAYLOAD_LEN }, payload), 'EINVAL');
      await expectStillServing(client);
    },
  ),
  must('Extended headers', "copies the request's offset into errors too", async (endpoint) => {
    const client = await openExtended(endpoint);
    const offset = client.sizeBytes;
    const reply = await client.transact({ type: READ, offset, length: 512 });
    expectThat(reply.error !== NBD_ERROR.OK, 'the request succeeded');
    expectThat(
      reply.chunks.every((chunk) => chunk.requestOffset === offset),
      'the reply has the wrong offset',
    );
  }),
  must('Extended headers', 'disconnects on a request with the compact magic', async (endpoint) => {
    const client = await openExtended(endpoint);
    const bytes = Buffer.alloc(32);
    bytes.writeUInt32BE(0x25609513, 0);
    client.send(bytes);
    expectThat(await client.waitForClose(), 'the connection stayed open');
  }),
  should('Extended headers', 'rejects an 8 GiB READ and keeps serving', async (endpoint) => {
    const client = await openExtended(endpoint);
    const { error } = await client.transact({ type: READ, length: 2 ** 33 });
    expectThat(error !== NBD_ERROR.OK, 'the request succeeded');
    await expectStillServing(client);
  }),
  must(
    'Extended headers',
    'survives a request that announces a 1 TiB payload',
    async (endpoint) => {
      const client = await openExtended(endpoint);
      client.sendRequest({ type: WRITE, flags: PAYLOAD_LEN, length: 2 ** 40 });
      await expectStillServing(await openExtended(endpoint));
    },
  ),
  must('Extended headers', 'trims the whole export in one request', async (endpoint) => {
    const client = await openExtended(endpoint);
    requireFlag(client, 'SEND_TRIM');
    expectReply(await client.transact({ type: TRIM, length: client.sizeBytes }), 'OK');
  }),
  must('NBD_REPLY_TYPE_BLOCK_STATUS_EXT', 'reports 64-bit extents', async (endpoint) => {
    const { client, ids } = await openWithContexts(endpoint);
    expectReply(await client.transact({ type: WRITE_ZEROES, length: client.sizeBytes }), 'OK');
    const reply = await client.transact({ type: BLOCK_STATUS, length: client.sizeBytes });
    expectReply(reply, 'OK');
    const isExt = reply.chunks.every(({ type }) => type === CHUNK.BLOCK_STATUS_EXT);
    expectThat(isExt, 'a chunk has the wrong type');
    expectThat((reply.status.get(ids[0] ?? 0)?.length ?? 0) > 0, 'no extents for the context');
  }),
  must('NBD_CMD_FLAG_REQ_ONE', 'returns one extent in an extended reply', async (endpoint) => {
    const { client, ids } = await openWithContexts(endpoint);
    const reply = await client.transact({ type: BLOCK_STATUS, length: BLOCK, flags: REQ_ONE });
    const extents = reply.status.get(ids[0] ?? 0) ?? [];
    expectThat(
      extents.length === 1 && (extents[0]?.length ?? 0) <= BLOCK,
      'not exactly one extent within the requested length',
    );
  }),
  must('NBD_FLAG_BLOCK_STATUS_PAYLOAD', 'reports only the requested contexts', async (endpoint) => {
    const { client, ids } = await openWithContexts(endpoint);
    requireFlag(client, 'BLOCK_STATUS_PAYLOAD');
    const singleContext = blockStatusPayload(BLOCK, ids.slice(0, 1));
    const reply = await client.transact({ type: BLOCK_STATUS, flags: PAYLOAD_LEN }, singleContext);
    expectReply(reply, 'OK');
    expectThat(
      reply.status.size === 1 && reply.status.has(ids[0] ?? 0),
      'the wrong contexts were reported',
    );
  }),
  must(
    'NBD_FLAG_BLOCK_STATUS_PAYLOAD',
    'returns EINVAL for unknown, duplicate or missing IDs',
    async (endpoint) => {
      const { client, ids } = await openWithContexts(endpoint);
      requireFlag(client, 'BLOCK_STATUS_PAYLOAD');
      for (const wrong of [[77], [...ids, ...ids], []]) {
        const payload = blockStatusPayload(BLOCK, wrong);
        const reply = await client.transact({ type: BLOCK_STATUS, flags: PAYLOAD_LEN }, payload);
        expectReply(reply, 'EINVAL');
      }
      await expectStillServing(client);
    },
  ),
];
