// The server's half of the negotiation: what is agreed on beside an export: metadata contexts, TLS and access.
// What proto.md asks of every server is in test/nbd-conformance, which net/conformance.test.ts plays.
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { ACCESS, TLS_MODE } from '../../../core/nbd/directory.ts';
import type { Access, ClientRules, TlsMode } from '../../../core/nbd/directory.ts';
import { LIMIT, OPTION } from '../../../core/nbd/proto.ts';
import { FLAGS, anExport, Directory, Talk, talk } from '../../support/nbd/handshake-client.ts';
import { concat } from '../../support/util/hex.ts';
import { contextData, infoData, option } from '../../support/nbd/messages.ts';

describe('metadata contexts', () => {
  const { SET_META_CONTEXT, STRUCTURED_REPLY, GO } = OPTION;
  const names = (one: Talk): string[] =>
    one.replies().map((line) => {
      const [, type = '', data = ''] = line.split(' ');
      const text = Buffer.from(data, 'hex');
      return type === 'META_CONTEXT'
        ? `${text.readUInt32BE(0)} ${text.subarray(4).toString()}`
        : type;
    });

  it('are refused of an unknown export, and where more is asked for than anyone would', () => {
    const one = talk(anExport('a'));
    one.send(option(STRUCTURED_REPLY));
    one.send(option(SET_META_CONTEXT, contextData('b', ['base:allocation'])));
    const tooMuch = Array<string>(17).fill('x'.repeat(LIMIT.STRING_BYTES));
    one.send(option(SET_META_CONTEXT, contextData('a', tooMuch)));
    expect(names(one)).toEqual(['ACK', 'ERR_UNKNOWN', 'ERR_TOO_BIG']);
  });

  it('may be asked for among many others with names as long as names can be', () => {
    const one = talk(anExport('a'));
    one.send(option(STRUCTURED_REPLY));
    const others = Array<string>(15).fill('x'.repeat(LIMIT.STRING_BYTES));
    one.send(option(SET_META_CONTEXT, contextData('a', [...others, 'base:allocation'])));
    expect(names(one).slice(1)).toEqual(['1 base:allocation', 'ACK']);
  });

  it('count only for the name they were selected for', () => {
    const one = talk(anExport('a'));
    one.send(option(STRUCTURED_REPLY));
    one.send(option(SET_META_CONTEXT, contextData('a', ['base:allocation'])));
    one.send(option(GO, infoData('')));
    expect(one.handshake.state).toBe('TRANSMISSION');
    expect(one.handshake.agreement.contexts).toBe(0);
  });
});

describe('TLS and access', () => {
  const rules = (tls: TlsMode, access: Access = ACCESS.WRITE): ClientRules => ({
    tls,
    accessTo: ({ name }) => (name === 'a' ? access : ACCESS.WRITE),
  });
  const guarded = (tls: TlsMode, access?: Access): Talk => {
    const one = new Talk(new Directory([anExport('a'), anExport('b')]), rules(tls, access));
    one.send(FLAGS);
    return one;
  };
  const go = (name: string): Uint8Array => option(OPTION.GO, infoData(name));
  const types = (one: Talk): (string | undefined)[] =>
    one.replies().map((line) => line.split(' ')[1]);

  it('forced: nothing but STARTTLS and ABORT before it, not even what is unknown', () => {
    const one = guarded(TLS_MODE.FORCED);
    for (const type of [3, 4, 6, 7, 8, 9, 10, 11, 99]) one.send(option(type, 'data'));
    expect(new Set(types(one))).toEqual(new Set(['ERR_TLS_REQD']));
    one.send(option(OPTION.STARTTLS, 'data'));
    expect(types(one)).toEqual(['ERR_INVALID']);
    const old = guarded(TLS_MODE.FORCED);
    old.send(option(OPTION.EXPORT_NAME, 'a'));
    expect(old.handshake.failure).toContain('before STARTTLS');
    const gone = guarded(TLS_MODE.FORCED);
    gone.send(option(OPTION.ABORT));
    expect(types(gone)).toEqual(['ACK']);
  });

  it('STARTTLS forgets what was agreed, and takes no byte behind itself', () => {
    const one = guarded(TLS_MODE.SELECTIVE);
    one.send(option(OPTION.STRUCTURED_REPLY));
    one.send(option(OPTION.SET_META_CONTEXT, contextData('a', ['base:allocation'])));
    const early = concat(option(OPTION.STARTTLS), option(OPTION.LIST));
    expect(one.send(early)).toBe(16);
    expect(one.handshake.state).toBe('TLS');
    one.handshake.secured(rules(TLS_MODE.SECURED));
    one.send(concat(option(OPTION.STARTTLS), go('a')));
    expect(types(one).slice(-3)).toEqual(['ERR_INVALID', 'INFO', 'ACK']);
    expect(one.handshake.agreement).toEqual({
      style: REPLY_STYLE.SIMPLE,
      contexts: 0,
      readOnly: false,
    });
  });

  it.each([
    ['requires TLS', ACCESS.TLS_FIRST, 'ERR_TLS_REQD'],
    ['for others', ACCESS.NONE, 'ERR_POLICY'],
  ] as const)('an export %s is not listed, and refused in words', (_, access, error) => {
    const one = guarded(TLS_MODE.SELECTIVE, access);
    one.send(concat(option(OPTION.LIST), go('a'), go('b')));
    expect(types(one)).toEqual(['SERVER', 'ACK', error, 'INFO', 'ACK']);
    const old = guarded(TLS_MODE.SELECTIVE, access);
    old.send(option(OPTION.EXPORT_NAME, 'a'));
    expect(old.handshake.failure).toContain('denied for this client');
  });

  it('whoever is refused an export is told of, whatever way it was asked for', () => {
    for (const ask of [go('a'), option(OPTION.EXPORT_NAME, 'a')]) {
      const told: string[] = [];
      const denied = (why: string): unknown => told.push(why);
      const one = new Talk(new Directory([anExport('a')]), {
        ...rules(TLS_MODE.OFF, ACCESS.NONE),
        denied,
      });
      one.send(concat(FLAGS, ask));
      expect(told).toEqual([
        expect.stringContaining('access to export "a" is denied for this client'),
      ]);
    }
  });

  it('a reader is told that it is one', () => {
    const one = guarded(TLS_MODE.OFF, ACCESS.READ);
    one.send(go('a'));
    expect(one.replies()[0]).toMatch(/016f$/);
    expect(one.handshake.agreement.readOnly).toBe(true);
  });

  it('who was told that the export is read-only may not write later, when it is so no more', () => {
    for (const choice of [go('a'), option(OPTION.EXPORT_NAME, 'a')]) {
      const one = talk(anExport('a', { transmissionFlags: 0x16f }));
      one.send(choice);
      expect(one.handshake.agreement.readOnly).toBe(true);
    }
  });
});
