// Files of TLS that cannot be used: each is named with what is wrong with it, of the config file also the key.
import { copyFileSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { SILENT_LOG, type LogFields } from '../../../core/base/ports.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { loadConfig } from '../../../daemon/config/load.ts';
import { missingFor, type TlsFileCheck } from '../../../daemon/config/network.ts';
import { NbdServer } from '../../../daemon/net/server.ts';
import { dateProblem, loadCredentials } from '../../../daemon/tls/credentials.ts';
import { loadServerTrust } from '../../../daemon/tls/client-config.ts';
import { TlsTerminator } from '../../../daemon/tls/terminator.ts';
import { TestAuthority } from '../../support/nbd/certificates.ts';
import { run } from '../../support/process/run.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';

const dir = tempDirectory();
const authority = new TestAuthority(join(dir, 'pki'));
const good = authority.issue('good', 'server', '/CN=localhost');
const other = authority.issue('other', 'server', '/CN=localhost');
const mine = authority.issue('mine', 'client', '/CN=me');
const NO_FILE = 'no such file';

/** `folder` with another file in place of one; an empty text: without it. */
function spoilt(folder: string, name: string, text: string): string {
  const copy = join(mkdtempSync(join(dir, 'spoilt-')), 'pki');
  run(dir, 'cp', '-r', folder, copy);
  if (text === '') rmSync(join(copy, name));
  else writeFileSync(join(copy, name), text);
  return copy;
}

function messageOf(load: () => unknown): string {
  try {
    load();
    return 'OK';
  } catch (error) {
    return (error as Error).message;
  }
}

function configured(tls: string, check: TlsFileCheck = 'valid'): string {
  const file = join(dir, 'dmiod.toml');
  writeFileSync(file, `[tls]\nmode = "required"\n${tls}\n`);
  return messageOf(() => loadConfig(file, false, check)).replace(`${file}:`, '');
}

const foreign = spoilt(good, 'server-key.pem', 'x');
copyFileSync(join(other, 'server-key.pem'), join(foreign, 'server-key.pem'));
const rsa = spoilt(good, 'server-key.pem', 'x');
run(rsa, 'openssl', 'genrsa', '-out', 'server-key.pem', '2048');
const locked = spoilt(good, 'server-key.pem', 'x');
const lock = ['-aes256', '-passout', 'pass:secret', '-out', join(locked, 'server-key.pem')];
run(good, 'openssl', 'pkey', '-in', 'server-key.pem', ...lock);
writeFileSync(join(dir, 'file'), '');

it.each([
  [join(dir, 'nowhere'), 'server-cert.pem', NO_FILE],
  [join(dir, 'file'), 'server-cert.pem', 'not a directory'],
  [spoilt(good, 'server-key.pem', ''), 'server-key.pem', NO_FILE],
  [spoilt(good, 'server-cert.pem', 'x'), 'server-cert.pem', 'does not contain a valid certificate'],
  [spoilt(good, 'server-key.pem', 'x'), 'server-key.pem', 'does not contain a valid private key'],
  [locked, 'server-key.pem', 'does not contain a valid unencrypted private key'],
  [foreign, 'server-key.pem', 'does not match server-cert.pem'],
  [rsa, 'server-key.pem', 'does not match server-cert.pem'],
  [spoilt(good, 'ca-cert.pem', 'x'), 'ca-cert.pem', 'does not contain a valid certificate'],
  [
    spoilt(good, 'ca-crl.pem', 'x'),
    'ca-crl.pem',
    'does not contain a valid certificate revocation list',
  ],
])('certificates in %s: %s: %s', (certificates, name, reason) => {
  const files = { certificates, pskFile: undefined, verifyClients: true };
  const why = `${join(certificates, name)}: ${reason}`;
  expect(messageOf(() => loadCredentials(files))).toBe(why);
  const keys = `certificates = "${certificates}"\nverify-clients = true`;
  expect(configured(keys)).toBe(`3: key "tls.certificates": ${why}`);
});

it.each([
  ['a folder', '', 'is a directory'],
  ['an empty file', '\n', 'contains no keys'],
  ['a short key', 'carol:abcd\n', 'expected IDENTITY:HEX with a key of at least 16 bytes'],
])('pre-shared keys in %s', (_, text, reason) => {
  const file = join(mkdtempSync(join(dir, 'keys-')), 'psk');
  if (text === '') mkdirSync(file);
  else writeFileSync(file, text);
  const said = configured(`certificates = "${good}"\npsk-file = "${file}"`);
  expect(said.replace(/:1: /, ': ')).toBe(`4: key "tls.psk-file": ${file}: ${reason}`);
  const leg = { serverName: 'x', certificates: null, psk: { file, identity: 'carol' } };
  expect(messageOf(() => loadServerTrust(leg))).toContain(`${file}:`);
});

it('clients that are verified by their keys alone', () => {
  const file = join(dir, 'keys');
  writeFileSync(file, 'carol:00112233445566778899aabbccddeeff\n');
  expect(configured(`psk-file = "${file}"\nverify-clients = true`)).toBe('OK');
  const files = { certificates: undefined, pskFile: file, verifyClients: true };
  expect(loadCredentials(files)).toMatchObject({ ca: null, psk: [['carol', expect.anything()]] });
  const tls = { mode: 'required', 'psk-file': file, 'verify-clients': true } as const;
  expect(missingFor('psk:carol', tls)).toBeUndefined();
  expect(missingFor('subject:CN=carol', tls)?.option).toBe('--tls-certificates DIR');
});

it('what can be used, and what nobody uses', () => {
  expect(configured(`certificates = "${good}"\nverify-clients = true`)).toBe('OK');
  const file = join(dir, 'off.toml');
  writeFileSync(file, '[tls]\nmode = "off"\ncertificates = "nowhere"\n');
  expect(messageOf(() => loadConfig(file, false, 'valid'))).toBe('OK');
});

it.each([
  ['client-key.pem', 'x', 'does not contain a valid private key'],
  ['client-key.pem', '', 'no such file. Provide both client-cert.pem and client-key.pem'],
  ['ca-cert.pem', 'x', 'does not contain a valid certificate'],
])('of a leg: %s with "%s" in it: %s', (name, text, reason) => {
  const certificates = spoilt(mine, name, text);
  const why = `${join(certificates, name)}: ${reason}`;
  expect(messageOf(() => loadServerTrust({ serverName: 'x', certificates, psk: null }))).toBe(why);
});

describe('a certificate out of date', () => {
  const old = authority.issue('old', 'server', '/CN=localhost', { days: -1 });
  const load = (certificates: string) =>
    loadCredentials({ certificates, pskFile: undefined, verifyClients: false });
  const EXPIRED =
    /server-cert\.pem: the certificate expired on 2\S+Z \(the system time is 2\S+Z\)$/;

  it('is a mistake for --check-config, and none that keeps a daemon from starting', async () => {
    expect(configured(`certificates = "${old}"`)).toMatch(EXPIRED);
    expect(configured(`certificates = "${old}"`, 'usable')).toBe('OK');
    const said: unknown[] = [];
    const log = { ...SILENT_LOG, warn: ({ reason }: LogFields) => said.push(reason) };
    for (const folder of [good, old]) {
      const tls = new TlsTerminator(load(folder));
      await new NbdServer({ exports: new ExportTable(), log, tls }).close();
    }
    expect(said).toEqual([expect.stringMatching(EXPIRED)]);
  });

  it('takes the place of no other, and goes on if it was there', () => {
    const tls = new TlsTerminator(load(good));
    expect(messageOf(() => tls.reload(load(old)))).toMatch(EXPIRED);
    expect(tls.problem).toBeUndefined();
    const late = new TlsTerminator(load(old));
    expect(messageOf(() => late.reload(load(old)))).toBe('OK');
    expect(messageOf(() => late.reload(load(good)))).toBe('OK');
    expect(late.problem).toBeUndefined();
  });

  it('is so by the clock, which may be some minutes behind', () => {
    const { cert } = load(good);
    expect(dateProblem(cert, 0)).toMatch(
      /^the certificate is not valid before 2\S+Z \(the system time is 1970-01-01T00:00:00Z\)$/,
    );
    expect(dateProblem(cert, Date.now() - 60_000)).toBeUndefined();
    expect(dateProblem(null)).toBeUndefined();
  });
});
