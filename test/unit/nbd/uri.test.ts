/*
 * Tests the parser for the NBD URIs of remote legs, including dmiod's own parameters `timeout` and
 * `connections`.
 */

import { getExportKey, parseNbdUri, type NbdUri } from '../../../core/nbd/uri.ts';

function parseOrThrow(text: string): NbdUri {
  const uri = parseNbdUri(text);
  if (typeof uri === 'string') throw new Error(uri);
  return uri;
}

describe('parseNbdUri', () => {
  it.each([
    ['nbd://host/name', { kind: 'tcp', host: 'host', port: 10809 }, 'name'],
    ['nbd://host', { kind: 'tcp', host: 'host', port: 10809 }, ''],
    ['nbd://10.0.0.1:1234/a/b', { kind: 'tcp', host: '10.0.0.1', port: 1234 }, 'a/b'],
    ['nbd://[::1]:99/%C3%A9', { kind: 'tcp', host: '::1', port: 99 }, 'é'],
    ['nbd+unix:///n?socket=/run/x', { kind: 'unix', path: '/run/x' }, 'n'],
    ['nbd+unix:///?socket=%2Frun%2Fa%20b', { kind: 'unix', path: '/run/a b' }, ''],
  ])('parses %s', (text, address, exportName) => {
    const defaults = { tls: null, timeoutMs: 10_000, connections: 2 };
    expect(parseNbdUri(text)).toEqual({ address, exportName, ...defaults });
  });

  it('parses the timeout and connections parameters', () => {
    const uri = parseOrThrow('nbd://h/n?timeout=3&connections=4');
    expect(uri.timeoutMs).toBe(3000);
    expect(uri.connections).toBe(4);
  });

  const carol = { identity: 'ca@rol', file: '/k' };
  it.each([
    ['nbds://h/n', { serverName: 'h' }],
    ['nbds://h:99/n?tls-certificates=/a%20b', { serverName: 'h', certificates: '/a b' }],
    [
      'nbds://h/n?tls-certificates=/x&tls-hostname=store',
      { serverName: 'store', certificates: '/x' },
    ],
    [
      'nbds+unix:///n?socket=/s&tls-certificates=/x',
      { serverName: 'localhost', certificates: '/x' },
    ],
    ['nbds://ca%40rol@h/n?tls-psk-file=/k', { serverName: 'h', psk: carol }],
    ['nbds+unix://ca%40rol@/n?socket=/s&tls-psk-file=/k', { serverName: 'localhost', psk: carol }],
  ])('parses the TLS settings of %s', (text, tls) => {
    expect(parseOrThrow(text).tls).toEqual({ certificates: null, psk: null, ...tls });
  });

  it.each([
    ['nbd:/h/n', 'expected nbd://'],
    ['http://h/n', 'expected nbd://'],
    ['nbd://h/n?tls-certificates=/x', 'tls-certificates requires TLS (nbds://)'],
    ['nbds://h/n?tls-certificates=x', 'x: expected an absolute path'],
    ['nbds://me@h/n?tls-psk-file=k', 'k: expected an absolute path'],
    ['nbds://h/n?tls-psk-file=/k', 'requires the name of a key'],
    ['nbds://me@h/n', 'a user name requires tls-psk-file'],
    ['nbds://@h/n', 'user name is empty or not valid'],
    ['nbds://me@h/n?tls-psk-file=/k&tls-certificates=/c', 'mutually exclusive'],
    ['nbds://me@h/n?tls-psk-file=/k&tls-hostname=h', 'cannot be used with tls-psk-file'],
    ['nbd://h/n#x', 'fragment'],
    ['nbd:///n', 'host is missing'],
    ['nbd://h:0/n', 'port 0'],
    ['nbd://h:99999/n', 'port 99999'],
    ['nbd://h:x/n', 'invalid host or port'],
    ['nbd://me@h/n', 'user name'],
    ['nbd://h/%ff', 'not valid percent-encoded UTF-8'],
    ['nbd://h/a%00b', 'NUL'],
    [`nbd://h/${'x'.repeat(4097)}`, 'longer than 4096'],
    ['nbd://h/n?socket=/x', 'requires nbd+unix'],
    ['nbd+unix://h/n?socket=/x', 'does not take a host'],
    ['nbd+unix:///n', 'socket=PATH is missing'],
    ['nbd+unix:///n?socket=x', 'absolute'],
    [`nbd+unix:///n?socket=/${'x'.repeat(120)}`, 'maximum 107'],
    ['nbd://h/n?timeout=0', '1 to 3600'],
    ['nbd://h/n?timeout=1.5', '1 to 3600'],
    ['nbd://h/n?connections=17', '1 to 16'],
    ['nbd://h/n?timeout=', 'no value'],
    ['nbd://h/n?timeout=1&timeout=2', 'twice'],
    ['nbd://h/n?tls=1', 'unknown parameter "tls"'],
  ])('refuses %s', (text, message) => {
    expect(parseNbdUri(text)).toEqual(expect.stringContaining(message));
  });

  it('derives the same export key from equivalent URIs', () => {
    expect(getExportKey(parseOrThrow('nbd://Host/n?timeout=3'))).toBe(
      getExportKey(parseOrThrow('nbd://host:10809/n')),
    );
    expect(getExportKey(parseOrThrow('nbd://host/n'))).not.toBe(
      getExportKey(parseOrThrow('nbd://host/m')),
    );
  });
});
