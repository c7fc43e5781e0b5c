/** What a server proves itself with, and whom it believes: read from files, checked, plain data. */
import { createPrivateKey, X509Certificate } from 'node:crypto';
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { createSecureContext } from 'node:tls';
import { ControlError } from '../../core/control/error.ts';
import { codeOf, reasonOf } from '../os/system-error.ts';

export interface TlsFiles {
  /**
   * A folder as nbdkit, qemu and libnbd have it: server-cert.pem, server-key.pem, and perhaps
   * ca-cert.pem and ca-crl.pem for the certificates of clients.
   */
  readonly certificates: string | undefined;
  /** Lines `IDENTITY:HEX KEY`, as psktool makes them. */
  readonly pskFile: string | undefined;
  /** Clients must have a certificate that ca-cert.pem vouches for, or a key of `pskFile`. */
  readonly verifyClients: boolean;
}

export interface TlsCredentials {
  readonly cert: string | null;
  readonly key: string | null;
  /** Null: clients need no certificate. With a key they never do. */
  readonly ca: string | null;
  readonly crl: string | null;
  /** Identity and key. */
  readonly psk: readonly (readonly [string, string])[];
}

/**
 * @throws ControlError bad-config, one line: which file, and what is wrong with it
 */
export function loadCredentials(files: TlsFiles): TlsCredentials {
  const { certificates: folder, pskFile, verifyClients } = files;
  if (folder === undefined && pskFile === undefined) {
    throw badFile('TLS requires a certificate directory or a pre-shared key file');
  }
  return {
    ...(folder === undefined ? NO_CERTIFICATES : loadCertificates(folder, verifyClients)),
    psk: pskFile === undefined ? [] : loadKeys(pskFile),
  };
}

const NO_CERTIFICATES: Pems = { cert: null, key: null, ca: null, crl: null };

/** @throws ControlError bad-config */
export function loadCertificates(folder: string, verifyClients: boolean): Pems {
  const pems = {
    cert: readPem(join(folder, 'server-cert.pem')),
    key: readPem(join(folder, 'server-key.pem')),
    ca: verifyClients ? readPem(join(folder, 'ca-cert.pem')) : null,
    crl: verifyClients ? readIfThere(join(folder, 'ca-crl.pem')) : null,
  };
  checkPems(pems, folder, 'server');
  return pems;
}

type Pems = Pick<TlsCredentials, 'cert' | 'key' | 'ca' | 'crl'>;

/** What OpenSSL is given: nothing where there is nothing. */
export function contextOptions({ cert, key, ca, crl }: Pems): {
  cert?: string;
  key?: string;
  ca?: string;
  crl?: string;
} {
  return {
    ...(cert !== null && { cert }),
    ...(key !== null && { key }),
    ...(ca !== null && { ca }),
    ...(crl !== null && { crl }),
  };
}

/**
 * What cannot be used is found now, not by the first connection. OpenSSL itself takes a key of another kind than its
 * certificate, and authorities that are none.
 */
export function checkPems(pems: Pems, folder: string, role: 'server' | 'client'): void {
  const { cert, key, ca, crl } = pems;
  const parse = <T>(name: string, what: string, make: () => T): T => {
    try {
      return make();
    } catch {
      throw badFile(`${join(folder, name)}: does not contain a valid ${what}`);
    }
  };
  if (cert !== null && key !== null) {
    const [certName, keyName] = [`${role}-cert.pem`, `${role}-key.pem`];
    const certificate = parse(certName, 'certificate', () => new X509Certificate(cert));
    const what = key.includes('ENCRYPTED') ? 'unencrypted private key' : 'private key';
    const privateKey = parse(keyName, what, () => createPrivateKey(key));
    if (!certificate.checkPrivateKey(privateKey)) {
      throw badFile(`${join(folder, keyName)}: does not match ${certName}`);
    }
  }
  if (ca !== null) parse('ca-cert.pem', 'certificate', () => new X509Certificate(ca));
  if (crl !== null) {
    parse('ca-crl.pem', 'certificate revocation list', () => createSecureContext({ crl }));
  }
  try {
    createSecureContext(contextOptions(pems));
  } catch (error) {
    throw badFile(`the certificates in ${folder} cannot be used: ${(error as Error).message}`);
  }
}

/** A certificate made this minute on another machine may be of the future here. */
const CLOCK_DIFFERENCE_MS = 5 * 60_000;

/**
 * Why clients that verify us refuse this certificate now; undefined: its dates are right. Only our clock says so, which
 * may be wrong at boot: that must keep nothing from starting.
 */
export function dateProblem(cert: string | null, now = Date.now()): string | undefined {
  if (cert === null) return undefined;
  const { validFrom, validTo } = new X509Certificate(cert);
  const [from, to] = [Date.parse(validFrom), Date.parse(validTo)];
  const clock = `the system time is ${timeText(now)}`;
  if (now > to) return `the certificate expired on ${timeText(to)} (${clock})`;
  if (now < from - CLOCK_DIFFERENCE_MS)
    return `the certificate is not valid before ${timeText(from)} (${clock})`;
  return undefined;
}

function timeText(ms: number): string {
  return new Date(ms).toISOString().replace(/\.\d+/, '');
}

/** @throws ControlError bad-config */
export function loadKeys(file: string): TlsCredentials['psk'] {
  return parsePsk(file, readPem(file));
}

function parsePsk(file: string, text: string): TlsCredentials['psk'] {
  const keys: [string, string][] = [];
  for (const [i, line] of text.split(/\r?\n/).entries()) {
    if (line.trim() === '' || line.startsWith('#')) continue;
    const match = /^([^:]{1,128}):([0-9a-fA-F]+)$/.exec(line.trim());
    const [, identity = '', key = ''] = match ?? [];
    // RFC 4279 wants keys of at least 16 bytes to be worth the name.
    if (match === null || key.length < 32 || key.length % 2 !== 0) {
      throw badFile(`${file}:${i + 1}: expected IDENTITY:HEX with a key of at least 16 bytes`);
    }
    keys.push([identity, key]);
  }
  if (keys.length === 0) throw badFile(`${file}: contains no keys`);
  return keys;
}

export function readPem(file: string): string {
  try {
    return readFileSync(file, 'utf8');
  } catch (error) {
    const reason = codeOf(error) === 'ENOENT' ? 'no such file' : reasonOf(error);
    throw badFile(`${file}: ${reason}`);
  }
}

export function readIfThere(file: string): string | null {
  return existsSync(file) ? readPem(file) : null;
}

export function badFile(message: string): ControlError {
  return new ControlError('bad-config', message);
}
