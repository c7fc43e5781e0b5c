/** What a server proves itself with, and whom it believes: read from files, checked, plain data. */
import { createPrivateKey, X509Certificate } from 'node:crypto';
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { createSecureContext } from 'node:tls';
import { ControlError } from '../../core/control/error.ts';
import { getErrorCode, describeError } from '../os/system-error.ts';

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
export function loadTlsCredentials(files: TlsFiles): TlsCredentials {
  const { certificates: dir, pskFile, verifyClients } = files;
  if (dir === undefined && pskFile === undefined) {
    throw tlsConfigError('TLS requires a certificate directory or a pre-shared key file');
  }
  return {
    ...(dir === undefined ? NO_CERTIFICATES : loadCertificates(dir, verifyClients)),
    psk: pskFile === undefined ? [] : loadPskFile(pskFile),
  };
}

const NO_CERTIFICATES: Pems = { cert: null, key: null, ca: null, crl: null };

/** @throws ControlError bad-config */
export function loadCertificates(dir: string, verifyClients: boolean): Pems {
  const pems = {
    cert: readPem(join(dir, 'server-cert.pem')),
    key: readPem(join(dir, 'server-key.pem')),
    ca: verifyClients ? readPem(join(dir, 'ca-cert.pem')) : null,
    crl: verifyClients ? readOptionalPem(join(dir, 'ca-crl.pem')) : null,
  };
  validatePems(pems, dir, 'server');
  return pems;
}

type Pems = Pick<TlsCredentials, 'cert' | 'key' | 'ca' | 'crl'>;

/** What OpenSSL is given: nothing where there is nothing. */
export function toSecureContextOptions({ cert, key, ca, crl }: Pems): {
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
export function validatePems(pems: Pems, dir: string, role: 'server' | 'client'): void {
  const { cert, key, ca, crl } = pems;
  const parse = <T>(name: string, description: string, make: () => T): T => {
    try {
      return make();
    } catch {
      throw tlsConfigError(`${join(dir, name)}: does not contain a valid ${description}`);
    }
  };
  if (cert !== null && key !== null) {
    const [certName, keyName] = [`${role}-cert.pem`, `${role}-key.pem`];
    const certificate = parse(certName, 'certificate', () => new X509Certificate(cert));
    const description = key.includes('ENCRYPTED') ? 'unencrypted private key' : 'private key';
    const privateKey = parse(keyName, description, () => createPrivateKey(key));
    if (!certificate.checkPrivateKey(privateKey)) {
      throw tlsConfigError(`${join(dir, keyName)}: does not match ${certName}`);
    }
  }
  if (ca !== null) parse('ca-cert.pem', 'certificate', () => new X509Certificate(ca));
  if (crl !== null) {
    parse('ca-crl.pem', 'certificate revocation list', () => createSecureContext({ crl }));
  }
  try {
    createSecureContext(toSecureContextOptions(pems));
  } catch (error) {
    throw tlsConfigError(`the certificates in ${dir} cannot be used: ${(error as Error).message}`);
  }
}

/** A certificate made this minute on another machine may be of the future here. */
const CLOCK_SKEW_MS = 5 * 60_000;

/**
 * Why clients that verify us refuse this certificate now; undefined: its dates are right. Only our clock says so, which
 * may be wrong at boot: that must keep nothing from starting.
 */
export function checkCertificateDates(cert: string | null, now = Date.now()): string | undefined {
  if (cert === null) return undefined;
  const { validFrom, validTo } = new X509Certificate(cert);
  const [from, to] = [Date.parse(validFrom), Date.parse(validTo)];
  const clock = `the system time is ${formatTime(now)}`;
  if (now > to) return `the certificate expired on ${formatTime(to)} (${clock})`;
  if (now < from - CLOCK_SKEW_MS)
    return `the certificate is not valid before ${formatTime(from)} (${clock})`;
  return undefined;
}

function formatTime(ms: number): string {
  return new Date(ms).toISOString().replace(/\.\d+/, '');
}

/** @throws ControlError bad-config */
export function loadPskFile(file: string): TlsCredentials['psk'] {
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
      throw tlsConfigError(
        `${file}:${i + 1}: expected IDENTITY:HEX with a key of at least 16 bytes`,
      );
    }
    keys.push([identity, key]);
  }
  if (keys.length === 0) throw tlsConfigError(`${file}: contains no keys`);
  return keys;
}

export function readPem(file: string): string {
  try {
    return readFileSync(file, 'utf8');
  } catch (error) {
    const reason = getErrorCode(error) === 'ENOENT' ? 'no such file' : describeError(error);
    throw tlsConfigError(`${file}: ${reason}`);
  }
}

export function readOptionalPem(file: string): string | null {
  return existsSync(file) ? readPem(file) : null;
}

export function tlsConfigError(message: string): ControlError {
  return new ControlError('bad-config', message);
}
