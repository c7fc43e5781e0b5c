/*
 * Opens TCP listeners for a host name, one for each IP address to which the name resolves, all with
 * the same port number. For example, "localhost" can resolve to both 127.0.0.1 and ::1, and a
 * client may connect to either. Node's own `listen` would bind only the first.
 */

import { lookup } from 'node:dns/promises';
import { once } from 'node:events';
import type { Server } from 'node:net';

import { assert } from '../../../core/base/assert.ts';
import { getErrorCode } from '../../host/os/system-error.ts';
import { LISTEN_BACKLOG } from './unix-socket.ts';

/**
 * Errors which mean that this machine does not have the address. Such addresses are skipped,
 * because /etc/hosts may list ::1 even on a machine without IPv6.
 */
const ADDRESS_UNAVAILABLE_CODES: ReadonlySet<string | undefined> = new Set([
  'EADDRNOTAVAIL',
  'EAFNOSUPPORT',
]);
/** For port 0, the maximum number of attempts to find a port that is free on all addresses. */
const MAX_PORT_TRIES = 16;

/**
 * Resolves `host` and returns one listening server per available address. Port 0 selects a port
 * that is free on all of the addresses.
 * @throws the system error of the name lookup or of the bind. A bind error names the address.
 */
export async function listenOnHost<S extends Server>(
  host: string,
  port: number,
  makeServer: () => S,
): Promise<readonly [S, ...S[]]> {
  const resolved = await lookup(host, { all: true });
  return listenOnAddresses([...new Set(resolved.map(({ address }) => address))], port, makeServer);
}

/**
 * Returns one listening server per available address. With port 0, the kernel picks the port for
 * the first address, and the function starts over if that port is in use on another address.
 */
export async function listenOnAddresses<S extends Server>(
  addresses: readonly string[],
  port: number,
  makeServer: () => S,
): Promise<readonly [S, ...S[]]> {
  for (let tries = 1; ; tries += 1) {
    try {
      return await tryListenOnce(addresses, port, makeServer);
    } catch (error) {
      if (port !== 0 || getErrorCode(error) !== 'EADDRINUSE' || tries === MAX_PORT_TRIES)
        throw error;
    }
  }
}

async function tryListenOnce<S extends Server>(
  addresses: readonly string[],
  port: number,
  makeServer: () => S,
): Promise<readonly [S, ...S[]]> {
  const servers: S[] = [];
  let unavailableError: unknown;
  try {
    for (const address of addresses) {
      const server = makeServer();
      server.listen(
        servers[0] === undefined ? port : getBoundPort(servers[0]),
        address,
        LISTEN_BACKLOG,
      );
      try {
        await once(server, 'listening');
        servers.push(server);
      } catch (error) {
        if (!ADDRESS_UNAVAILABLE_CODES.has(getErrorCode(error))) throw error;
        unavailableError = error;
      }
    }
    const [first, ...others] = servers;
    if (first === undefined) throw unavailableError;
    return [first, ...others];
  } catch (error) {
    for (const server of servers) server.close();
    throw error;
  }
}

export function getBoundPort(server: Server): number {
  const bound = server.address();
  assert(bound !== null && typeof bound === 'object', 'a TCP listener without a port');
  return bound.port;
}
