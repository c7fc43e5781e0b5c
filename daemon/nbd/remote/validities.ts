// Remembers the certificates and revocation lists on which the last TLS handshake with each server relied.
import type { NbdUri } from '../../../core/nbd/uri.ts';
import type { Validity } from '../tls/x509.ts';

const byServer = new Map<string, readonly Validity[]>();

/** Returns a text that is equal for the exports of one server, if they use the same credentials. */
export function getServerKey({ address, tls }: NbdUri): string {
  return JSON.stringify([address, tls]);
}

export function recordValidities(uri: NbdUri, validities: readonly Validity[]): void {
  byServer.set(getServerKey(uri), validities);
}

export function listValidities(uri: NbdUri): readonly Validity[] {
  return byServer.get(getServerKey(uri)) ?? [];
}
