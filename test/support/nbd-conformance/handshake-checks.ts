// Conformance checks for the handshake phase of the NBD specification (proto.md). Each `must` or
// `should` entry gives the section, the required behavior, and a function that tests the behavior
// on new connections.
import {
  CLIENT_FLAG,
  COMMAND,
  INFO,
  getConstantName,
  NBD_ERROR,
  OPTION,
  REPLY,
  SIMPLE_REPLY_MAGIC,
  SIZE,
  TRANSMISSION_FLAG,
} from '../../../core/nbd/proto.ts';
import {
  encodeClientFlags,
  encodeMetaContextData,
  encodeInfoData,
  encodeOption,
  encodeRequest,
} from '../nbd/messages.ts';
import { must, should, type ProtocolCheck } from './check.ts';
import {
  ProbeClient,
  expectThat,
  openInTransmission,
  isFilledWith,
  isError,
  NotSupported,
  type Endpoint,
  expectStillNegotiating,
} from './client.ts';

const { FIXED_NEWSTYLE } = CLIENT_FLAG;

const openAndGreet = (endpoint: Endpoint): Promise<ProbeClient> =>
  ProbeClient.openAndGreet(endpoint);

/**
 * Returns the NBD_INFO_EXPORT payload among the replies in hexadecimal, or undefined if there is
 * none.
 */
function findExportInfo(replies: readonly { readonly data: Buffer }[]): string | undefined {
  return replies
    .map(({ data }) => data)
    .find((d) => d.length === 12 && d.readUInt16BE(0) === INFO.EXPORT)
    ?.toString('hex');
}

/** Returns a check that the server rejects a payload on an option that takes none. */
function checkRejectsData(option: keyof typeof OPTION): ProtocolCheck {
  return should(
    `NBD_OPT_${option}`,
    'returns ERR_INVALID if the option has data',
    async (endpoint) => {
      const client = await openAndGreet(endpoint);
      const type = await client.optionResult(OPTION[option], 'data');
      if (type === REPLY.ERR_UNSUP) throw new NotSupported(option);
      expectThat(type === REPLY.ERR_INVALID, `unexpected reply ${getConstantName(REPLY, type)}`);
      await expectStillNegotiating(client);
    },
  );
}

const UNKNOWN_EXPORT = 'no-such-export-as-this';

/**
 * Throws NotSupported if the server accepts `name`, which should not be the name of any export.
 * Some servers ignore export names and accept every name.
 */
async function requireNamedExports(endpoint: Endpoint, name = UNKNOWN_EXPORT): Promise<void> {
  const client = await openAndGreet(endpoint);
  const type = await client.optionResult(OPTION.INFO, encodeInfoData(name));
  if (type === REPLY.ACK) throw new NotSupported('exports by name');
}

/**
 * Returns a check body that requires NBD_OPT_GO to fail for `name` and the negotiation to continue.
 * The check does not apply to a server that accepts `name` in NBD_OPT_INFO.
 */
function checkRejectsName(name: string) {
  return async (endpoint: Endpoint): Promise<void> => {
    await requireNamedExports(endpoint, name);
    const client = await openAndGreet(endpoint);
    expectThat(isError(await client.optionResult(OPTION.GO, encodeInfoData(name))), 'no error');
    await expectStillNegotiating(client);
  };
}

async function openStructured(endpoint: Endpoint): Promise<ProbeClient> {
  const client = await openAndGreet(endpoint);
  await client.negotiateStructured();
  return client;
}

/**
 * Returns a check body that selects the `base:allocation` metadata context and then runs `action`.
 * The server must deselect the context in response, so that a later BLOCK_STATUS fails.
 */
function checkClearsContexts(action: (client: ProbeClient) => Promise<unknown>) {
  return async (endpoint: Endpoint): Promise<void> => {
    const client = await openStructured(endpoint);
    const ids = await client.setMetaContexts('base:allocation');
    if (ids.length === 0) throw new NotSupported('base:allocation');
    await action(client);
    await client.go();
    const { error } = await client.transact({ type: COMMAND.BLOCK_STATUS, length: 512 });
    expectThat(error !== NBD_ERROR.OK, 'the context is still selected');
  };
}

/**
 * Returns the context names that NBD_OPT_LIST_META_CONTEXT reports for `queries`. Throws
 * NotSupported for ERR_UNSUP, and ProtocolViolation for any other error.
 */
async function listContexts(client: ProbeClient, ...queries: readonly string[]): Promise<string[]> {
  const data = encodeMetaContextData(client.endpoint.exportName, queries);
  const replies = await client.sendOption(OPTION.LIST_META_CONTEXT, data);
  if (replies.at(-1)?.type === REPLY.ERR_UNSUP) throw new NotSupported('contexts');
  expectThat(replies.at(-1)?.type === REPLY.ACK, 'no ACK');
  return replies.slice(0, -1).map((reply) => reply.data.subarray(4).toString());
}

export const HANDSHAKE_CHECKS: readonly ProtocolCheck[] = [
  must('Newstyle negotiation', 'greets with both magics and FIXED_NEWSTYLE', async (endpoint) => {
    const client = await ProbeClient.open(endpoint);
    const flags = await client.receiveGreeting();
    expectThat(flags !== undefined, 'no newstyle greeting');
    expectThat(((flags ?? 0) & 1) === 1, 'FIXED_NEWSTYLE is not set');
    expectThat(((flags ?? 0) & ~3) === 0, 'unknown handshake flags');
  }),
  must('Client flags', 'drops a client with an unknown flag', async (endpoint) => {
    const client = await ProbeClient.openAndGreet(endpoint, 1 | (1 << 7));
    client.send(encodeOption(OPTION.LIST));
    expectThat(await client.waitForClose(), 'the connection stayed open');
  }),
  must('NBD_OPT_EXPORT_NAME', 'answers size, flags and 124 zeroes', async (endpoint) => {
    const client = await ProbeClient.openAndGreet(endpoint, FIXED_NEWSTYLE);
    client.send(encodeOption(OPTION.EXPORT_NAME, endpoint.exportName));
    const bytes = await client.read(SIZE.EXPORT_NAME_REPLY + SIZE.EXPORT_NAME_ZEROES);
    expectThat(isFilledWith(bytes.subarray(10), 0), 'the padding is not zero');
    expectThat((bytes.readUInt16BE(8) & TRANSMISSION_FLAG.HAS_FLAGS) === 1, 'HAS_FLAGS is not set');
  }),
  must('NBD_OPT_EXPORT_NAME', 'serves a client that sets no flags', async (endpoint) => {
    const client = await ProbeClient.openAndGreet(endpoint, 0);
    client.send(encodeOption(OPTION.EXPORT_NAME, endpoint.exportName));
    await client.read(SIZE.EXPORT_NAME_REPLY + SIZE.EXPORT_NAME_ZEROES);
  }),
  must('NBD_OPT_ABORT', 'acknowledges ABORT even with data', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    expectThat((await client.optionResult(OPTION.ABORT, 'why not')) === REPLY.ACK, 'no ACK');
  }),
  must(
    'Option types',
    'returns ERR_UNSUP for an unknown option and continues',
    async (endpoint) => {
      const client = await openAndGreet(endpoint);
      expectThat(
        (await client.optionResult(0x1234, 'data')) === REPLY.ERR_UNSUP,
        'unexpected reply type',
      );
      await expectStillNegotiating(client);
    },
  ),
  must('Option types', 'skips 1 MiB of data in an unknown option', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    expectThat(isError(await client.optionResult(0x1234, new Uint8Array(2 ** 20))), 'no error');
    await expectStillNegotiating(client);
  }),
  must('NBD_OPT_LIST', 'ends the export list with ACK or an error', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    const replies = await client.sendOption(OPTION.LIST);
    for (const { data } of replies.slice(0, -1)) {
      expectThat(data.length >= 4 && data.readUInt32BE(0) <= data.length - 4, 'a bad SERVER reply');
    }
    const last = replies.at(-1)?.type ?? 0;
    expectThat(last === REPLY.ACK || isError(last), 'neither ACK nor an error');
  }),
  checkRejectsData('LIST'),
  checkRejectsData('STRUCTURED_REPLY'),
  checkRejectsData('EXTENDED_HEADERS'),
  must('NBD_OPT_GO', 'reports the same size and flags for INFO and GO', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    const data = encodeInfoData(endpoint.exportName, [INFO.BLOCK_SIZE]);
    const info = await client.sendOption(OPTION.INFO, data);
    const go = await client.sendOption(OPTION.GO, data);
    expectThat(findExportInfo(info) !== undefined, 'no INFO_EXPORT');
    expectThat(findExportInfo(info) === findExportInfo(go), 'size or flags differ');
  }),
  must('NBD_OPT_INFO', 'ignores unknown information requests', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    const type = await client.optionResult(
      OPTION.INFO,
      encodeInfoData(endpoint.exportName, [0x7777, 3]),
    );
    expectThat(type === REPLY.ACK, 'no ACK');
  }),
  must('NBD_OPT_INFO', 'rejects INFO with inconsistent lengths', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    const data = encodeInfoData(endpoint.exportName);
    new DataView(data.buffer).setUint32(0, 0xffff);
    expectThat(isError(await client.optionResult(OPTION.INFO, data)), 'no error');
    await expectStillNegotiating(client);
  }),
  should('NBD_INFO_BLOCK_SIZE', 'offers legal block sizes', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    const replies = await client.sendOption(
      OPTION.INFO,
      encodeInfoData(endpoint.exportName, [INFO.BLOCK_SIZE]),
    );
    const infoReply = replies.find(
      ({ data }) => data.length === 14 && data.readUInt16BE(0) === 3,
    )?.data;
    if (infoReply === undefined) throw new NotSupported('BLOCK_SIZE');
    const [minimum, preferred, maximum] = [2, 6, 10].map((at) => infoReply.readUInt32BE(at)) as [
      number,
      number,
      number,
    ];
    const isPowerOfTwo = (n: number): boolean => n > 0 && Number.isInteger(Math.log2(n));
    expectThat(isPowerOfTwo(minimum) && minimum <= 65536, `minimum ${minimum}`);
    expectThat(
      isPowerOfTwo(preferred) && preferred >= Math.max(512, minimum),
      `preferred ${preferred}`,
    );
    expectThat(maximum >= preferred, `maximum ${maximum}`);
  }),
  must('NBD_OPT_STARTTLS', 'refuses TLS with POLICY or UNSUP', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    const type = await client.optionResult(OPTION.STARTTLS);
    if (type === REPLY.ACK) throw new NotSupported('a server without TLS');
    expectThat(type === REPLY.ERR_POLICY || type === REPLY.ERR_UNSUP, 'unexpected error type');
    await expectStillNegotiating(client);
  }),
  must(
    'NBD_OPT_PEEK_EXPORT',
    'answers ERR_UNSUP to the withdrawn PEEK_EXPORT',
    async (endpoint) => {
      const client = await openAndGreet(endpoint);
      expectThat(
        (await client.optionResult(OPTION.PEEK_EXPORT)) === REPLY.ERR_UNSUP,
        'unexpected reply type',
      );
    },
  ),
  should('NBD_OPT_STRUCTURED_REPLY', 'continues if the option is sent twice', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    await client.negotiateStructured();
    await client.optionResult(OPTION.STRUCTURED_REPLY);
    await expectStillNegotiating(client);
  }),
  must(
    'Transmission flags',
    'sets SEND_DF exactly when structured replies are on',
    async (endpoint) => {
      const plain = await openInTransmission(endpoint);
      expectThat(
        (plain.transmissionFlags & TRANSMISSION_FLAG.SEND_DF) === 0,
        'SEND_DF without structured replies',
      );
      const { transmissionFlags } = await openInTransmission(endpoint, (client) =>
        client.negotiateStructured(),
      );
      expectThat(
        (transmissionFlags & TRANSMISSION_FLAG.SEND_DF) !== 0,
        'structured replies without SEND_DF',
      );
    },
  ),
  must('Transmission flags', 'sets FAST_ZERO only with WRITE_ZEROES', async (endpoint) => {
    const { transmissionFlags: flags } = await openInTransmission(endpoint);
    const fast = (flags & TRANSMISSION_FLAG.SEND_FAST_ZERO) !== 0;
    expectThat(!fast || (flags & TRANSMISSION_FLAG.SEND_WRITE_ZEROES) !== 0, 'FAST_ZERO alone');
  }),
  should(
    'NBD_OPT_SET_META_CONTEXT',
    'rejects contexts without structured replies',
    async (endpoint) => {
      const client = await openAndGreet(endpoint);
      const data = encodeMetaContextData(endpoint.exportName, ['base:allocation']);
      const type = await client.optionResult(OPTION.SET_META_CONTEXT, data);
      if (type === REPLY.ERR_UNSUP) throw new NotSupported('contexts');
      expectThat(isError(type), 'the server accepted it');
    },
  ),
  must('NBD_OPT_EXTENDED_HEADERS', 'rejects a later STRUCTURED_REPLY', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    await client.negotiateExtended();
    const type = await client.optionResult(OPTION.STRUCTURED_REPLY);
    expectThat(type === REPLY.ERR_EXT_HEADER_REQD, 'unexpected reply type');
  }),
  must(
    'Fixed newstyle negotiation',
    'accepts options sent one byte at a time',
    async (endpoint) => {
      const client = await ProbeClient.open(endpoint);
      await client.read(SIZE.GREETING);
      const info = encodeOption(OPTION.INFO, encodeInfoData(endpoint.exportName));
      for (const part of [encodeClientFlags(3), info]) await client.sendBytewise(part);
      const last = (await client.readOptionReplies(OPTION.INFO)).at(-1);
      expectThat(last?.type === REPLY.ACK, 'no ACK');
    },
  ),
  must('NBD_FLAG_C_NO_ZEROES', 'omits the zero padding when negotiated', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    client.send(encodeOption(OPTION.EXPORT_NAME, endpoint.exportName));
    await client.read(SIZE.EXPORT_NAME_REPLY);
    client.send(encodeRequest({ type: COMMAND.READ, length: 512 }));
    const magic = (await client.read(SIZE.SIMPLE_REPLY)).readUInt32BE(0);
    expectThat(magic === SIMPLE_REPLY_MAGIC, 'something else comes before the first reply');
  }),
  must('NBD_OPT_GO', 'never sends zero padding after GO', async (endpoint) => {
    const client = await ProbeClient.openAndGreet(endpoint, FIXED_NEWSTYLE);
    await client.go();
    const { error } = await client.transact({ type: COMMAND.READ, length: 512 });
    expectThat(error === NBD_ERROR.OK, 'READ fails');
  }),
  must(
    'NBD_OPT_GO',
    'rejects an unknown export name and continues',
    checkRejectsName(UNKNOWN_EXPORT),
  ),
  should(
    'String values',
    'rejects an unknown 4096-byte name and continues',
    checkRejectsName('x'.repeat(4096)),
  ),
  must('NBD_OPT_EXPORT_NAME', 'disconnects on an unknown export name', async (endpoint) => {
    await requireNamedExports(endpoint);
    const client = await openAndGreet(endpoint);
    client.send(encodeOption(OPTION.EXPORT_NAME, UNKNOWN_EXPORT));
    expectThat(await client.waitForClose(), 'the connection stayed open');
  }),
  must('NBD_OPT_GO', 'sets HAS_FLAGS', async (endpoint) => {
    const { transmissionFlags } = await openInTransmission(endpoint);
    expectThat((transmissionFlags & TRANSMISSION_FLAG.HAS_FLAGS) !== 0, 'the flag is not set');
  }),
  must(
    'NBD_FLAG_BLOCK_STATUS_PAYLOAD',
    'sets the flag only with extended headers',
    async (endpoint) => {
      const { transmissionFlags } = await openInTransmission(endpoint);
      expectThat(
        (transmissionFlags & TRANSMISSION_FLAG.BLOCK_STATUS_PAYLOAD) === 0,
        'the flag is set',
      );
    },
  ),
  should('Option types', 'disconnects on an option with the wrong magic', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    client.send(new Uint8Array(SIZE.OPTION).fill(0x55));
    expectThat(await client.waitForClose(), 'the connection stayed open');
  }),
  must('Option types', 'survives a disconnect in the middle of an option', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    client.send(encodeOption(OPTION.GO, encodeInfoData(endpoint.exportName)).subarray(0, 21));
    client.close();
    await expectStillNegotiating(await openAndGreet(endpoint));
  }),
  must('NBD_INFO_NAME', 'reports a name that selects an export', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    const replies = await client.sendOption(
      OPTION.INFO,
      encodeInfoData(endpoint.exportName, [INFO.NAME]),
    );
    const infoReply = replies.find(
      ({ data }) => data.length > 2 && data.readUInt16BE(0) === INFO.NAME,
    );
    if (infoReply === undefined) throw new NotSupported('NAME');
    const name = infoReply.data.subarray(2).toString();
    expectThat(
      (await client.optionResult(OPTION.INFO, encodeInfoData(name))) === REPLY.ACK,
      `the reported name ${name} was rejected`,
    );
  }),
  must(
    'NBD_OPT_LIST_META_CONTEXT',
    'lists base:allocation for no query and for "base:"',
    async (endpoint) => {
      for (const queries of [[], ['base:']]) {
        const names = await listContexts(await openStructured(endpoint), ...queries);
        expectThat(names.includes('base:allocation'), `the list is [${names.join(', ')}]`);
      }
    },
  ),
  must(
    'NBD_OPT_SET_META_CONTEXT',
    'selects nothing for unknown context names',
    async (endpoint) => {
      const ids = await (
        await openStructured(endpoint)
      ).setMetaContexts('x-nobody:one', 'base:one', 'base:');
      expectThat(ids.length === 0, 'a context was selected');
    },
  ),
  must('NBD_OPT_SET_META_CONTEXT', 'assigns each context a unique ID', async (endpoint) => {
    const all = await listContexts(await openStructured(endpoint));
    if (all.length < 2) throw new NotSupported('two contexts');
    const ids = await (await openStructured(endpoint)).setMetaContexts(...all);
    expectThat(ids.length === all.length, `${ids.length} of ${all.length}`);
    expectThat(new Set(ids).size === ids.length, 'an ID is used twice');
  }),
  must(
    'NBD_OPT_SET_META_CONTEXT',
    'replaces the previous selection',
    checkClearsContexts((client) => client.setMetaContexts()),
  ),
  must(
    'NBD_OPT_SET_META_CONTEXT',
    'clears the previous selection even on failure',
    checkClearsContexts(async (client) => {
      const data = encodeMetaContextData(client.endpoint.exportName, ['base:allocation']);
      const type = await client.optionResult(
        OPTION.SET_META_CONTEXT,
        data.subarray(0, data.length - 3),
      );
      expectThat(isError(type), 'the server accepted it');
    }),
  ),
  must('NBD_OPT_EXTENDED_HEADERS', 'disconnects on a later EXPORT_NAME', async (endpoint) => {
    const client = await openAndGreet(endpoint);
    await client.negotiateExtended();
    client.send(encodeOption(OPTION.EXPORT_NAME, endpoint.exportName));
    expectThat(await client.waitForClose(), 'the connection stayed open');
  }),
];
