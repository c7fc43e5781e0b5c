// Tests how a host translates the NBD URIs of another host.
import { translateUri, withExportName } from '../../../core/handover/addresses.ts';
import { parseNbdUri } from '../../../core/nbd/uri.ts';

const UNIX = 'nbd+unix:///disk?socket=/run/a.sock';

it.each([
  ['a Unix socket means the peer', UNIX, 'nbd://a:1/data', 'nbd://a:1/disk'],
  ['a loopback address means the peer', 'nbd://127.0.0.1/disk', 'nbd://a/data', 'nbd://a/disk'],
  ['a peer on this host shares its sockets', UNIX, 'nbd+unix:///data?socket=/run/b.sock', UNIX],
  ['a third host keeps its address', 'nbd://c/disk', 'nbd://a/data', 'nbd://c/disk'],
  [
    'TLS uses the keys of this host',
    'nbds://pair@c/disk?tls-psk-file=/theirs',
    'nbds://pair@a/data?tls-psk-file=/ours',
    'nbds://pair@c/disk?tls-psk-file=/ours',
  ],
])('translates a URI: %s', (_name, theirs, via, expected) => {
  expect(parseNbdUri(translateUri(theirs, via))).toEqual(parseNbdUri(expected));
});

it('names another export of the same server', () => {
  expect(parseNbdUri(withExportName(UNIX, 'a b?') ?? '')).toMatchObject({
    exportName: 'a b?',
    address: { kind: 'unix', path: '/run/a.sock' },
  });
  expect(withExportName('/dev/sda', 'data')).toBeNull();
});
