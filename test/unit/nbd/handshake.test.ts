// Tests the server side of the fixed newstyle NBD handshake: its replies, limits and shutdown.
// Replies are compared as "OPTION TYPE PAYLOAD", with the payload in hex, or as text for an error.
// The rules that the NBD specification (proto.md) sets for every server are in
// test/support/nbd-conformance, which test/unit/net/conformance.test.ts runs.
import { HANDSHAKE_STATES } from '../../../core/nbd/handshake.ts';
import { INFO, LIMIT, OPTION } from '../../../core/nbd/proto.ts';
import {
  DEFAULT_CLIENT_FLAGS,
  makeExport,
  FakeExportDirectory,
  HandshakeClient,
  startHandshake,
} from '../../support/nbd/handshake-client.ts';
import { concatBytes, hex } from '../../support/util/hex.ts';
import { encodeInfoData, encodeOption } from '../../support/nbd/messages.ts';

it('the state table reaches every state, and no undefined one', () => {
  const reached = new Set(['CLIENT_FLAGS']);
  for (const name of reached) {
    const next = HANDSHAKE_STATES[name as keyof typeof HANDSHAKE_STATES];
    for (const target of next) reached.add(target);
  }
  expect([...reached].sort()).toEqual(Object.keys(HANDSHAKE_STATES).sort());
});

it('LIST names every export, with its description', () => {
  const session = startHandshake(makeExport('a'), makeExport('bé', { description: 'x' }));
  session.send(encodeOption(OPTION.LIST));
  expect(session.takeReplies()).toEqual([
    'LIST SERVER 0000000161',
    'LIST SERVER 0000000362c3a978',
    'LIST ACK',
  ]);
});

describe('INFO and GO', () => {
  const infoTypes = [INFO.EXPORT, INFO.NAME, INFO.DESCRIPTION, INFO.BLOCK_SIZE, 77];

  it('return the requested information, and always NBD_INFO_EXPORT', () => {
    const session = startHandshake(makeExport('disk', { description: 'd' }));
    session.send(encodeOption(OPTION.INFO, encodeInfoData('')));
    expect(session.takeReplies()).toEqual(['INFO INFO 00000000000000100000016d', 'INFO ACK']);
    session.send(encodeOption(OPTION.INFO, encodeInfoData('', infoTypes)));
    const infoReplies = session.takeReplies();
    expect(infoReplies).toEqual([
      'INFO INFO 00000000000000100000016d',
      'INFO INFO 00016469736b',
      'INFO INFO 000264',
      'INFO INFO 0003000000010000100002000000',
      'INFO ACK',
    ]);
    session.send(encodeOption(OPTION.GO, encodeInfoData('', infoTypes)));
    expect(session.takeReplies()).toEqual(infoReplies.map((line) => line.replace(/^INFO/, 'GO')));
    expect(session.handshake.selectedExport?.name).toBe('disk');
  });

  it.each([
    ['no data', '', 'too short'],
    ['a name longer than the data', '00 00 00 02 61 00 00', 'exceeds the option data'],
    ['fewer ids than counted', '00 00 00 01 61 00 01', 'does not match the option length'],
    ['more ids than counted', '00 00 00 01 61 00 00 00 01', 'does not match the option length'],
    ['a broken name', '00 00 00 01 ff 00 00', 'UTF-8'],
  ])('refuse %s', (_, data, message) => {
    const session = startHandshake(makeExport('a'));
    session.send(encodeOption(OPTION.GO, hex(data)));
    const [reply] = session.takeReplies();
    expect(reply).toContain('GO ERR_INVALID');
    expect(reply).toContain(message);
    expect(session.handshake.state).toBe('OPTION');
  });

  it('refuse a name above 4096 bytes, and data above the limit', () => {
    const session = startHandshake(makeExport('a'));
    session.send(encodeOption(OPTION.GO, encodeInfoData('x'.repeat(LIMIT.STRING_BYTES + 1))));
    session.send(encodeOption(OPTION.GO, encodeInfoData('x'.repeat(LIMIT.STRING_BYTES))));
    session.send(encodeOption(OPTION.GO, new Uint8Array(LIMIT.OPTION_BYTES + 1)));
    expect(session.takeReplies().map((line) => line.slice(0, 16).trim())).toEqual([
      'GO ERR_INVALID t',
      'GO ERR_UNKNOWN t',
      'GO ERR_TOO_BIG t',
    ]);
  });
});

describe('other options', () => {
  it('close the connection if their size or number exceeds the limit', () => {
    const oversized = startHandshake(makeExport('a'));
    const header = encodeOption(1234).slice();
    new DataView(header.buffer).setUint32(12, LIMIT.SKIPPED_OPTION_BYTES + 1);
    oversized.send(header);
    expect(oversized.handshake.state).toBe('CLOSED');

    const flooding = startHandshake();
    for (let i = 0; i < LIMIT.OPTIONS; i += 1) flooding.send(encodeOption(OPTION.LIST));
    expect(flooding.handshake.state).toBe('OPTION');
    flooding.send(encodeOption(OPTION.LIST));
    expect(flooding.handshake.failure).toBe('more than 1024 options');
  });

  it('have a higher limit if many exports are listed, because clients query each export', () => {
    const names = Array.from({ length: 600 }, (_, i) => `e${i}`);
    const session = startHandshake(...names.map((name) => makeExport(name)));
    session.send(encodeOption(OPTION.LIST));
    // `qemu-nbd --list` sends this sequence.
    for (const name of names) {
      session.send(encodeOption(OPTION.INFO, encodeInfoData(name)));
      for (const _ of ['base:', 'qemu:'])
        session.send(encodeOption(OPTION.LIST_META_CONTEXT, encodeInfoData(name)));
    }
    expect(session.handshake.state).toBe('OPTION');
    for (let i = 0; i < 2000; i += 1) session.send(encodeOption(OPTION.LIST_META_CONTEXT));
    expect(session.handshake.failure).toBe('more than 3424 options');
  });
});

describe('a shutdown', () => {
  it('is reported in reply to every option but ABORT', () => {
    const directory = new FakeExportDirectory([makeExport('a')]);
    directory.isShuttingDown = true;
    const session = new HandshakeClient(directory);
    session.send(
      concatBytes(
        DEFAULT_CLIENT_FLAGS,
        encodeOption(OPTION.LIST),
        encodeOption(OPTION.INFO, encodeInfoData('a')),
      ),
    );
    session.send(
      concatBytes(encodeOption(OPTION.GO, encodeInfoData('zzz')), encodeOption(OPTION.ABORT)),
    );
    expect(session.takeReplies()).toEqual([
      'LIST ERR_SHUTDOWN the server is shutting down',
      'INFO ERR_SHUTDOWN the server is shutting down',
      'GO ERR_SHUTDOWN the server is shutting down',
      'ABORT ACK',
    ]);
  });

  it('of one export is reported only to clients that request that export', () => {
    const session = startHandshake(makeExport('a', { isShuttingDown: true }), makeExport('b'));
    session.send(encodeOption(OPTION.GO, encodeInfoData('a')));
    session.send(encodeOption(OPTION.GO, encodeInfoData('b')));
    expect(session.takeReplies()[0]).toBe('GO ERR_SHUTDOWN export "a" is shutting down');
    expect(session.handshake.selectedExport?.name).toBe('b');
  });
});
