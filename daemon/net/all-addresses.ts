import { lookup } from 'node:dns/promises';
import { once } from 'node:events';
import type { Server } from 'node:net';

import { assert } from '../../core/base/assert.ts';
import { codeOf } from '../os/system-error.ts';

/** What a machine without IPv6 says of ::1, which its /etc/hosts may name all the same. */
const NOT_HERE: ReadonlySet<string | undefined> = new Set(['EADDRNOTAVAIL', 'EAFNOSUPPORT']);
/** Free ports that are tried until one is free on all addresses. */
const MOST_TRIES = 16;

/**
 * Listens on all addresses of a name, on one port: localhost is 127.0.0.1 and ::1, and clients take either. Port 0
 * takes one that is free on all of them. Fails with the system's error, which names the address.
 */
export async function listenOnAll<S extends Server>(
  host: string,
  port: number,
  make: () => S,
): Promise<readonly [S, ...S[]]> {
  const found = await lookup(host, { all: true });
  return listenOnAddresses([...new Set(found.map(({ address }) => address))], port, make);
}

export async function listenOnAddresses<S extends Server>(
  addresses: readonly string[],
  port: number,
  make: () => S,
): Promise<readonly [S, ...S[]]> {
  for (let tries = 1; ; tries += 1) {
    try {
      return await listenOnEach(addresses, port, make);
    } catch (error) {
      if (port !== 0 || codeOf(error) !== 'EADDRINUSE' || tries === MOST_TRIES) throw error;
    }
  }
}

async function listenOnEach<S extends Server>(
  addresses: readonly string[],
  port: number,
  make: () => S,
): Promise<readonly [S, ...S[]]> {
  const servers: S[] = [];
  let absent: unknown;
  try {
    for (const address of addresses) {
      const server = make();
      server.listen(servers[0] === undefined ? port : portOf(servers[0]), address);
      try {
        await once(server, 'listening');
        servers.push(server);
      } catch (error) {
        if (!NOT_HERE.has(codeOf(error))) throw error;
        absent = error;
      }
    }
    const [first, ...others] = servers;
    if (first === undefined) throw absent;
    return [first, ...others];
  } catch (error) {
    for (const server of servers) server.close();
    throw error;
  }
}

/** Of a TCP server that listens. */
export function portOf(server: Server): number {
  const bound = server.address();
  assert(bound !== null && typeof bound === 'object', 'a TCP listener without a port');
  return bound.port;
}
