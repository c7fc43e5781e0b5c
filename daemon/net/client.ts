/** Who a client is, as far as its connection tells. */
import type { Socket } from 'node:net';
import { systemCalls, type PeerCredentials } from '../os/syscalls.ts';
import type { TlsPeer } from '../tls/messages.ts';
import { getStreamFds } from './socket-handoff.ts';

export interface ClientIdentity {
  readonly kind: 'unix' | 'tcp' | 'stdio';
  /** TCP: the address, an IPv4 one never in IPv6 dress. */
  readonly address: string | null;
  /** Unix sockets: the process that connected. */
  readonly credentials: PeerCredentials | null;
  /** Null: it talks in the clear. */
  readonly tls: TlsPeer | null;
}

export const STDIO_CLIENT: ClientIdentity = {
  kind: 'stdio',
  address: null,
  credentials: null,
  tls: null,
};

/** By the daemon itself: /dev/nbdN, or who started us. Limits are for others, and he is in nobody's way. */
export function isInternalClient({ kind }: ClientIdentity): boolean {
  return kind === 'stdio';
}

export function identifyClient(socket: Socket): ClientIdentity {
  const { remoteAddress } = socket;
  if (remoteAddress !== undefined) {
    const address = remoteAddress.replace(/^::ffff:(?=\d+\.)/i, '').replace(/%.*$/, '');
    return { kind: 'tcp', address, credentials: null, tls: null };
  }
  const fd = getStreamFds(socket, socket)?.input;
  const credentials = fd === undefined ? null : systemCalls().peerCredentials(fd);
  return { kind: 'unix', address: null, credentials: credentials ?? null, tls: null };
}

/** For the log: what access rules know him by, besides his address. */
export function toClientLogFields({ credentials, tls }: ClientIdentity): object {
  return {
    ...(credentials !== null && { uid: credentials.uid, gid: credentials.gid }),
    ...(tls !== null && tls.subject !== null && { subject: tls.subject }),
    ...(tls !== null && tls.psk !== null && { psk: tls.psk }),
  };
}

/** What connections of one client have in common, for limits. */
export function getClientLimitKey({ kind, address, credentials }: ClientIdentity): string {
  return `${kind} ${address ?? String(credentials?.uid ?? '')}`;
}
