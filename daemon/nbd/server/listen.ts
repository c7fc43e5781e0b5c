/**
 * Parses listening addresses (`unix:PATH` and `tcp:HOST:PORT`), collects the sockets that systemd
 * passes to the daemon, and derives client URIs from addresses. listener.ts opens the sockets.
 */

import { formatNbdUri } from './address.ts';
import type { ListenAddress, ListenFd } from './address.ts';

/** What `parseListenAddress` accepts, for error messages. */
export const LISTEN_FORMAT = 'unix:PATH or tcp:HOST:PORT';

/** `sun_path` holds 108 bytes, including the terminating NUL (unix(7)). */
const MAX_SOCKET_PATH_BYTES = 107;

/**
 * Parses an address such as `unix:/run/x.sock`, `tcp:127.0.0.1:10809` or `tcp:[::1]:10809`. Returns
 * undefined if the text is not a valid address.
 */
export function parseListenAddress(text: string): ListenAddress | undefined {
  if (text.startsWith('unix:')) {
    const path = text.slice('unix:'.length);
    return validateSocketPath(path) === undefined ? { kind: 'unix', path } : undefined;
  }
  const match = /^tcp:(?:\[([0-9a-fA-F:.%\w]+)\]|([^:[\]/\s]+)):(\d{1,5})$/.exec(text);
  if (match === null) return undefined;
  const host = match[1] ?? match[2] ?? '';
  const port = Number(match[3]);
  return port <= 65535 ? { kind: 'tcp', host, port } : undefined;
}

/**
 * Returns an error message if `path` cannot be the path of a Unix socket, and undefined otherwise.
 */
export function validateSocketPath(path: string): string | undefined {
  if (path === '') return 'the path of a socket must not be empty';
  if (path.includes('\0')) return 'the path of a socket must not contain NUL';
  const bytes = Buffer.byteLength(path);
  if (bytes <= MAX_SOCKET_PATH_BYTES) return undefined;
  return `the socket path is too long: ${bytes} bytes (maximum ${MAX_SOCKET_PATH_BYTES})`;
}

/**
 * Returns the URI with which a client on this machine reaches the export `name`. A wildcard address
 * is replaced by the loopback address. `isSecure` selects the TLS scheme. Returns null for an
 * inherited socket, whose address is unknown.
 */
export function formatClientUri(
  address: ListenAddress,
  name: string,
  isSecure = false,
): string | null {
  if (address.kind === 'fd') return null;
  if (address.kind === 'unix') return formatNbdUri(address, name, isSecure);
  return formatNbdUri(
    { ...address, host: WILDCARD_TO_LOOPBACK.get(address.host) ?? address.host },
    name,
    isSecure,
  );
}

/**
 * Maps wildcard addresses to loopback addresses, because a URI must name an address that a client
 * can connect to.
 */
const WILDCARD_TO_LOOPBACK: ReadonlyMap<string, string> = new Map([
  ['0.0.0.0', '127.0.0.1'],
  ['::', '::1'],
]);

/** The first descriptor that systemd passes is always 3 (sd_listen_fds(3)). */
const SD_LISTEN_FDS_START = 3;

/**
 * Returns the listening sockets that systemd passed by socket activation, with their names. Returns
 * none if LISTEN_PID names a process other than `pid`. Always removes the LISTEN_* variables from
 * `environment`, so that child processes do not claim the sockets.
 */
export function takeListenFds(environment: NodeJS.ProcessEnv, pid: number): readonly ListenFd[] {
  const count = Number(environment['LISTEN_FDS'] ?? '0');
  const names = (environment['LISTEN_FDNAMES'] ?? '').split(':');
  const isForThisProcess = Number(environment['LISTEN_PID'] ?? pid) === pid;
  for (const name of ['LISTEN_FDS', 'LISTEN_PID', 'LISTEN_FDNAMES']) {
    Reflect.deleteProperty(environment, name);
  }
  if (!isForThisProcess || !Number.isInteger(count) || count <= 0) return [];
  return Array.from({ length: count }, (_, i) => {
    const name = names[i] ?? '';
    // Treat the name "unknown" as no name, because systemd reports an unnamed socket that way
    // (sd_listen_fds_with_names(3)).
    const isNamed = name !== '' && name !== 'unknown';
    return { kind: 'fd', fd: SD_LISTEN_FDS_START + i, ...(isNamed && { name }) };
  });
}
