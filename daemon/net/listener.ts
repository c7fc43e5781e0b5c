import { once } from 'node:events';
import { chmodSync, fstatSync } from 'node:fs';
import { createServer, type Server, type Socket } from 'node:net';

import { ControlError } from '../../core/control/error.ts';
import { removeStaleSocket } from '../os/stale-socket.ts';
import { listUnixSockets } from '../os/socket-tables.ts';
import { systemCalls } from '../os/syscalls.ts';
import { getErrorCode, describeError } from '../os/system-error.ts';
import { formatAddress, type ListenAddress } from './address.ts';
import { listenOnHost, getBoundPort } from './all-addresses.ts';
import { getSocketFd } from './socket-handoff.ts';

/**
 * A client that has vanished without a word (a cut cable, a NAT that forgot it) holds its place until the kernel has
 * asked for it in vain: from a minute on, not from two hours. It asks for eleven more by Linux's defaults, so an idle
 * client outlives a switch that starts anew; Node's own option would give it ten seconds.
 */
const KEEP_IDLE_SECONDS = 60;

export interface Listener {
  /** As bound: port 0 has become the port taken. */
  readonly address: ListenAddress;
  /** Takes no more clients; a unix socket's file goes away. Those connected stay. */
  close(): void;
}

/** @throws ControlError address-in-use, io */
export async function listen(
  address: ListenAddress,
  accept: (socket: Socket, peer: string) => void,
): Promise<Listener> {
  if (address.kind === 'unix') await removeStaleSocket(address.path, 'NBD socket');
  const makeServer = (): Server => {
    // Half open: a client that only stops sending still gets its answers.
    const server = createServer({ allowHalfOpen: true, noDelay: true, keepAlive: true });
    return server.on('connection', (socket) => {
      const fd = getSocketFd(socket);
      if (socket.remoteFamily !== undefined && fd !== undefined) {
        systemCalls().setKeepIdle(fd, KEEP_IDLE_SECONDS);
      }
      accept(socket, formatPeer(socket));
    });
  };
  let servers: readonly [Server, ...Server[]];
  try {
    servers = await bindServers(address, makeServer);
  } catch (error) {
    throw toListenError(address, error);
  }
  if (address.kind === 'unix' && address.mode !== undefined) chmodSync(address.path, address.mode);
  // An accept that failed (EMFILE): the next one may do.
  for (const server of servers) server.on('error', () => undefined);
  return {
    address: getBoundAddress(servers[0], address),
    close: () => {
      for (const server of servers) server.close();
    },
  };
}

async function bindServers(
  address: ListenAddress,
  makeServer: () => Server,
): Promise<readonly [Server, ...Server[]]> {
  if (address.kind === 'tcp') return listenOnHost(address.host, address.port, makeServer);
  const server = makeServer();
  server.listen(address.kind === 'unix' ? { path: address.path } : { fd: address.fd });
  await once(server, 'listening');
  return [server];
}

function getBoundAddress(server: Server, requested: ListenAddress): ListenAddress {
  if (requested.kind === 'fd') return getFdAddress(server, requested);
  if (requested.kind !== 'tcp') return requested;
  return { kind: 'tcp', host: requested.host, port: getBoundPort(server) };
}

/** Where a socket listens that systemd has opened; `fd` when that cannot be told. */
function getFdAddress(server: Server, requested: ListenAddress & { kind: 'fd' }): ListenAddress {
  const bound = server.address();
  if (bound !== null && typeof bound === 'object') {
    return { kind: 'tcp', host: bound.address, port: bound.port };
  }
  const inode = String(fstatSync(requested.fd).ino);
  const path = listUnixSockets().find((socket) => socket.inode === inode)?.path;
  return path?.startsWith('/') === true ? { kind: 'unix', path } : requested;
}

/** One line for the user: where, and why not. */
function toListenError(address: ListenAddress, error: unknown): ControlError {
  const { address: at } = error as { address?: string };
  const which = address.kind !== 'tcp' || at === undefined || at === address.host ? '' : ` (${at})`;
  const where = formatAddress(address) + which;
  const code = getErrorCode(error) === 'EADDRINUSE' ? 'address-in-use' : 'io';
  return new ControlError(code, `cannot listen on ${where}: ${describeError(error)}`);
}

function formatPeer(socket: Socket): string {
  const { remoteAddress, remotePort } = socket;
  if (remoteAddress === undefined || remotePort === undefined) return 'unix';
  return formatAddress({ kind: 'tcp', host: remoteAddress, port: remotePort });
}
