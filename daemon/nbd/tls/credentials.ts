/**
 * Loads and validates the NBD server's TLS credentials: certificates, pre-shared keys (PSK), and
 * the authorities for client certificates. client-config.ts shares the helpers.
 */
import { createPrivateKey, X509Certificate } from 'node:crypto';
import { constants, readFileSync, statSync } from 'node:fs';
import { join } from 'node:path';
import { createSecureContext } from 'node:tls';
import { isOperationalError } from '../../../core/base/expected-errors.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { readState } from '../../host/os/state-reader.ts';
import { getErrorCode, describeError } from '../../host/os/system-error.ts';

/** The locations of the server's credentials, from the `[tls]` section or the command line. */
export interface TlsFiles {
  /**
   * A directory in the layout that nbdkit, qemu and libnbd use: server-cert.pem and server-key.pem,
   * plus ca-cert.pem and optionally ca-crl.pem for verifying client certificates.
   */
  readonly certificates: string | undefined;
  /** A file with lines of the form `IDENTITY:HEXKEY`, as created by GnuTLS's psktool. */
  readonly pskFile: string | undefined;
  /**
   * If true, a client must present a certificate that was issued under ca-cert.pem, or use a key
   * from `pskFile`.
   */
  readonly verifyClients: boolean;
}

/**
 * The contents of the credential files. `cert`, `key`, `ca` and `crl` hold PEM text, or null if not
 * used.
 */
export interface TlsCredentials {
  readonly cert: string | null;
  readonly key: string | null;
  /**
   * The authorities for client certificates, or null if clients need no certificate. A client that
   * uses a pre-shared key never needs one.
   */
  readonly ca: string | null;
  readonly crl: string | null;
  /** The pre-shared keys, as pairs of identity and hexadecimal key. */
  readonly psk: readonly (readonly [string, string])[];
}

/**
 * Reads and validates the server's certificates and pre-shared keys. At least one of the two must
 * be configured.
 * @throws ControlError with code `bad-config` and a one-line message that names the file and the
 *   problem.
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

/**
 * OpenSSL's level for 112 bits of security: RSA and DH keys of 2048 bits, elliptic curves of 224 bits,
 * and no SHA-1 signatures. The default depends on how OpenSSL was built.
 */
export const SECURITY_LEVEL = 2;

export const NO_CERTIFICATES: Pems = { cert: null, key: null, ca: null, crl: null };

/**
 * Reads and validates the server's certificate and key from `dir`. With `verifyClients`, also reads
 * the authority and the optional revocation list.
 * @throws ControlError with code `bad-config` if a file is missing or unusable.
 */
export function loadCertificates(dir: string, verifyClients: boolean): Pems {
  const pems = {
    cert: readCredentialFile(join(dir, 'server-cert.pem')),
    key: readKeyFile(join(dir, 'server-key.pem')),
    ca: verifyClients ? readCredentialFile(join(dir, 'ca-cert.pem')) : null,
    crl: verifyClients ? readOptionalPem(join(dir, 'ca-crl.pem')) : null,
  };
  validatePems(pems, dir, 'server');
  return pems;
}

export type Pems = Pick<TlsCredentials, 'cert' | 'key' | 'ca' | 'crl'>;

/**
 * Checks that the PEM texts are usable, so that a mistake is reported now instead of at the first
 * connection. Creating a TLS context is not a sufficient check, because OpenSSL accepts a key of a
 * different type than the certificate, and an authority file that contains no certificate. `dir`
 * and `role` determine the file names in messages.
 * @throws ControlError with code `bad-config` if a file is invalid or the key does not match the
 *   certificate.
 */
export function validatePems(pems: Pems, dir: string, role: 'server' | 'client'): void {
  const { cert, key, ca, crl } = pems;
  const parse = <T>(name: string, description: string, make: () => T): T => {
    try {
      return make();
    } catch (error) {
      if (!isOperationalError(error)) throw error;
      throw tlsConfigError(`${join(dir, name)}: does not contain a valid ${description}`);
    }
  };
  if (cert !== null && key !== null) {
    const certName = `${role}-cert.pem`;
    const keyName = `${role}-key.pem`;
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
    const ciphers = `DEFAULT:@SECLEVEL=${SECURITY_LEVEL}`;
    createSecureContext({ cert: cert ?? undefined, key: key ?? undefined, ciphers });
  } catch (error) {
    throw tlsConfigError(`the certificates in ${dir} cannot be used: ${(error as Error).message}`);
  }
}

/**
 * The tolerance for the start of the validity period. A certificate that was just created on a
 * machine with a faster clock appears to be from the future.
 */
const CLOCK_SKEW_MS = 5 * 60_000;

/**
 * Returns a message if the certificate is expired or not yet valid, and undefined if it is valid or
 * `cert` is null. The result depends on the system clock, which may be wrong at boot, so callers
 * must not let this check prevent the daemon from starting.
 */
export function checkCertificateDates(cert: string | null, now = Date.now()): string | undefined {
  if (cert === null) return undefined;
  const { validFrom, validTo } = new X509Certificate(cert);
  const from = Date.parse(validFrom);
  const to = Date.parse(validTo);
  const clock = `the system time is ${formatTime(now)}`;
  if (now > to) return `the certificate expired on ${formatTime(to)} (${clock})`;
  if (now < from - CLOCK_SKEW_MS)
    return `the certificate is not valid before ${formatTime(from)} (${clock})`;
  return undefined;
}

function formatTime(ms: number): string {
  return new Date(ms).toISOString().replace(/\.\d+/, '');
}

/**
 * Reads a file of pre-shared keys and returns pairs of identity and hexadecimal key. Empty lines
 * and lines that start with `#` are ignored.
 * @throws ControlError with code `bad-config` if the file is unreadable, has a malformed line, or
 *   contains no key.
 */
export function loadPskFile(file: string): TlsCredentials['psk'] {
  return parsePsk(file, readKeyFile(file));
}

function parsePsk(file: string, text: string): TlsCredentials['psk'] {
  const keys: [string, string][] = [];
  for (const [i, line] of text.split(/\r?\n/).entries()) {
    if (line.trim() === '' || line.startsWith('#')) continue;
    const match = /^([^:]{1,128}):([0-9a-fA-F]+)$/.exec(line.trim());
    const [, identity = '', key = ''] = match ?? [];
    // Require at least 16 bytes (32 hex digits), because shorter keys are too easy to guess (see
    // the security considerations of RFC 4279).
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

/**
 * Returns the text of a credential file.
 * @throws ControlError with code `bad-config` if the file cannot be read.
 */
export function readCredentialFile(file: string): string {
  try {
    return readRegularFile(file);
  } catch (error) {
    const reason = getErrorCode(error) === 'ENOENT' ? 'no such file' : describeError(error);
    throw tlsConfigError(`${file}: ${reason}`);
  }
}

/**
 * Returns the text of a file that contains a secret. Its group may have access, because a dedicated
 * group, such as Debian's ssl-cert, is the usual way to share a key with another service.
 * @throws ControlError with code `bad-config` if the file cannot be read, or is open to all users.
 */
export function readKeyFile(file: string): string {
  const text = readCredentialFile(file);
  if (substitutes.has(file)) return text;
  if ((statSync(file).mode & (constants.S_IROTH | constants.S_IWOTH)) === 0) return text;
  throw tlsConfigError(
    `${file}: every user has access to this key. Replace the key if others may have read it, and run: chmod o= ${shellQuote(file)}`,
  );
}

export function readOptionalPem(file: string): string | null {
  const remedy = 'Correct the permissions of the file and its directory';
  return readState({ path: file, kind: 'TLS file', remedy }, readRegularFile);
}

/** Refuses a FIFO or a device node, because reading one could block the daemon or never end. */
function readRegularFile(path: string): string {
  if (!substitutes.has(path) && !statSync(path).isFile()) throw new Error('not a regular file');
  const text = substitutes.get(path) ?? readFileSync(path, 'utf8');
  recorded?.set(path, text);
  return text;
}

let substitutes: ReadonlyMap<string, string> = new Map();
let recorded: Map<string, string> | undefined;

/** Uses these texts in place of the credential files with their paths, until the next call (accepted-config.ts). */
export function substituteCredentials(texts: ReadonlyMap<string, string>): void {
  substitutes = texts;
}

/** Runs `load`, and returns the text of each credential file that it has read, by path. */
export function recordCredentials(load: () => void): ReadonlyMap<string, string> {
  const texts = new Map<string, string>();
  recorded = texts;
  try {
    load();
  } finally {
    recorded = undefined;
  }
  return texts;
}

export function tlsConfigError(message: string): ControlError {
  return new ControlError('bad-config', message);
}
