// Tests the server side of the NBD handshake for metadata contexts, TLS and access control. The
// rules that the NBD specification (proto.md) sets for every server are in test/support/nbd-conformance,
// which test/unit/net/conformance.test.ts runs.
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { ACCESS, TLS_MODE } from '../../../core/nbd/directory.ts';
import type { Access, ClientPolicy, TlsMode } from '../../../core/nbd/directory.ts';
import { LIMIT, OPTION } from '../../../core/nbd/proto.ts';
import {
  DEFAULT_CLIENT_FLAGS,
  makeExport,
  FakeExportDirectory,
  HandshakeClient,
  startHandshake,
} from '../../support/nbd/handshake-client.ts';
import { concatBytes } from '../../support/util/hex.ts';
import { encodeMetaContextData, encodeInfoData, encodeOption } from '../../support/nbd/messages.ts';

describe('metadata contexts', () => {
  const { SET_META_CONTEXT, STRUCTURED_REPLY, GO } = OPTION;
  /**
   * Consumes the server's replies. Returns "ID NAME" for each META_CONTEXT reply, and the reply
   * type for any other.
   */
  const listContexts = (session: HandshakeClient): string[] =>
    session.takeReplies().map((line) => {
      const [, type = '', data = ''] = line.split(' ');
      const text = Buffer.from(data, 'hex');
      return type === 'META_CONTEXT'
        ? `${text.readUInt32BE(0)} ${text.subarray(4).toString()}`
        : type;
    });

  it('are refused for an unknown export, or if the request is too large', () => {
    const session = startHandshake(makeExport('a'));
    session.send(encodeOption(STRUCTURED_REPLY));
    session.send(encodeOption(SET_META_CONTEXT, encodeMetaContextData('b', ['base:allocation'])));
    const tooMany = Array<string>(17).fill('x'.repeat(LIMIT.STRING_BYTES));
    session.send(encodeOption(SET_META_CONTEXT, encodeMetaContextData('a', tooMany)));
    expect(listContexts(session)).toEqual(['ACK', 'ERR_UNKNOWN', 'ERR_TOO_BIG']);
  });

  it('can be requested together with many other names of maximum length', () => {
    const session = startHandshake(makeExport('a'));
    session.send(encodeOption(STRUCTURED_REPLY));
    const others = Array<string>(15).fill('x'.repeat(LIMIT.STRING_BYTES));
    session.send(
      encodeOption(SET_META_CONTEXT, encodeMetaContextData('a', [...others, 'base:allocation'])),
    );
    expect(listContexts(session).slice(1)).toEqual(['1 base:allocation', 'ACK']);
  });

  it.each([
    [['qemu:'], ['mon']],
    [['qemu:dirty-bitmap:'], ['mon']],
    [['qemu:dirty-bitmap:mo'], []],
    [['qemu:dirty-bitmap:id1'], ['id1']],
    [['x-dmiod:checkpoints'], ['id1', 'id2']],
  ])('list for the query %j the dirty bitmaps %j', (queries, names) => {
    const bitmaps = [
      { id: 'id1', name: null },
      { id: 'id2', name: 'mon' },
    ];
    const session = startHandshake(makeExport('a', { bitmaps }));
    session.send(encodeOption(OPTION.LIST_META_CONTEXT, encodeMetaContextData('a', queries)));
    expect(listContexts(session)).toEqual([
      ...names.map((name) => `0 qemu:dirty-bitmap:${name}`),
      'ACK',
    ]);
  });

  it('include a limited number of dirty bitmaps, which are resolved to checkpoint IDs', () => {
    const bitmaps = Array.from({ length: 20 }, (_, i) => ({ id: `id${i}`, name: `s${i}` }));
    const session = startHandshake(makeExport('a', { bitmaps }));
    const queries = bitmaps.map(({ name }) => `qemu:dirty-bitmap:${name}`);
    session.send(encodeOption(STRUCTURED_REPLY));
    session.send(encodeOption(SET_META_CONTEXT, encodeMetaContextData('a', queries)));
    const selected = queries.slice(0, LIMIT.DIRTY_BITMAPS).map((name, i) => `${i + 3} ${name}`);
    expect(listContexts(session)).toEqual(['ACK', ...selected, 'ACK']);
    const ids = bitmaps.slice(0, LIMIT.DIRTY_BITMAPS).map(({ id }) => id);
    expect(session.handshake.negotiated).toMatchObject({ contexts: 0xfffc, bitmaps: ids });
  });

  it('apply only to the export name for which they were selected', () => {
    const session = startHandshake(makeExport('a'));
    session.send(encodeOption(STRUCTURED_REPLY));
    session.send(encodeOption(SET_META_CONTEXT, encodeMetaContextData('a', ['base:allocation'])));
    session.send(encodeOption(GO, encodeInfoData('')));
    expect(session.handshake.state).toBe('TRANSMISSION');
    expect(session.handshake.negotiated.contexts).toBe(0);
  });
});

describe('TLS and access', () => {
  /**
   * Returns a policy with the TLS mode `tls`, which grants `access` to export `a` and write access
   * to all others.
   */
  const rules = (tls: TlsMode, access: Access = ACCESS.WRITE): ClientPolicy => ({
    tls,
    getAccess: ({ name }) => (name === 'a' ? access : ACCESS.WRITE),
  });
  /**
   * Starts a handshake with a server that has the exports `a` and `b` and the policy from `rules`.
   * The client has already sent its flags.
   */
  const startWithRules = (tls: TlsMode, access?: Access): HandshakeClient => {
    const session = new HandshakeClient(
      new FakeExportDirectory([makeExport('a'), makeExport('b')]),
      rules(tls, access),
    );
    session.send(DEFAULT_CLIENT_FLAGS);
    return session;
  };
  /** Returns an encoded NBD_OPT_GO for the export `name`. */
  const go = (name: string): Uint8Array => encodeOption(OPTION.GO, encodeInfoData(name));
  /** Consumes the server's replies and returns their types. */
  const listReplyTypes = (session: HandshakeClient): (string | undefined)[] =>
    session.takeReplies().map((line) => line.split(' ')[1]);

  it('in forced mode, refuses every option but STARTTLS and ABORT before TLS, even unknown ones', () => {
    const session = startWithRules(TLS_MODE.FORCED);
    for (const type of [3, 4, 6, 7, 8, 9, 10, 11, 99]) session.send(encodeOption(type, 'data'));
    expect(new Set(listReplyTypes(session))).toEqual(new Set(['ERR_TLS_REQD']));
    session.send(encodeOption(OPTION.STARTTLS, 'data'));
    expect(listReplyTypes(session)).toEqual(['ERR_INVALID']);
    const legacy = startWithRules(TLS_MODE.FORCED);
    legacy.send(encodeOption(OPTION.EXPORT_NAME, 'a'));
    expect(legacy.handshake.failure).toContain('before STARTTLS');
    const aborting = startWithRules(TLS_MODE.FORCED);
    aborting.send(encodeOption(OPTION.ABORT));
    expect(listReplyTypes(aborting)).toEqual(['ACK']);
  });

  it('STARTTLS resets the negotiated options, and consumes no bytes that follow it', () => {
    const session = startWithRules(TLS_MODE.SELECTIVE);
    session.send(encodeOption(OPTION.STRUCTURED_REPLY));
    session.send(
      encodeOption(OPTION.SET_META_CONTEXT, encodeMetaContextData('a', ['base:allocation'])),
    );
    const early = concatBytes(encodeOption(OPTION.STARTTLS), encodeOption(OPTION.LIST));
    expect(session.send(early)).toBe(16);
    expect(session.handshake.state).toBe('TLS');
    session.handshake.onTlsEstablished(rules(TLS_MODE.SECURED));
    session.send(concatBytes(encodeOption(OPTION.STARTTLS), go('a')));
    expect(listReplyTypes(session).slice(-3)).toEqual(['ERR_INVALID', 'INFO', 'ACK']);
    expect(session.handshake.negotiated).toEqual({
      style: REPLY_STYLE.SIMPLE,
      contexts: 0,
      readOnly: false,
    });
  });

  it.each([
    ['requires TLS', ACCESS.TLS_FIRST, 'ERR_TLS_REQD'],
    ['is restricted to other clients', ACCESS.NONE, 'ERR_POLICY'],
  ] as const)(
    'an export that %s is not listed, and is refused with an error',
    (_, access, error) => {
      const session = startWithRules(TLS_MODE.SELECTIVE, access);
      session.send(concatBytes(encodeOption(OPTION.LIST), go('a'), go('b')));
      expect(listReplyTypes(session)).toEqual(['SERVER', 'ACK', error, 'INFO', 'ACK']);
      const legacy = startWithRules(TLS_MODE.SELECTIVE, access);
      legacy.send(encodeOption(OPTION.EXPORT_NAME, 'a'));
      expect(legacy.handshake.failure).toContain('denied for this client');
    },
  );

  it('reports a denied client for both GO and EXPORT_NAME', () => {
    for (const request of [go('a'), encodeOption(OPTION.EXPORT_NAME, 'a')]) {
      const denials: string[] = [];
      const onDenied = (why: string): unknown => denials.push(why);
      const session = new HandshakeClient(new FakeExportDirectory([makeExport('a')]), {
        ...rules(TLS_MODE.OFF, ACCESS.NONE),
        onDenied,
      });
      session.send(concatBytes(DEFAULT_CLIENT_FLAGS, request));
      expect(denials).toEqual([
        expect.stringContaining('access to export "a" is denied for this client'),
      ]);
    }
  });

  it('advertises READ_ONLY to a client with read access', () => {
    const session = startWithRules(TLS_MODE.OFF, ACCESS.READ);
    session.send(go('a'));
    expect(session.takeReplies()[0]).toMatch(/016f$/);
    expect(session.handshake.negotiated.readOnly).toBe(true);
  });

  it('keeps the connection read-only if the export was advertised as read-only', () => {
    for (const choice of [go('a'), encodeOption(OPTION.EXPORT_NAME, 'a')]) {
      const session = startHandshake(makeExport('a', { transmissionFlags: 0x16f }));
      session.send(choice);
      expect(session.handshake.negotiated.readOnly).toBe(true);
    }
  });
});
