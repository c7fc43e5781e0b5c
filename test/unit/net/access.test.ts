// Tests the access rules (`allow`, `allow-read`) and the TLS policy against Unix, TCP and TLS
// clients. Among the TLS modes, SELECTIVE offers TLS, FORCED requires it, and SECURED means that
// the client already uses it. The access level TLS_FIRST means that the client must start TLS
// first.
import { ACCESS, TLS_MODE, type NegotiableExport } from '../../../core/nbd/directory.ts';
import { buildAccessPolicy, checkPlainTcpAllowed } from '../../../daemon/service/config/network.ts';
import { matchesRule, parseAccessRule } from '../../../daemon/nbd/server/access.ts';
import { isLoopback } from '../../../daemon/nbd/server/address.ts';
import { INTERNAL_CLIENT, type ClientIdentity } from '../../../daemon/nbd/server/client.ts';
import type { TlsPeer } from '../../../daemon/nbd/tls/handshake-step.ts';

/** Returns the identity of a TCP client. `tls` is its TLS identity, or null without TLS. */
const tcp = (address: string, tls: TlsPeer | null = null): ClientIdentity => {
  return { kind: 'tcp', address, credentials: null, tls };
};
/** Returns the identity of a Unix socket client. `groups` are its supplementary groups. */
const unix = (uid: number, gid = uid, ...groups: readonly number[]): ClientIdentity => {
  return { kind: 'unix', address: null, credentials: { pid: 7, uid, gid, groups }, tls: null };
};
const alice: TlsPeer = {
  protocol: 'TLSv1.3',
  subject: {
    ...{ CN: ['alice'], OU: ['a', 'b'], O: ['Acme, Inc'], L: ['C:\\'] },
    ...{ emailAddress: ['a@b'], UID: ['7'] },
  },
  psk: null,
};
const bob: TlsPeer = { protocol: 'TLSv1.3', subject: null, psk: 'bob' };
const stranger: TlsPeer = { protocol: 'TLSv1.3', subject: null, psk: null };
const data = { name: 'data' } as NegotiableExport;

describe('a rule', () => {
  it.each([
    ['uid:0', unix(0), true],
    ['uid:0', unix(1000), false],
    ['uid:0', tcp('127.0.0.1'), false],
    ['gid:6', unix(1000, 6), true],
    ['gid:6', unix(1000, 1000, 27, 6), true],
    ['gid:6', unix(6, 1000, 27), false],
    ['address:10.1.0.0/16', tcp('10.1.255.1'), true],
    ['address:10.1.0.0/16', tcp('10.2.0.1'), false],
    ['address:10.1.0.0/16', unix(0), false],
    ['address:fd00::/8', tcp('fd12::1'), true],
    ['address:192.168.1.7', tcp('192.168.1.7'), true],
    ['subject:CN=alice', tcp('1.2.3.4', alice), true],
    ['subject:CN=alice,OU=b', tcp('1.2.3.4', alice), true],
    ['subject:CN=alice,OU=c', tcp('1.2.3.4', alice), false],
    ['subject:cn=alice,Ou=b', tcp('1.2.3.4', alice), true],
    ['subject:cn=Alice', tcp('1.2.3.4', alice), false],
    ['subject:emailaddress=a@b', tcp('1.2.3.4', alice), true],
    // OpenSSL treats `uid` and `UID` as different attributes.
    ['subject:uid=7', tcp('1.2.3.4', alice), false],
    ['subject:UID=7', tcp('1.2.3.4', alice), true],
    ['subject:CN=alic', tcp('1.2.3.4', alice), false],
    ['subject:O=Acme\\, Inc,CN=alice', tcp('1.2.3.4', alice), true],
    ['subject:O=Acme', tcp('1.2.3.4', alice), false],
    ['subject:L=C:\\\\', tcp('1.2.3.4', alice), true],
    ['subject:CN=alice', tcp('1.2.3.4', bob), false],
    ['subject:CN=alice', tcp('1.2.3.4'), false],
    ['psk:bob', tcp('1.2.3.4', bob), true],
    ['psk:bob', tcp('1.2.3.4', alice), false],
  ] as const)('%s matches %j: %s', (text, client, expected) => {
    const rule = parseAccessRule(text);
    expect(rule && matchesRule(rule, client)).toBe(expected);
  });

  it.each([
    '',
    'uid:',
    'uid:x',
    'uid:-1',
    'address:',
    'address:1.2.3',
    'address:1.2.3.4/33',
    'psk:',
    'psk1',
    'subject:CN',
    'subject:CN=',
    'subject:CN=alice,bob',
    'subject:O=Acme, Inc',
    'subject:CN=alice,',
    'user:me',
    'address:1.2.3.4/8/8',
  ])('is rejected if it is %j', (text) => expect(parseAccessRule(text)).toBeUndefined());
});

describe('a policy', () => {
  /**
   * Returns the ACCESS level that `client` gets to the device `data`, given the global settings in
   * `config` and the device's settings in `device`.
   */
  const checkAccess = (config: object, device: object, client: ClientIdentity): number =>
    buildAccessPolicy({ config, devices: { data: device } })
      .rulesFor(client)
      .getAccess(data);
  const tls = { mode: 'selective', certificates: '/x' };
  const forAlice = { allow: ['subject:CN=alice'] };

  it.each([
    ['no rule names a TCP client', {}, {}, tcp('1.1.1.1'), ACCESS.NONE],
    ['no rule names a loopback client', {}, {}, tcp('127.0.0.1'), ACCESS.NONE],
    ['a TLS client has no credentials', { tls }, {}, tcp('1.1.1.1', stranger), ACCESS.NONE],
    [
      'a client without credentials uses the TLS that the device requires',
      { tls },
      { tls: 'required' },
      tcp('1.1.1.1', stranger),
      ACCESS.NONE,
    ],
    ['a socket has no identity', {}, {}, { ...unix(0), credentials: null }, ACCESS.NONE],
    ['a client has a key and there are no rules', { tls }, {}, tcp('::1', bob), ACCESS.WRITE],
    [
      'a client has a certificate and there are no rules',
      { tls },
      {},
      tcp('::1', alice),
      ACCESS.WRITE,
    ],
    ['a client could open the Unix socket and there are no rules', {}, {}, unix(7), ACCESS.WRITE],
    ['the server is open', { allow: ['anyone'] }, {}, tcp('1.1.1.1'), ACCESS.WRITE],
    ['anyone may read the device', {}, { 'allow-read': ['anyone'] }, tcp('::1'), ACCESS.READ],
    ['a rule allows the client', { allow: ['uid:1'] }, {}, unix(1), ACCESS.WRITE],
    ['the rules allow only others', { allow: ['uid:1'] }, {}, unix(2), ACCESS.NONE],
    [
      'the client may only read',
      { allow: ['uid:1'], 'allow-read': ['uid:2'] },
      {},
      unix(2),
      ACCESS.READ,
    ],
    [
      'the rules of the device override the global ones',
      { allow: ['uid:1'] },
      { allow: ['uid:2'] },
      unix(1),
      ACCESS.NONE,
    ],
    [
      'a rule needs a certificate and TLS has not started',
      { tls },
      forAlice,
      tcp('1.1.1.1'),
      ACCESS.TLS_FIRST,
    ],
    ['the certificate matches', { tls }, forAlice, tcp('1.1.1.1', alice), ACCESS.WRITE],
    ['the TLS identity does not match', { tls }, forAlice, tcp('1.1.1.1', bob), ACCESS.NONE],
    [
      'the device requires TLS and TLS has not started',
      { tls },
      { tls: 'required' },
      unix(0),
      ACCESS.TLS_FIRST,
    ],
    [
      'the device requires TLS and the client uses it',
      { tls },
      { tls: 'required' },
      tcp('1.1.1.1', bob),
      ACCESS.WRITE,
    ],
    ['the daemon itself attaches it', { allow: ['uid:1'] }, {}, INTERNAL_CLIENT, ACCESS.WRITE],
  ] as const)('grants the right access when %s', (_, config, device, client, expected) => {
    expect(checkAccess(config, device, client)).toBe(expected);
  });

  it.each([
    [{}, {}, tcp('::1'), `the line allow = ["uid:${process.geteuid?.()}", "address:::1"] at`],
    [{ allow: ['uid:1'] }, {}, unix(2), 'add "uid:2" to allow in'],
    [{ allow: [] }, {}, tcp('::1', alice), 'add "subject:CN=alice" to allow in'],
    [{}, forAlice, tcp('::1', bob), 'add "psk:bob" to allow under [device.data] in'],
    [{ 'allow-snapshots': [] }, {}, unix(2), 'add "uid:2" to allow-snapshots in'],
  ] as const)(
    'names the rule that would admit a client under %j and %j',
    (config: object, device: object, client, advice) => {
      const snapshot = { name: 'data@mon', parent: data } as NegotiableExport;
      const rules = buildAccessPolicy({ config, devices: { data: device } }).rulesFor(client);
      expect(rules.getAccess(snapshot)).toBe(ACCESS.NONE);
      expect(rules.explainDenial?.(snapshot)).toContain(advice);
    },
  );

  it('suggests no rule for an export whose rules the configuration cannot change', () => {
    const policy = buildAccessPolicy({ config: {}, devices: {} }, () => ({ allow: ['uid:0'] }));
    expect(policy.rulesFor(unix(2)).explainDenial?.(data)).toBeUndefined();
  });

  it('exempts only Unix sockets from required TLS with plain-unix', () => {
    const required = { mode: 'required', certificates: '/x' } as const;
    /**
     * Returns the TLS_MODE for `client` if TLS is required and `plain-unix` has the value `plain`.
     */
    const getTlsMode = (plain: boolean, client: ClientIdentity): number =>
      buildAccessPolicy({
        config: { tls: { ...required, 'plain-unix': plain } },
        devices: {},
      }).rulesFor(client).tls;
    expect(getTlsMode(false, unix(0))).toBe(TLS_MODE.FORCED);
    expect(getTlsMode(true, unix(0))).toBe(TLS_MODE.SELECTIVE);
    expect(getTlsMode(true, tcp('127.0.0.1'))).toBe(TLS_MODE.FORCED);
    expect(getTlsMode(true, INTERNAL_CLIENT)).toBe(TLS_MODE.OFF);
    expect(getTlsMode(true, tcp('1.1.1.1', alice))).toBe(TLS_MODE.SECURED);
  });
});

describe('listening', () => {
  it('distinguishes loopback addresses from external ones', () => {
    const loopback = ['127.0.0.1', '127.9.9.9', '::1', 'localhost', '::ffff:127.0.0.1'];
    const external = ['0.0.0.0', '::', '192.168.0.1', 'example.org', '::ffff:10.0.0.1'];
    expect([...loopback, ...external].filter((host) => isLoopback(host))).toEqual(loopback);
  });

  it('on an external address needs required TLS or allow-plain-tcp', () => {
    const address = { kind: 'tcp', host: '0.0.0.0', port: 1 } as const;
    /**
     * Returns a function that throws if `config` does not allow listening on 0.0.0.0. Opens no
     * socket.
     */
    const listen = (config: Parameters<typeof checkPlainTcpAllowed>[0]['config']) => (): void =>
      checkPlainTcpAllowed({ config, devices: {} }, address);
    expect(listen({})).toThrow('TLS is not required');
    const certificates = '/x';
    expect(listen({ tls: { mode: 'selective', certificates } })).toThrow('TLS is not required');
    expect(listen({ tls: { mode: 'required', certificates } })).not.toThrow();
    expect(listen({ 'allow-plain-tcp': true })).not.toThrow();
  });
});
