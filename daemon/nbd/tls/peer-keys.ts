/*
 * The pre-shared keys of `[peers]`. The key file has one key per line. A host presents the first key
 * and accepts all of them, so the hosts can go from [old] through [old, new] and [new, old] to [new],
 * and any two neighboring steps work together.
 *
 * A TLS server must choose the key by the identity that the client sends. A host with several keys
 * therefore sends an identity that is derived from its key. A host with one key sends `FIRST_KEY_IDENTITY`.
 * That is unambiguous, because the neighbor of [old] starts with the old key, and the neighbor of [new]
 * with the new key.
 */
import { createHmac } from 'node:crypto';

import { readKeyFile, tlsConfigError, type TlsCredentials } from './credentials.ts';

/** Hexadecimal keys in lowercase. */
export type PeerKeys = readonly [string, ...string[]];

/** Because of the colon, no `psk-file` can define this identity or a derived one. */
const FIRST_KEY_IDENTITY = 'dmiod:peer';

/**
 * Reads the key file.
 * @throws ControlError with code `bad-config`
 */
export function loadPeerKeys(file: string): PeerKeys {
  const [first = '', ...others] = readKeyFile(file)
    .trim()
    .toLowerCase()
    .split(/\s*\n\s*/);
  const keys = [first, ...others] as const;
  if (keys.every((key) => /^(?:[0-9a-f]{2}){16,64}$/.test(key))) return keys;
  throw tlsConfigError(
    `${file}: expected a hexadecimal key on each line, as from: openssl rand -hex 32`,
  );
}

/** Returns the identity and the key with which this host connects to a peer. */
export function selectPresentedKey([first, ...others]: PeerKeys): readonly [string, string] {
  return [others.length === 0 ? FIRST_KEY_IDENTITY : deriveIdentity(first), first];
}

/** Returns the credentials of the listener for peers, which have nothing in common with those of `[tls]`. */
export function toPeerCredentials(keys: PeerKeys): TlsCredentials {
  const derived = keys.map((key) => [deriveIdentity(key), key] as const);
  const psk = [[FIRST_KEY_IDENTITY, keys[0]] as const, ...derived];
  return { cert: null, key: null, ca: null, crl: null, psk };
}

export function isPeerIdentity(identity: string): boolean {
  return identity.startsWith(FIRST_KEY_IDENTITY);
}

function deriveIdentity(key: string): string {
  const digest = createHmac('sha256', Buffer.from(key, 'hex')).update(FIRST_KEY_IDENTITY);
  return `${FIRST_KEY_IDENTITY}:${digest.digest('hex').slice(0, 16)}`;
}
