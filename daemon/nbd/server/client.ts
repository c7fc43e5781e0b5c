/**
 * Identifies NBD clients from their connections. Access rules (access.ts), connection limits and
 * log messages use this identity.
 */
import { isIPv4, type Socket } from 'node:net';
import { formatTcpAddress, listTcpSockets } from '../../host/os/socket-tables.ts';
import { systemCalls, type PeerCredentials } from '../../host/os/syscalls.ts';
import type { TlsPeer } from '../tls/handshake-step.ts';
import type { HandshakeOrigin } from '../tls/handshake.ts';
import { isPeerIdentity } from '../tls/peer-keys.ts';
import { getSocketFd } from './socket-handoff.ts';

/** What the server knows about a client. For the kind `internal`, see `isInternalClient`. */
export interface ClientIdentity {
  readonly kind: 'unix' | 'tcp' | 'internal';
  /**
   * The IP address of a TCP client, or null for other clients. An IPv4 address is never in the
   * IPv4-mapped form `::ffff:a.b.c.d`.
   */
  readonly address: string | null;
  /** The other coordinates of a TCP connection, with which `isOwnLocalClient` finds the client's socket. */
  readonly ends?: {
    readonly port: number;
    readonly serverAddress: string;
    readonly serverPort: number;
  };
  /**
   * The credentials of the process that connected to a Unix socket. Null for other clients, or if
   * the credentials cannot be read.
   */
  readonly credentials: PeerCredentials | null;
  /** The identity that TLS established, or null if the connection is not encrypted. */
  readonly tls: TlsPeer | null;
  /** Present if the client has connected to a listener for peers. See `isPeer`. */
  readonly usesPeerListener?: true;
  /** Present once the client has identified itself as a forwarding dmiod (forwarding.ts). */
  readonly forwarder?: ForwarderIdentity;
}

export interface ForwarderIdentity {
  readonly id: string;
  readonly host: string;
  /** True if the forwarder has admitted writers earlier. It then needs the right that it had at that time. */
  readonly hasWriters: boolean;
}

/** The identity of all internal clients. */
export const INTERNAL_CLIENT: ClientIdentity = {
  kind: 'internal',
  address: null,
  credentials: null,
  tls: null,
};

/**
 * Returns true for a connection that the daemon arranged itself: the kernel's connection for an
 * attached /dev/nbdN, or the connection of an incoming transfer. Internal clients are exempt from
 * the connection limits and do not count toward them.
 */
export function isInternalClient({ kind }: ClientIdentity): boolean {
  return kind === 'internal';
}

/**
 * Returns true for a host of `[peers]`. That includes this host, which uses a Unix socket that only
 * the daemon's user can open.
 */
export function isPeer({ usesPeerListener, kind, credentials, tls }: ClientIdentity): boolean {
  // A TCP socket that was reset before the accept has no address, and then looks like a Unix socket.
  const isOwnUser = kind === 'unix' && credentials?.uid === process.geteuid?.();
  return usesPeerListener === true && (isOwnUser || isPeerIdentity(tls?.psk ?? ''));
}

/** Returns true for a TCP client on this host whose socket belongs to root or to the server's user. */
export function isOwnLocalClient({ address, ends }: ClientIdentity): boolean {
  if (address === null || ends === undefined) return false;
  const { port, serverAddress, serverPort } = ends;
  const name = `${formatTcpAddress(address, port)} ${formatTcpAddress(serverAddress, serverPort)}`;
  const uids = ['0', String(process.geteuid?.())];
  // The table shows the uid 0 for a socket that its process has closed.
  return listTcpSockets(isIPv4(address) ? 'tcp' : 'tcp6').some(
    (socket) => socket.name === name && socket.inode !== '0' && uids.includes(socket.uid),
  );
}

export function isNetworkClient({ address }: ClientIdentity): boolean {
  return address !== null && address !== '::1' && !address.startsWith('127.');
}

/**
 * Returns the identity of a newly accepted TCP or Unix socket, before any TLS handshake. An IPv6
 * zone such as `%eth0` is removed from the address. A socket without a remote address counts as a
 * Unix socket.
 */
export function identifyClient(socket: Socket): ClientIdentity {
  const { remoteAddress } = socket;
  if (remoteAddress !== undefined) {
    const normalize = (ip: string): string =>
      ip.replace(/^::ffff:(?=\d+\.)/i, '').replace(/%.*$/, '');
    const { remotePort = 0, localAddress = '0.0.0.0', localPort = 0 } = socket;
    const ends = {
      port: remotePort,
      serverAddress: normalize(localAddress),
      serverPort: localPort,
    };
    return { kind: 'tcp', address: normalize(remoteAddress), ends, credentials: null, tls: null };
  }
  const fd = getSocketFd(socket);
  const credentials = fd === undefined ? null : systemCalls().peerCredentials(fd);
  return { kind: 'unix', address: null, credentials: credentials ?? null, tls: null };
}

/**
 * Returns log fields with the client's uid, gid, certificate subject and pre-shared key name, as
 * far as they are known. The address is omitted, because callers log it separately.
 */
export function toClientLogFields({ credentials, tls }: ClientIdentity): object {
  return {
    ...(credentials !== null && { uid: credentials.uid, gid: credentials.gid }),
    ...(tls !== null && tls.subject !== null && { subject: tls.subject }),
    ...(tls !== null && tls.psk !== null && { psk: tls.psk }),
  };
}

export function getClientLimitKey({ kind, address, credentials }: ClientIdentity): string {
  return `${kind} ${address ?? String(credentials?.uid ?? '')}`;
}

export function getHandshakeOrigin(client: ClientIdentity): HandshakeOrigin {
  const lane = client.credentials === null ? 'network' : 'local';
  return { lane: client.usesPeerListener ? 'peers' : lane, source: getClientLimitKey(client) };
}
