// The server's half of the fixed newstyle negotiation: its words, its limits, and a shutdown.
// What proto.md asks of every server is in test/nbd-conformance, which net/conformance.test.ts plays.
import { HANDSHAKE_STATES } from '../../../core/nbd/handshake.ts';
import { INFO, LIMIT, OPTION } from '../../../core/nbd/proto.ts';
import { FLAGS, anExport, Directory, Talk, talk } from '../../support/nbd/handshake-client.ts';
import { concat, hex } from '../../support/util/hex.ts';
import { infoData, option } from '../../support/nbd/messages.ts';

it('the table of states leads to every one of them, and nowhere else', () => {
  const reached = new Set(['CLIENT_FLAGS']);
  for (const name of reached) {
    const { next } = HANDSHAKE_STATES[name as keyof typeof HANDSHAKE_STATES];
    for (const target of Object.values(next)) reached.add(target);
  }
  expect([...reached].sort()).toEqual(Object.keys(HANDSHAKE_STATES).sort());
});

it('LIST names every export, with its description', () => {
  const one = talk(anExport('a'), anExport('bé', { description: 'x' }));
  one.send(option(OPTION.LIST));
  expect(one.replies()).toEqual([
    'LIST SERVER 0000000161',
    'LIST SERVER 0000000362c3a978',
    'LIST ACK',
  ]);
});

describe('INFO and GO', () => {
  const all = [INFO.EXPORT, INFO.NAME, INFO.DESCRIPTION, INFO.BLOCK_SIZE, 77];

  it('tell what was asked, EXPORT always', () => {
    const one = talk(anExport('disk', { description: 'd' }));
    one.send(option(OPTION.INFO, infoData('')));
    expect(one.replies()).toEqual(['INFO INFO 00000000000000100000016d', 'INFO ACK']);
    one.send(option(OPTION.INFO, infoData('', all)));
    const informed = one.replies();
    expect(informed).toEqual([
      'INFO INFO 00000000000000100000016d',
      'INFO INFO 00016469736b',
      'INFO INFO 000264',
      'INFO INFO 0003000000010000100002000000',
      'INFO ACK',
    ]);
    one.send(option(OPTION.GO, infoData('', all)));
    expect(one.replies()).toEqual(informed.map((line) => line.replace(/^INFO/, 'GO')));
    expect(one.handshake.chosen?.name).toBe('disk');
  });

  it.each([
    ['no data', '', 'too short'],
    ['a name longer than the data', '00 00 00 02 61 00 00', 'exceeds the option data'],
    ['fewer ids than counted', '00 00 00 01 61 00 01', 'does not match the option length'],
    ['more ids than counted', '00 00 00 01 61 00 00 00 01', 'does not match the option length'],
    ['a broken name', '00 00 00 01 ff 00 00', 'UTF-8'],
  ])('refuse %s', (_, data, why) => {
    const one = talk(anExport('a'));
    one.send(option(OPTION.GO, hex(data)));
    const [answer] = one.replies();
    expect(answer).toContain('GO ERR_INVALID');
    expect(answer).toContain(why);
    expect(one.handshake.state).toBe('OPTION');
  });

  it('refuse a name above 4096 bytes, and data above the limit, without buffering it', () => {
    const one = talk(anExport('a'));
    one.send(option(OPTION.GO, infoData('x'.repeat(LIMIT.STRING_BYTES + 1))));
    one.send(option(OPTION.GO, infoData('x'.repeat(LIMIT.STRING_BYTES))));
    one.send(option(OPTION.GO, new Uint8Array(LIMIT.OPTION_BYTES + 1)));
    expect(one.replies().map((line) => line.slice(0, 16).trim())).toEqual([
      'GO ERR_INVALID t',
      'GO ERR_UNKNOWN t',
      'GO ERR_TOO_BIG t',
    ]);
  });
});

describe('other options', () => {
  it('end the connection when data or number are beyond reason', () => {
    const long = talk(anExport('a'));
    const header = option(1234).slice();
    new DataView(header.buffer).setUint32(12, LIMIT.SKIPPED_OPTION_BYTES + 1);
    long.send(header);
    expect(long.handshake.state).toBe('CLOSED');

    const many = talk();
    for (let i = 0; i < LIMIT.OPTIONS; i += 1) many.send(option(OPTION.LIST));
    expect(many.handshake.state).toBe('OPTION');
    many.send(option(OPTION.LIST));
    expect(many.handshake.failure).toBe('more than 1024 options');
  });

  it('may be more where many exports are listed: clients ask about each', () => {
    const names = Array.from({ length: 600 }, (_, i) => `e${i}`);
    const one = talk(...names.map((name) => anExport(name)));
    one.send(option(OPTION.LIST));
    // As `qemu-nbd --list` does.
    for (const name of names) {
      one.send(option(OPTION.INFO, infoData(name)));
      for (const _ of ['base:', 'qemu:'])
        one.send(option(OPTION.LIST_META_CONTEXT, infoData(name)));
    }
    expect(one.handshake.state).toBe('OPTION');
    for (let i = 0; i < 2000; i += 1) one.send(option(OPTION.LIST_META_CONTEXT));
    expect(one.handshake.failure).toBe('more than 3424 options');
  });
});

describe('a shutdown', () => {
  it('is said to every option but ABORT', () => {
    const directory = new Directory([anExport('a')]);
    directory.isShuttingDown = true;
    const one = new Talk(directory);
    one.send(concat(FLAGS, option(OPTION.LIST), option(OPTION.INFO, infoData('a'))));
    one.send(concat(option(OPTION.GO, infoData('zzz')), option(OPTION.ABORT)));
    expect(one.replies()).toEqual([
      'LIST ERR_SHUTDOWN the server is shutting down',
      'INFO ERR_SHUTDOWN the server is shutting down',
      'GO ERR_SHUTDOWN the server is shutting down',
      'ABORT ACK',
    ]);
  });

  it('of one export is said to those who ask for it', () => {
    const one = talk(anExport('a', { isShuttingDown: true }), anExport('b'));
    one.send(option(OPTION.GO, infoData('a')));
    one.send(option(OPTION.GO, infoData('b')));
    expect(one.replies()[0]).toBe('GO ERR_SHUTDOWN export "a" is shutting down');
    expect(one.handshake.chosen?.name).toBe('b');
  });
});
