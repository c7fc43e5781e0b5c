/** What a remote leg shows its server, and whom it believes: read from files, plain data for the thread. */
import { join } from 'node:path';

import type { UriTls } from '../../core/nbd/uri.ts';
import {
  tlsConfigError,
  validatePems,
  loadPskFile,
  readOptionalPem,
  readPem,
} from './credentials.ts';

export interface ClientTlsConfig {
  readonly serverName: string;
  readonly cert: string | null;
  readonly key: string | null;
  /** Null: the authorities Node believes; none at all where there is a key. */
  readonly ca: string | null;
  readonly crl: string | null;
  /** Identity and key. */
  readonly psk: readonly [string, string] | null;
}

/**
 * Read for each connection, so that new files are used without a restart.
 * @throws ControlError bad-config, one line: which file, and what is wrong with it
 */
export function loadClientTlsConfig({
  serverName,
  certificates: dir,
  psk,
}: UriTls): ClientTlsConfig {
  const empty = { serverName, cert: null, key: null, ca: null, crl: null, psk: null };
  if (psk !== null) {
    const pskEntry = loadPskFile(psk.file).find(([name]) => name === psk.identity);
    if (pskEntry === undefined)
      throw tlsConfigError(`${psk.file} contains no key for ${psk.identity}`);
    return { ...empty, psk: pskEntry };
  }
  if (dir === null) return empty;
  const config = {
    ...empty,
    ca: readPem(join(dir, 'ca-cert.pem')),
    crl: readOptionalPem(join(dir, 'ca-crl.pem')),
    cert: readOptionalPem(join(dir, 'client-cert.pem')),
    key: readOptionalPem(join(dir, 'client-key.pem')),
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
