/*
 * Parses the NBD URIs that identify remote legs:
 *
 *     nbd://HOST[:PORT]/NAME
 *     nbd+unix:///NAME?socket=PATH
 *     peer://HOST/NAME
 *
 * The schemes nbds and nbds+unix add TLS. The syntax is a subset of doc/uri.md in
 * NetworkBlockDevice/nbd, plus dmiod's own `timeout` and `connections` parameters, and its scheme for
 * the hosts in `[peers]`. Instead of throwing,
 * the parsers return a string that describes what is wrong with the input.
 */

import { LIMIT } from './proto.ts';
import { encodeUtf8, percentDecode } from '../base/utf8.ts';

export type SocketAddress =
  | { readonly kind: 'tcp'; readonly host: string; readonly port: number }
  | { readonly kind: 'unix'; readonly path: string };

export interface NbdUri {
  readonly address: SocketAddress | { readonly kind: 'peer'; readonly host: string };
  /** The TLS settings from the URI, or null for a plaintext connection and for a peer. */
  readonly tls: UriTls | null;
  /** The empty name selects the server's default export. */
  readonly exportName: string;
  /**
   * From `timeout=SECONDS`. A request fails if the server has not answered it within this time. In
   * a mirror, this is the timeout of the leg.
   */
  readonly timeoutMs: number;
  /**
   * From `connections=N`. The number of connections to open if the server advertises
   * CAN_MULTI_CONN.
   */
  readonly connections: number;
}

/**
 * How the server and the client authenticate each other. The URI parameters have libnbd's names.
 */
export interface UriTls {
  /** The host name that the server's certificate must match. */
  readonly serverName: string;
  /**
   * The directory that contains ca-cert.pem, and optionally client-cert.pem and client-key.pem. If
   * null, the default certificate authorities are trusted.
   */
  readonly certificates: string | null;
  /**
   * A pre-shared key to use instead of certificates: the key's identity and the path of the key
   * file.
   */
  readonly psk: { readonly identity: string; readonly file: string } | null;
}

/** The port that IANA has assigned to NBD. */
const DEFAULT_PORT = 10809;
const DEFAULT_TIMEOUT_MS = 10_000;
/** Two connections keep two server threads busy. More would cost additional memory and wakeups. */
const DEFAULT_CONNECTIONS = 2;
const TIMEOUT_SECONDS = { MIN: 1, MAX: 3600 } as const;
const MAX_CONNECTIONS = 16;
/** The size of sockaddr_un.sun_path, excluding the terminating NUL. */
const MAX_SOCKET_PATH_BYTES = 107;

/**
 * The name that the server's certificate must match by default on a Unix socket, which has no host
 * name. libnbd uses the same name.
 */
const UNIX_SERVER_NAME = 'localhost';

const NBD_URI_FORMAT =
  'nbd://HOST[:PORT]/NAME or nbd+unix:///NAME?socket=PATH (nbds for TLS; ' +
  'optional parameters: timeout=SECONDS, connections=N)';
const SCHEMES = ['nbd', 'nbd+unix', 'nbds', 'nbds+unix', 'peer'];
export const PEER_NAME_PATTERN = /^[a-z0-9][\w.-]{0,62}$/i;

/** Returns the parsed URI, or an error message if `text` is not a valid NBD URI. */
export function parseNbdUri(text: string): NbdUri | string {
  const match = /^([a-z+]+):\/\/([^/?#]*)(?:\/([^?#]*))?(?:\?([^#]*))?(#.*)?$/.exec(text);
  if (match === null) return `expected ${NBD_URI_FORMAT}`;
  const [, scheme = '', authority = '', path = '', query, fragment] = match;
  if (fragment !== undefined) return 'a URI fragment (#) is not allowed';
  if (!SCHEMES.includes(scheme)) return `expected ${NBD_URI_FORMAT}`;
  const exportName = percentDecode(path);
  if (exportName === undefined) return 'the export name is not valid percent-encoded UTF-8';
  const nameBytes = encodeUtf8(exportName)?.length ?? 0;
  if (exportName.includes('\0')) return 'the export name contains a NUL';
  if (nameBytes > LIMIT.STRING_BYTES)
    return `the export name is longer than ${LIMIT.STRING_BYTES} bytes`;
  const options = parseQuery(query);
  if (typeof options === 'string') return options;
  const at = authority.lastIndexOf('@');
  const user = at < 0 ? undefined : percentDecode(authority.slice(0, at));
  if (at >= 0 && (user === undefined || user === ''))
    return 'the user name is empty or not valid percent-encoded UTF-8';
  const hostPort = authority.slice(at + 1);
  const address =
    scheme === 'peer'
      ? parsePeerAddress(hostPort, options)
      : scheme.endsWith('unix')
        ? parseUnixAddress(hostPort, options)
        : parseTcpAddress(hostPort, options);
  if (typeof address === 'string') return address;
  const tls = parseTlsOptions(scheme.startsWith('nbds'), user, address, options.values);
  if (typeof tls === 'string') return tls;
  const { timeoutMs, connections } = options;
  return { address, tls, exportName, timeoutMs, connections };
}

/**
 * Returns a key that is equal for two URIs with the same address and export name, regardless of
 * their other parameters. Host names and paths are not resolved, so two aliases of one server get
 * different keys.
 */
export function getExportKey({ address, exportName }: NbdUri): string {
  if (address.kind === 'peer') return `host:${address.host}/${exportName}`;
  const endpoint =
    address.kind === 'unix'
      ? `unix:${address.path}`
      : `tcp:${address.host.toLowerCase()}:${address.port}`;
  return `${endpoint}/${exportName}`;
}

export function formatPeerUri(host: string, name: string): string {
  return `peer://${host}/${encodeURIComponent(name)}`;
}

/** Returns the host and the device of `peer://HOST/NAME`, or null for any other text. */
export function parsePeerUri(text: string): { host: string; name: string } | null {
  const uri = parseNbdUri(text);
  if (typeof uri === 'string' || uri.address.kind !== 'peer') return null;
  return { host: uri.address.host, name: uri.exportName };
}

interface QueryOptions {
  readonly socket: string | undefined;
  readonly timeoutMs: number;
  readonly connections: number;
  /** All query parameters, percent-decoded. */
  readonly values: ReadonlyMap<string, string>;
}

const TLS_KEYS = ['tls-certificates', 'tls-psk-file', 'tls-hostname'] as const;
const KEYS = ['socket', 'timeout', 'connections', ...TLS_KEYS];

function parseQuery(query: string | undefined): QueryOptions | string {
  const values = new Map<string, string>();
  for (const part of query === undefined || query === '' ? [] : query.split('&')) {
    const [key = '', ...rest] = part.split('=');
    const value = percentDecode(rest.join('='));
    if (!KEYS.includes(key)) {
      return `unknown parameter ${JSON.stringify(key)} (allowed: ${KEYS.join(', ')})`;
    }
    if (values.has(key)) return `${key} is given twice`;
    if (value === undefined || value === '' || value.includes('\0')) return `${key} has no value`;
    values.set(key, value);
  }
  const { MIN, MAX } = TIMEOUT_SECONDS;
  const seconds = parseBoundedInt(values.get('timeout'), MIN, MAX, DEFAULT_TIMEOUT_MS / 1000);
  if (seconds === undefined) return `timeout: expected ${MIN} to ${MAX} seconds`;
  const connections = parseBoundedInt(
    values.get('connections'),
    1,
    MAX_CONNECTIONS,
    DEFAULT_CONNECTIONS,
  );
  if (connections === undefined) return `connections: expected 1 to ${MAX_CONNECTIONS}`;
  return { socket: values.get('socket'), timeoutMs: seconds * 1000, connections, values };
}

/**
 * Returns the TLS settings, null for a plaintext URI, or an error message. A user name or TLS
 * parameter is an error in a plaintext URI. A pre-shared key needs both a user name and
 * `tls-psk-file`, and excludes the other TLS parameters. Paths must be absolute, because the daemon
 * does not run in the user's working directory.
 */
function parseTlsOptions(
  isSecure: boolean,
  user: string | undefined,
  address: NbdUri['address'],
  values: ReadonlyMap<string, string>,
): UriTls | null | string {
  if (!isSecure) {
    if (user !== undefined) return 'a user name requires TLS (nbds://)';
    const key = TLS_KEYS.find((name) => values.has(name));
    return key === undefined ? null : `${key} requires TLS (nbds://)`;
  }
  const [certificateDir, file, hostName] = TLS_KEYS.map((key) => values.get(key));
  if (certificateDir !== undefined && file !== undefined) {
    return 'tls-certificates and tls-psk-file are mutually exclusive';
  }
  if (file !== undefined && user === undefined) {
    return 'tls-psk-file requires the name of a key, as in nbds://NAME@HOST/';
  }
  if (file === undefined && user !== undefined) return 'a user name requires tls-psk-file';
  if (file !== undefined && hostName !== undefined)
    return 'tls-hostname cannot be used with tls-psk-file';
  for (const path of [certificateDir, file]) {
    if (path?.startsWith('/') === false) return `${path}: expected an absolute path`;
  }
  const host = address.kind === 'tcp' ? address.host : UNIX_SERVER_NAME;
  const psk = file === undefined || user === undefined ? null : { identity: user, file };
  return { serverName: hostName ?? host, certificates: certificateDir ?? null, psk };
}

function parseBoundedInt(
  text: string | undefined,
  min: number,
  max: number,
  fallback: number,
): number | undefined {
  if (text === undefined) return fallback;
  const value = /^\d{1,5}$/.test(text) ? Number(text) : Number.NaN;
  return value >= min && value <= max ? value : undefined;
}

function parseTcpAddress(authority: string, { socket }: QueryOptions): NbdUri['address'] | string {
  if (socket !== undefined) return 'socket= requires nbd+unix://';
  const match = /^(?:\[([0-9A-Fa-f:.]+)\]|([^:[\]\s%]+))(?::(\d{1,5}))?$/.exec(authority);
  if (match === null) {
    return authority === '' ? 'the host is missing' : `invalid host or port: ${authority}`;
  }
  const port = match[3] === undefined ? DEFAULT_PORT : Number(match[3]);
  if (port < 1 || port > 65535) return `port ${port}: expected 1 to 65535`;
  return { kind: 'tcp', host: match[1] ?? match[2] ?? '', port };
}

function parsePeerAddress(host: string, { socket }: QueryOptions): NbdUri['address'] | string {
  const isValid = socket === undefined && PEER_NAME_PATTERN.test(host);
  return isValid ? { kind: 'peer', host } : 'expected peer://HOST/NAME, with a HOST from [peers]';
}

function parseUnixAddress(authority: string, { socket }: QueryOptions): NbdUri['address'] | string {
  if (authority !== '') return 'nbd+unix:// does not take a host. Use nbd+unix:///NAME?socket=PATH';
  if (socket === undefined) return 'socket=PATH is missing';
  if (!socket.startsWith('/')) return `socket=${socket}: expected an absolute path`;
  const bytes = encodeUtf8(socket)?.length ?? 0;
  if (bytes > MAX_SOCKET_PATH_BYTES) {
    return `the socket path is too long: ${bytes} bytes (maximum ${MAX_SOCKET_PATH_BYTES})`;
  }
  return { kind: 'unix', path: socket };
}
