/*
 * The type of a listening address, and functions that format such an address as an NBD URI or for a
 * message.
 */

import { isIP, isIPv6 } from 'node:net';

/**
 * An address on which a server listens. `mode` holds the permission bits for the file of a Unix
 * socket.
 */
export type ListenAddress =
  | { readonly kind: 'unix'; readonly path: string; readonly mode?: number }
  | { readonly kind: 'tcp'; readonly host: string; readonly port: number }
  | ListenFd;

/** A socket that is already listening, inherited through systemd socket activation (LISTEN_FDS). */
export interface ListenFd {
  readonly kind: 'fd';
  readonly fd: number;
  /**
   * The socket's name in systemd: the value of FileDescriptorName=, or else the name of the socket
   * unit.
   */
  readonly name?: string;
}

/** The port that IANA assigned to NBD. URIs omit this port. */
const DEFAULT_PORT = 10809;

/**
 * Returns the URI with which a client reaches `exportName` ("" is the default export), following
 * doc/uri.md of the NBD specification. `isSecure` selects the TLS scheme `nbds`. An inherited
 * socket has no URI and yields `fd:N`.
 */
export function formatNbdUri(address: ListenAddress, exportName: string, isSecure = false): string {
  // A path may contain `@` and `:` (RFC 3986), which keeps the URIs of snapshots readable.
  const name = encodeURIComponent(exportName).replace(/%40|%3A/g, decodeURIComponent);
  const scheme = isSecure ? 'nbds' : 'nbd';
  switch (address.kind) {
    case 'unix':
      // Escape `;` as well, because libnbd and qemu treat it as a parameter separator like `&`.
      return `${scheme}+unix:///${name}?socket=${encodeURI(address.path).replace(/[?#&;]/g, encodeURIComponent)}`;
    case 'tcp':
      return `${scheme}://${formatUriAuthority(address.host, address.port)}/${name}`;
    case 'fd':
      return `fd:${String(address.fd)}`;
  }
}

/**
 * Formats an address for messages, for example `/run/x.sock`, `127.0.0.1:10809` or `[::1]:10809`.
 */
export function formatAddress(address: ListenAddress): string {
  switch (address.kind) {
    case 'unix':
      return address.path;
    case 'tcp':
      return `${isIPv6(address.host) ? `[${address.host}]` : address.host}:${String(address.port)}`;
    case 'fd':
      return `${address.name === undefined ? '' : `socket ${address.name}, `}file descriptor ${String(address.fd)}`;
  }
}

function formatUriAuthority(host: string, port: number): string {
  const bracketed = isIPv6(host) ? `[${host}]` : host;
  return port === DEFAULT_PORT ? bracketed : `${bracketed}:${String(port)}`;
}

/**
 * Returns true for 127.0.0.0/8 (also in IPv4-mapped form), `::1` and "localhost". Other names are
 * not resolved.
 */
export function isLoopback(host: string): boolean {
  const address = host.replace(/^::ffff:/i, '');
  if (isIP(address) === 4) return address.startsWith('127.');
  return address === '::1' || address === 'localhost';
}
