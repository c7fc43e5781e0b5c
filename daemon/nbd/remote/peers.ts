/**
 * The hosts in the `[peers]` section of the config file, which is identical on all of them.
 *
 * Everything that is stored or sent names a peer, as in the leg `peer://node-b/disk`. Only this module
 * turns such a name into an address and a key, and it does so for each new connection. A leg therefore
 * has the same name on every host, a changed address needs no change of a mirror, and no message can
 * direct the daemon to a path or to another server.
 */
import { hostname } from 'node:os';

import { ControlError } from '../../../core/control/error.ts';
import type { NbdUri, SocketAddress } from '../../../core/nbd/uri.ts';
import { loadClientTlsConfig, type ClientTlsConfig } from '../tls/client-config.ts';
import { selectPresentedKey, type PeerKeys } from '../tls/peer-keys.ts';

export interface Peers {
  /** The name of this host, which is a key of `hosts`. */
  readonly self: string;
  readonly hosts: ReadonlyMap<string, { readonly host: string; readonly port: number }>;
  readonly keyFile: string;
  /** The directory for the leg files of `dmio create --on`. */
  readonly directory: string;
  readonly witness?: WitnessConfig;
}

/** The etcd that decides which host continues when the hosts lose each other. */
export interface WitnessConfig {
  /** The client URLs of the members of one etcd cluster, as `SCHEME://HOST[:PORT]`. */
  readonly urls: readonly string[];
  /** Without this file, the authorities of the system and of Node.js are trusted. */
  readonly caFile?: string | undefined;
  readonly certFile?: string | undefined;
  readonly keyFile?: string | undefined;
}

export interface PeersWithKeys extends Peers {
  /** The content of `keyFile` at the last start or reload. */
  readonly keys: PeerKeys;
}

/** A process runs one daemon, so this is global, like the ledger of connections. */
let current: (PeersWithKeys & { readonly ownSocket: string }) | null = null;

/** Sets the peers for all future connections. This host reaches its own exports at `ownSocket`. */
export function setPeers(peers: PeersWithKeys | undefined, ownSocket: string): void {
  current = peers === undefined ? null : { ...peers, ownSocket };
}

/** Returns the name by which the other hosts know this one. */
export function getHostName(): string {
  return current?.self ?? hostname();
}

export function listOtherPeers(): readonly string[] {
  return [...(current?.hosts.keys() ?? [])].filter((host) => host !== current?.self);
}

/** Returns the same object until the config file is reloaded. */
export function getWitness(): WitnessConfig | null {
  return current?.witness ?? null;
}

/** Returns the name of a peer, and its IP address or DNS name. */
export function listPeerAliases(host: string): readonly string[] {
  return [...new Set([host, current?.hosts.get(host)?.host ?? host])];
}

export function isPeerName(host: string): boolean {
  return current?.hosts.has(host) === true;
}

/**
 * Returns the peers, after checking that they include all of `hosts`.
 * @throws ControlError with code `bad-argument`
 */
export function requirePeers(...hosts: readonly string[]): NonNullable<typeof current> {
  if (current === null)
    throw new ControlError('bad-argument', 'no peers are configured. See [peers] in dmiod.toml(5)');
  const unknown = hosts.find((host) => !isPeerName(host));
  if (unknown === undefined) return current;
  const known = [...current.hosts.keys()].join(', ');
  throw new ControlError('bad-argument', `${unknown} is not a host in [peers] (known: ${known})`);
}

/**
 * Returns the socket address of a server.
 * @throws ControlError if the address names an unknown peer
 */
export function resolveAddress(address: NbdUri['address']): SocketAddress {
  if (address.kind !== 'peer') return address;
  const { self, hosts, ownSocket } = requirePeers(address.host);
  const remote = address.host === self ? undefined : hosts.get(address.host);
  return remote === undefined ? { kind: 'unix', path: ownSocket } : { kind: 'tcp', ...remote };
}

/**
 * Loads the credentials for a connection, or returns null if it does not use TLS.
 * @throws ControlError if a file is unusable, or the URI names an unknown peer
 */
export function resolveTlsConfig({ address, tls }: NbdUri): ClientTlsConfig | null {
  if (address.kind !== 'peer') return tls && loadClientTlsConfig(tls);
  const { self, keys } = requirePeers(address.host);
  if (address.host === self) return null;
  const psk = selectPresentedKey(keys);
  return { serverName: address.host, cert: null, key: null, ca: null, crl: null, psk };
}
