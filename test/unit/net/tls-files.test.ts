// Tests the errors for unusable TLS files. Each error names the file and the problem, and also the
// config key if the path came from the config file.
import { chmodSync, copyFileSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { SILENT_LOG, type LogFields } from '../../../core/base/ports.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import type { UriTls } from '../../../core/nbd/uri.ts';
import { loadConfig } from '../../../daemon/service/config/load.ts';
import {
  findMissingTlsSetting,
  type TlsFileCheck,
} from '../../../daemon/service/config/network.ts';
import { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { checkCertificateDates, loadTlsCredentials } from '../../../daemon/nbd/tls/credentials.ts';
import { loadClientTlsConfig } from '../../../daemon/nbd/tls/client-config.ts';
import { TlsTerminator } from '../../../daemon/nbd/tls/terminator.ts';
import { TestCa } from '../../support/nbd/certificates.ts';
import { runSync } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { NO_STORES } from '../../support/nbd/no-stores.ts';

const dir = createTempDir();
const authority = new TestCa(join(dir, 'pki'));
const good = authority.issue('good', 'server', '/CN=localhost');
const other = authority.issue('other', 'server', '/CN=localhost');
const clientCerts = authority.issue('mine', 'client', '/CN=me');
const NO_FILE = 'no such file';

/**
 * Returns a copy of a directory in which the file `name` contains `text`, or is missing if `text`
 * is empty.
 */
function copyWithFile(certDir: string, name: string, text: string): string {
  const copy = join(mkdtempSync(join(dir, 'damaged-')), 'pki');
  runSync(dir, 'cp', '-r', certDir, copy);
  if (text === '') rmSync(join(copy, name));
  else writeFileSync(join(copy, name), text);
  return copy;
}

/** Returns the message of the error that `load` throws, or 'OK'. */
function getErrorMessage(load: () => unknown): string {
  try {
    load();
    return 'OK';
  } catch (error) {
    return (error as Error).message;
  }
}

/**
 * Writes and loads a config file that requires TLS and has the additional lines `tls`, from line 3
 * on, in its [tls] section. Returns the error without the config file's name, or 'OK'. With `check`
 * set to 'usable', the TLS files only have to load. With 'valid', the certificate must also be
 * within its validity period.
 */
function checkTlsConfig(tls: string, check: TlsFileCheck = 'valid'): string {
  const file = join(dir, 'dmiod.toml');
  writeFileSync(file, `[tls]\nmode = "required"\n${tls}\n`);
  return getErrorMessage(() => loadConfig(file, false, check)).replace(`${file}:`, '');
}

const mismatchedKey = copyWithFile(good, 'server-key.pem', 'x');
copyFileSync(join(other, 'server-key.pem'), join(mismatchedKey, 'server-key.pem'));
const rsa = copyWithFile(good, 'server-key.pem', 'x');
runSync(rsa, 'openssl', 'genrsa', '-out', 'server-key.pem', '2048');
const encryptedKey = copyWithFile(good, 'server-key.pem', 'x');
const encryptArgs = [
  '-aes256',
  '-passout',
  'pass:secret',
  '-out',
  join(encryptedKey, 'server-key.pem'),
];
runSync(good, 'openssl', 'pkey', '-in', 'server-key.pem', ...encryptArgs);
writeFileSync(join(dir, 'file'), '');

it.each([
  [join(dir, 'nowhere'), 'server-cert.pem', NO_FILE],
  [join(dir, 'file'), 'server-cert.pem', 'not a directory'],
  [copyWithFile(good, 'server-key.pem', ''), 'server-key.pem', NO_FILE],
  [
    copyWithFile(good, 'server-cert.pem', 'x'),
    'server-cert.pem',
    'does not contain a valid certificate',
  ],
  [
    copyWithFile(good, 'server-key.pem', 'x'),
    'server-key.pem',
    'does not contain a valid private key',
  ],
  [encryptedKey, 'server-key.pem', 'does not contain a valid unencrypted private key'],
  [mismatchedKey, 'server-key.pem', 'does not match server-cert.pem'],
  [rsa, 'server-key.pem', 'does not match server-cert.pem'],
  [copyWithFile(good, 'ca-cert.pem', 'x'), 'ca-cert.pem', 'does not contain a valid certificate'],
  [
    copyWithFile(good, 'ca-crl.pem', 'x'),
    'ca-crl.pem',
    'does not contain a valid certificate revocation list',
  ],
])('rejects the certificates in %s: %s: %s', (certificates, name, reason) => {
  const files = { certificates, pskFile: undefined, verifyClients: true };
  const message = `${join(certificates, name)}: ${reason}`;
  expect(getErrorMessage(() => loadTlsCredentials(files))).toBe(message);
  const keys = `certificates = "${certificates}"\nverify-clients = true`;
  expect(checkTlsConfig(keys)).toBe(`3: key "tls.certificates": ${message}`);
});

it.each([
  ['a directory', '', 'not a regular file'],
  ['empty', '\n', 'contains no keys'],
  [
    'filled with a key that is too short',
    'carol:abcd\n',
    'expected IDENTITY:HEX with a key of at least 16 bytes',
  ],
])('rejects a PSK file that is %s', (_, text, reason) => {
  const file = join(mkdtempSync(join(dir, 'keys-')), 'psk');
  if (text === '') mkdirSync(file);
  else writeFileSync(file, text, { mode: 0o600 });
  const reported = checkTlsConfig(`certificates = "${good}"\npsk-file = "${file}"`);
  expect(reported.replace(/:1: /, ': ')).toBe(`4: key "tls.psk-file": ${file}: ${reason}`);
  const leg = { serverName: 'x', certificates: null, psk: { file, identity: 'carol' } };
  expect(getErrorMessage(() => loadClientTlsConfig(leg))).toContain(`${file}:`);
});

it('accepts verify-clients with only a PSK file', () => {
  const file = join(dir, 'keys');
  writeFileSync(file, 'carol:00112233445566778899aabbccddeeff\n', { mode: 0o600 });
  expect(checkTlsConfig(`psk-file = "${file}"\nverify-clients = true`)).toBe('OK');
  const files = { certificates: undefined, pskFile: file, verifyClients: true };
  expect(loadTlsCredentials(files)).toMatchObject({
    ca: null,
    psk: [['carol', expect.anything()]],
  });
  const tls = { mode: 'required', 'psk-file': file, 'verify-clients': true } as const;
  expect(findMissingTlsSetting('psk:carol', tls)).toBeUndefined();
  expect(findMissingTlsSetting('subject:CN=carol', tls)?.key).toBe('certificates');
});

it('accepts valid files, and does not read the files if TLS is off', () => {
  expect(checkTlsConfig(`certificates = "${good}"\nverify-clients = true`)).toBe('OK');
  const file = join(dir, 'off.toml');
  writeFileSync(file, '[tls]\nmode = "off"\ncertificates = "nowhere"\n');
  expect(getErrorMessage(() => loadConfig(file, false, 'valid'))).toBe('OK');
});

it.each([
  ['client-key.pem', 'x', 'does not contain a valid private key'],
  ['client-key.pem', '', 'no such file. Provide both client-cert.pem and client-key.pem'],
  ['ca-cert.pem', 'x', 'does not contain a valid certificate'],
])('rejects the certificates of a remote leg if %s contains "%s": %s', (name, text, reason) => {
  const certificates = copyWithFile(clientCerts, name, text);
  const message = `${join(certificates, name)}: ${reason}`;
  expect(
    getErrorMessage(() => loadClientTlsConfig({ serverName: 'x', certificates, psk: null })),
  ).toBe(message);
});

describe('a key file', () => {
  const server = copyWithFile(good, 'psk', `carol:${'a5'.repeat(16)}\n`);
  const client = copyWithFile(clientCerts, 'peers.key', '5a'.repeat(32));
  const checkLeg = (tls: Partial<UriTls>): string =>
    getErrorMessage(() =>
      loadClientTlsConfig({ serverName: 'x', certificates: null, psk: null, ...tls }),
    );
  const peers = `[peers]\nhosts = { a = "127.0.0.1", b = "127.0.0.2" }\ndirectory = "legs"\nkey-file = "${client}/peers.key"`;

  it.each([
    ['the server', `${server}/server-key.pem`, () => checkTlsConfig(`certificates = "${server}"`)],
    ['the clients', `${server}/psk`, () => checkTlsConfig(`psk-file = "${server}/psk"`)],
    [
      'the peers',
      `${client}/peers.key`,
      () => checkTlsConfig(`certificates = "${good}"\n${peers}`),
    ],
    [
      'a leg with a certificate',
      `${client}/client-key.pem`,
      () => checkLeg({ certificates: client }),
    ],
    [
      'a leg with a pre-shared key',
      `${server}/psk`,
      () => checkLeg({ psk: { file: `${server}/psk`, identity: 'carol' } }),
    ],
  ])('of %s may be readable by its group, but not by others', (_, file, check) => {
    chmodSync(file, 0o640);
    expect(check()).toBe('OK');
    chmodSync(file, 0o644);
    expect(check()).toContain(`run: chmod o= ${file}`);
  });
});

it('knows when the certificate, the authority and the revocation list of the server end', () => {
  const certificates = authority.issue('aged', 'server', '/CN=aged', { ageDays: 80, days: 10 });
  copyFileSync(authority.createCrl('openssl', []), join(certificates, 'ca-crl.pem'));
  const { validities } = new TlsTerminator(
    loadTlsCredentials({ certificates, pskFile: undefined, verifyClients: true }),
  );
  const toDays = (ms: number): number => Math.abs(Math.round((ms - Date.now()) / 86_400_000));
  expect(
    validities.map((one) => [one.description, toDays(one.fromMs), toDays(one.untilMs)]),
  ).toEqual([
    ['the certificate "CN=aged" in server-cert.pem', 80, 10],
    ['the certificate "CN=test CA" in ca-cert.pem', 0, 2],
    ['the revocation list in ca-crl.pem', 0, 2],
  ]);
});

it('rejects an RSA key of 1024 bits', () => {
  const weak = authority.issue('weak', 'server', '/CN=localhost', { rsaBits: 1024 });
  expect(checkTlsConfig(`certificates = "${weak}"`)).toMatch(/cannot be used: .*key too small/);
});

it('loads the certificates of a remote leg again only after a change', () => {
  const certificates = copyWithFile(clientCerts, 'unused', 'x');
  const load = () => loadClientTlsConfig({ serverName: 'x', certificates, psk: null });
  expect(load()).toBe(load());
  copyFileSync(authority.createCrl('openssl', []), join(certificates, 'ca-crl.pem'));
  expect(load().crl).not.toBeNull();
});

describe('a certificate outside its validity period', () => {
  const expired = authority.issue('old', 'server', '/CN=localhost', { days: -1 });
  const load = (certificates: string) =>
    loadTlsCredentials({ certificates, pskFile: undefined, verifyClients: false });
  const EXPIRED =
    /server-cert\.pem: the certificate expired on 2\S+Z \(the system time is 2\S+Z\)$/;

  it('fails --check-config, but causes only a warning when the daemon starts', async () => {
    expect(checkTlsConfig(`certificates = "${expired}"`)).toMatch(EXPIRED);
    expect(checkTlsConfig(`certificates = "${expired}"`, 'usable')).toBe('OK');
    const reported: unknown[] = [];
    const log = { ...SILENT_LOG, warn: ({ reason }: LogFields) => reported.push(reason) };
    for (const certDir of [good, expired]) {
      const tls = new TlsTerminator(load(certDir));
      await new NbdServer({ ...NO_STORES, exports: new ExportTable(), log, tls }).close();
    }
    expect(reported).toEqual([expect.stringMatching(EXPIRED)]);
  });

  it('does not replace a valid certificate on reload, but is kept if it is already in use', () => {
    const tls = new TlsTerminator(load(good));
    expect(getErrorMessage(() => tls.reload(load(expired)))).toMatch(EXPIRED);
    expect(tls.certificateError).toBeUndefined();
    const startedExpired = new TlsTerminator(load(expired));
    expect(getErrorMessage(() => startedExpired.reload(load(expired)))).toBe('OK');
    expect(getErrorMessage(() => startedExpired.reload(load(good)))).toBe('OK');
    expect(startedExpired.certificateError).toBeUndefined();
  });

  it('is detected by the system clock, which may be slightly behind', () => {
    const { cert } = load(good);
    expect(checkCertificateDates(cert, 0)).toMatch(
      /^the certificate is not valid before 2\S+Z \(the system time is 1970-01-01T00:00:00Z\)$/,
    );
    expect(checkCertificateDates(cert, Date.now() - 60_000)).toBeUndefined();
    expect(checkCertificateDates(null)).toBeUndefined();
  });
});
