/*
 * Tests listen addresses (`unix:PATH`, `tcp:HOST:PORT`), the client URIs derived from them, and
 * systemd socket activation.
 */

import {
  formatClientUri,
  parseListenAddress,
  validateSocketPath,
  takeListenFds,
} from '../../../daemon/nbd/server/listen.ts';
import { formatAddress } from '../../../daemon/nbd/server/address.ts';

describe('a listen address', () => {
  it.each([
    ['unix:/run/x.sock', { kind: 'unix', path: '/run/x.sock' }],
    ['unix:x', { kind: 'unix', path: 'x' }],
    ['tcp:127.0.0.1:10809', { kind: 'tcp', host: '127.0.0.1', port: 10809 }],
    ['tcp:host.example:0', { kind: 'tcp', host: 'host.example', port: 0 }],
    ['tcp:[::1]:65535', { kind: 'tcp', host: '::1', port: 65535 }],
  ])('is parsed from %s', (text, address) => {
    expect(parseListenAddress(text)).toEqual(address);
  });

  it.each([
    '',
    'unix:',
    '/run/x',
    'tcp:',
    'tcp:h',
    'tcp:h:',
    'tcp::1',
    'tcp:h:65536',
    'tcp:::1:9',
    'udp:h:1',
    'tcp:h:1x',
    `unix:/${'x'.repeat(107)}`,
    'unix:/a\0b',
  ])('is rejected: %j', (text) => {
    expect(parseListenAddress(text)).toBeUndefined();
  });

  it('is converted to a URI that clients can connect to', () => {
    expect(formatClientUri({ kind: 'unix', path: '/run/x.sock' }, 'a b')).toBe(
      'nbd+unix:///a%20b?socket=/run/x.sock',
    );
    expect(formatClientUri({ kind: 'unix', path: '/run/a b;c&d?e#f' }, 'x')).toBe(
      'nbd+unix:///x?socket=/run/a%20b%3Bc%26d%3Fe%23f',
    );
    expect(formatClientUri({ kind: 'tcp', host: '0.0.0.0', port: 7 }, 'x')).toBe(
      'nbd://127.0.0.1:7/x',
    );
    expect(formatClientUri({ kind: 'tcp', host: '::', port: 7 }, 'x')).toBe('nbd://[::1]:7/x');
    expect(formatClientUri({ kind: 'tcp', host: 'h', port: 10809 }, '')).toBe('nbd://h/');
    expect(formatClientUri({ kind: 'unix', path: '/x' }, 'x/y')).toBe(
      'nbd+unix:///x%2Fy?socket=/x',
    );
    expect(formatAddress({ kind: 'tcp', host: '::1', port: 1 })).toBe('[::1]:1');
    expect(formatClientUri({ kind: 'fd', fd: 3 }, 'x')).toBeNull();
  });

  it('must fit into sun_path', () => {
    expect(validateSocketPath('x'.repeat(107))).toBeUndefined();
    expect(validateSocketPath('ö'.repeat(54))).toContain('108 bytes');
  });
});

describe('LISTEN_FDS', () => {
  it.each([
    [{}, []],
    [{ LISTEN_FDS: '2', LISTEN_PID: '42' }, [{ fd: 3 }, { fd: 4 }]],
    [{ LISTEN_FDS: '1' }, [{ fd: 3 }]],
    [
      { LISTEN_FDS: '3', LISTEN_FDNAMES: 'local:unknown:far' },
      [{ fd: 3, name: 'local' }, { fd: 4 }, { fd: 5, name: 'far' }],
    ],
    [{ LISTEN_FDS: '2', LISTEN_FDNAMES: 'one' }, [{ fd: 3, name: 'one' }, { fd: 4 }]],
    [{ LISTEN_FDS: '1', LISTEN_PID: '41', LISTEN_FDNAMES: 'one' }, []],
    [{ LISTEN_FDS: '2', LISTEN_PID: '41' }, []],
    [{ LISTEN_FDS: 'x', LISTEN_PID: '42' }, []],
    [{ LISTEN_FDS: '0', LISTEN_PID: '42' }, []],
  ] as const)('%j yields %j and is removed from the environment', (variables, fds) => {
    const environment: NodeJS.ProcessEnv = { ...variables };
    const expected = fds.map((entry) => ({ kind: 'fd', ...entry }));
    expect(takeListenFds(environment, 42)).toEqual(expected);
    expect(environment).toEqual({});
  });
});
