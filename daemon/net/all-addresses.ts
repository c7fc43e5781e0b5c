import { lookup } from 'node:dns/promises';
import { once } from 'node:events';
import type { Server } from 'node:net';

import { assert } from '../../core/base/assert.ts';
import { getErrorCode } from '../os/system-error.ts';

/** What a machine without IPv6 says of ::1, which its /etc/hosts may name all the same. */
const ADDRESS_UNAVAILABLE_CODES: ReadonlySet<string | undefined> = new Set([
  'EADDRNOTAVAIL',
  'EAFNOSUPPORT',
]);
/** Free ports that are tried until one is free on all addresses. */
const MAX_PORT_TRIES = 16;

/**
 * Listens on all addresses of a name, on one port: localhost is 127.0.0.1 and ::1, and clients take either. Port 0
 * takes one that is free on all of them. Fails with the system's error, which names the address.
 */
export async function listenOnHost<S extends Server>(
  host: string,
  port: number,
  makeServer: () => S,
): Promise<readonly [S, ...S[]]> {
  const resolved = await lookup(host, { all: true });
  return listenOnAddresses([...new Set(resolved.map(({ address }) => address))], port, makeServer);
}

export async function listenOnAddresses<S extends Server>(
  addresses: readonly string[],
  port: number,
  makeServer: () => S,
): Promise<readonly [S, ...S[]]> {
  for (let tries = 1; ; tries += 1) {
    try {
      return await listenOnEach(addresses, port, makeServer);
    } catch (error) {
      if (port !== 0 || getErrorCode(error) !== 'EADDRINUSE' || tries === MAX_PORT_TRIES)
        throw error;
    }
  }
}

async function listenOnEach<S extends Server>(
  addresses: readonly string[],
  port: number,
  makeServer: () => S,
): Promise<readonly [S, ...S[]]> {
  const servers: S[] = [];
  let unavailableError: unknown;
  try {
    for (const address of addresses) {
      const server = makeServer();
      server.listen(servers[0] === undefined ? port : getBoundPort(servers[0]), address);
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

/** Of a TCP server that listens. */
export function getBoundPort(server: Server): number {
  const bound = server.address();
  assert(bound !== null && typeof bound === 'object', 'a TCP listener without a port');
  return bound.port;
}
