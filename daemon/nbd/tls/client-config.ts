/** Loads the TLS settings with which the daemon connects to an `nbds://` URI. */
import { statSync } from 'node:fs';
import { join } from 'node:path';

import type { UriTls } from '../../../core/nbd/uri.ts';
import { describeError } from '../../host/os/system-error.ts';
import { releaseContext } from './context.ts';
import {
  tlsConfigError,
  validatePems,
  loadPskFile,
  readOptionalPem,
  readCredentialFile,
  readKeyFile,
} from './credentials.ts';

/**
 * The client's credentials and the authorities that it trusts. `cert`, `key`, `ca` and `crl` hold
 * PEM text, or null if absent.
 */
export interface ClientTlsConfig {
  /** The name for which the server's certificate must be valid. */
  readonly serverName: string;
  readonly cert: string | null;
  readonly key: string | null;
  /**
   * The trusted certificate authorities. Null selects those of `listAuthorities`, except that no
   * authority is trusted when `psk` is set.
   */
  readonly ca: string | null;
  readonly crl: string | null;
  /**
   * The identity and the hexadecimal value of the pre-shared key, or null if certificates are used.
   */
  readonly psk: readonly [string, string] | null;
}

/**
 * Reads and validates the pre-shared key file or certificate directory that a leg's URI names. The
 * key file takes precedence. The directory must contain ca-cert.pem, and may contain ca-crl.pem and
 * the pair client-cert.pem and client-key.pem. If the URI names neither, only `serverName` is set.
 * The daemon calls this function for every connection, so that replaced files take effect without a
 * restart. It returns the same object until a file changes, so that the files are parsed only once.
 * @throws ControlError with code `bad-config` and a one-line message that names the file and the
 *   problem.
 */
export function loadClientTlsConfig(tls: UriTls): ClientTlsConfig {
  const key = JSON.stringify(tls);
  const version = listFiles(tls).map(describeVersion).join();
  const known = loaded.get(key);
  if (known?.version === version) return known.config;
  const config = readConfig(tls);
  if (known !== undefined) releaseContext(known.config);
  loaded.set(key, { version, config });
  return config;
}

const loaded = new Map<string, { readonly version: string; readonly config: ClientTlsConfig }>();

function listFiles({ certificates: dir, psk }: UriTls): readonly string[] {
  if (psk !== null) return [psk.file];
  const names = ['ca-cert.pem', 'ca-crl.pem', 'client-cert.pem', 'client-key.pem'];
  return dir === null ? [] : names.map((name) => join(dir, name));
}

/** Returns a text that changes with the content or the permissions of a file. */
function describeVersion(file: string): string {
  try {
    const { dev, ino, mode, size, ctimeNs } = statSync(file, { bigint: true });
    return [dev, ino, mode, size, ctimeNs].join(':');
  } catch (error) {
    return describeError(error);
  }
}

function readConfig({ serverName, certificates: dir, psk }: UriTls): ClientTlsConfig {
  const empty = { serverName, cert: null, key: null, ca: null, crl: null, psk: null };
  if (psk !== null) {
    const pskEntry = loadPskFile(psk.file).find(([name]) => name === psk.identity);
    if (pskEntry === undefined)
      throw tlsConfigError(`${psk.file} contains no key for ${psk.identity}`);
    return { ...empty, psk: pskEntry };
  }
  if (dir === null) return empty;
  const keyFile = join(dir, 'client-key.pem');
  const config = {
    ...empty,
    ca: readCredentialFile(join(dir, 'ca-cert.pem')),
    crl: readOptionalPem(join(dir, 'ca-crl.pem')),
    cert: readOptionalPem(join(dir, 'client-cert.pem')),
    key: readOptionalPem(keyFile) === null ? null : readKeyFile(keyFile),
  };
  if ((config.cert === null) !== (config.key === null)) {
    const missing = config.cert === null ? 'client-cert.pem' : 'client-key.pem';
    throw tlsConfigError(
      `${join(dir, missing)}: no such file. Provide both client-cert.pem and client-key.pem`,
    );
  }
  validatePems(config, dir, 'client');
  return config;
}
