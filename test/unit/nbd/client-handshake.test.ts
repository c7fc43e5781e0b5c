// Tests the client side of the NBD handshake against scripted server replies, both valid and
// malformed. WRITER is dmiod's own option, with which a mirror claims an export, so that the server
// fences (locks out) the mirror's previous host.
import { ClientHandshake } from '../../../core/nbd/client-handshake.ts';
import { INFO, OPTION, REPLY } from '../../../core/nbd/proto.ts';
import {
  writeGreeting,
  writeInfoBlockSize,
  writeInfoExport,
  writeOptionReply,
} from '../../../core/nbd/wire.ts';

/** Returns a new buffer of `length` bytes after `write` has filled it in. */
function buildBytes(length: number, write: (view: DataView) => void): Uint8Array {
  const result = new Uint8Array(length);
  write(new DataView(result.buffer));
  return result;
}

/** Returns the server's greeting. The default flags are FIXED_NEWSTYLE (1) and NO_ZEROES (2). */
const greeting = (flags = 3): Uint8Array => buildBytes(18, (view) => writeGreeting(view, 0, flags));

/** Returns the server's reply of `type` to `option`, with `data` as its payload. */
function reply(option: number, type: number, data: Uint8Array = new Uint8Array(0)): Uint8Array {
  const result = buildBytes(20 + data.length, (view) =>
    writeOptionReply(view, 0, option, type, data.length),
  );
  result.set(data, 20);
  return result;
}

/**
 * Returns the payload of an NBD_INFO_EXPORT reply: the size in bytes and the transmission flags.
 */
const exportInfo = (size: number, flags: number): Uint8Array =>
  buildBytes(12, (view) => writeInfoExport(view, 0, size, flags));
/** Returns the payload of an NBD_INFO_BLOCK_SIZE reply. */
const blockInfo = (min: number, preferred: number, max: number): Uint8Array =>
  buildBytes(14, (view) => writeInfoBlockSize(view, 0, min, preferred, max));

const NO_STRUCTURED = reply(OPTION.STRUCTURED_REPLY, REPLY.ERR_UNSUP);

/** Returns a client that has consumed `parts`, either part by part or one byte at a time. */
function feedClient(parts: readonly Uint8Array[], byteByByte = false): ClientHandshake {
  const client = new ClientHandshake('data', { write: () => undefined });
  for (const part of parts) {
    if (!byteByByte) client.consume(part, 0, part.length);
    else for (let i = 0; i < part.length; i += 1) client.consume(part, i, i + 1);
  }
  return client;
}

/** Returns the payload of a META_CONTEXT reply. */
function contextReply(id: number, name = 'base:allocation'): Uint8Array {
  const result = buildBytes(4 + name.length, (view) => view.setUint32(0, id));
  result.set(new TextEncoder().encode(name), 4);
  return result;
}

const GOOD_HANDSHAKE = [
  greeting(),
  reply(OPTION.STRUCTURED_REPLY, REPLY.ACK),
  reply(OPTION.SET_META_CONTEXT, REPLY.META_CONTEXT, contextReply(7)),
  reply(OPTION.SET_META_CONTEXT, REPLY.ACK),
  reply(OPTION.GO, REPLY.INFO, blockInfo(512, 4096, 65536)),
  reply(OPTION.GO, REPLY.INFO, exportInfo(2 ** 20, 0x141)),
  reply(OPTION.GO, REPLY.ACK),
];

describe('ClientHandshake', () => {
  it.each([false, true])('completes a valid handshake (byte by byte: %s)', (byteByByte) => {
    const client = feedClient(GOOD_HANDSHAKE, byteByByte);
    expect(client.state).toBe('TRANSMISSION');
    expect(client.serverInfo).toEqual({
      sizeBytes: 2 ** 20,
      transmissionFlags: 0x141,
      canonicalName: 'data',
      minimumBlockBytes: 512,
      preferredBlockBytes: 4096,
      maximumPayloadBytes: 65536,
      isStructured: true,
      allocationId: 7,
    });
  });

  it('works without a metadata context, and rejects one that it did not request', () => {
    const [hello, structured, , , ...rest] = GOOD_HANDSHAKE;
    const start = [hello ?? greeting(), structured ?? NO_STRUCTURED];
    const without = [...start, reply(OPTION.SET_META_CONTEXT, REPLY.ERR_UNSUP), ...rest];
    expect(feedClient(without).serverInfo).toMatchObject({
      isStructured: true,
      allocationId: null,
    });
    const none = [...start, reply(OPTION.SET_META_CONTEXT, REPLY.ACK), ...rest];
    expect(feedClient(none).serverInfo).toMatchObject({ allocationId: null });
    const other = contextReply(1, 'base:allocatioN');
    const wrong = [...start, reply(OPTION.SET_META_CONTEXT, REPLY.META_CONTEXT, other)];
    expect(feedClient(wrong).failure).toContain('was not requested');
  });

  it('fails if the server does not support GO', () => {
    const client = feedClient([greeting(), NO_STRUCTURED, reply(OPTION.GO, REPLY.ERR_UNSUP)]);
    expect(client.failure).toContain('does not support NBD_OPT_GO');
  });

  it('sends STARTTLS first, and continues once the caller has established TLS', () => {
    const sentOptions: number[] = [];
    const sink = {
      write: (b: Uint8Array) => sentOptions.push(new DataView(b.buffer).getUint32(8)),
    };
    const client = new ClientHandshake(
      'data',
      { write: (b) => b.length > 4 && sink.write(b) },
      true,
    );
    const before = [greeting(), reply(OPTION.STARTTLS, REPLY.ACK)];
    for (const part of before) expect(client.consume(part, 0, part.length)).toBe(part.length);
    expect(client.state).toBe('TLS');
    expect(sentOptions).toEqual([OPTION.STARTTLS]);
    client.onTlsEstablished();
    for (const part of GOOD_HANDSHAKE.slice(1)) client.consume(part, 0, part.length);
    expect(client.serverInfo).toMatchObject({ sizeBytes: 2 ** 20 });
  });

  it('consumes no plaintext that follows the ACK of STARTTLS', () => {
    const client = new ClientHandshake('data', { write: () => undefined }, true);
    const all = Buffer.concat([
      greeting(),
      reply(OPTION.STARTTLS, REPLY.ACK),
      ...GOOD_HANDSHAKE.slice(1),
    ]);
    expect(client.consume(all, 0, all.length)).toBe(38);
    expect(client.state).toBe('TLS');
    expect(client.serverInfo).toBeUndefined();
  });

  it.each([REPLY.ERR_UNSUP, REPLY.ERR_POLICY, REPLY.INFO])(
    'stops if the server answers STARTTLS with %s',
    (answer) => {
      const client = new ClientHandshake('data', { write: () => undefined }, true);
      for (const part of [greeting(), reply(OPTION.STARTTLS, answer)]) {
        client.consume(part, 0, part.length);
      }
      expect(client.state).toBe('CLOSED');
      expect(client.failure).toEqual(expect.stringContaining('the server does not support TLS'));
    },
  );

  /**
   * Returns the messages of a server that refuses structured replies and answers GO with `type`.
   */
  const repliesUpToGo = (type: number, data?: Uint8Array): readonly Uint8Array[] => [
    greeting(),
    NO_STRUCTURED,
    reply(OPTION.GO, type, data),
  ];
  it.each<[string, readonly Uint8Array[]]>([
    ['not an NBD server', [new Uint8Array(18)]],
    ['does not support fixed newstyle', [greeting(2)]],
    ['invalid option reply magic', [greeting(), new Uint8Array(20)]],
    ['was not requested', [greeting(), reply(OPTION.LIST, REPLY.ACK)]],
    [
      'payload in an ACK',
      [greeting(), reply(OPTION.STRUCTURED_REPLY, REPLY.ACK, new Uint8Array(1))],
    ],
    ['requires TLS', [greeting(), reply(OPTION.STRUCTURED_REPLY, REPLY.ERR_TLS_REQD)]],
    ['without sending the export size', repliesUpToGo(REPLY.ACK)],
    ['INFO reply is too short', repliesUpToGo(REPLY.INFO)],
    ['invalid block sizes', repliesUpToGo(REPLY.INFO, blockInfo(3, 4096, 65536))],
    ['HAS_FLAGS', repliesUpToGo(REPLY.INFO, exportInfo(4096, 0))],
    ['invalid length', repliesUpToGo(REPLY.INFO, new Uint8Array([0, INFO.EXPORT, 1]))],
    ['ERR_UNKNOWN: gone', repliesUpToGo(REPLY.ERR_UNKNOWN, new TextEncoder().encode('gone'))],
  ])('refuses: %s', (message, parts) => {
    const client = feedClient(parts);
    expect(client.state).toBe('CLOSED');
    expect(client.failure).toContain(message);
  });
});

describe('an error reply to WRITER', () => {
  /**
   * Returns a client that has sent WRITER and received a reply of `type`, followed by the rest of a
   * valid handshake.
   */
  function answerWriterWith(type: number): ClientHandshake {
    const id = 'a'.repeat(16);
    const writer = { id, activation: id, number: 1, host: 'a', intent: 'claim' } as const;
    const client = new ClientHandshake('data', { write: () => undefined }, false, writer);
    for (const part of [greeting(), reply(OPTION.WRITER, type), ...GOOD_HANDSHAKE.slice(1)]) {
      client.consume(part, 0, part.length);
    }
    return client;
  }

  it('means that the server has no fencing if it is ERR_UNSUP', () => {
    const client = answerWriterWith(REPLY.ERR_UNSUP);
    expect(client.state).toBe('TRANSMISSION');
    expect(client.serverInfo?.owner).toBeUndefined();
  });

  it.each([
    ['ERR_INVALID', REPLY.ERR_INVALID],
    ['ERR_POLICY', REPLY.ERR_POLICY],
    ['ERR_TOO_BIG', REPLY.ERR_TOO_BIG],
    ['ERR_SHUTDOWN', REPLY.ERR_SHUTDOWN],
    ['the server requires TLS', REPLY.ERR_TLS_REQD],
    ['the server refused', 2 ** 31 + 999],
  ])('otherwise ends the handshake: %s', (failure, type) => {
    const client = answerWriterWith(type);
    expect(client.state).toBe('CLOSED');
    expect(client.failure).toContain(failure);
  });
});
