// The certificate authorities that every TLS client trusts, unless its configuration names others.
import { getCACertificates } from 'node:tls';

/**
 * Returns the authorities of Node.js, including NODE_EXTRA_CA_CERTS, and those of the system, as PEM texts.
 * Node.js ignores the system's unless it runs with `--use-system-ca` (`tls.getCACertificates` in its manual), and reads
 * each list only once.
 */
export function listAuthorities(): string[] {
  return [...new Set([...getCACertificates('default'), ...getCACertificates('system')])];
}
