import { once } from 'node:events';
import { chmodSync, fstatSync } from 'node:fs';
import { createServer, type Server, type Socket } from 'node:net';

import { ControlError } from '../../core/control/error.ts';
import { clearStaleSocket } from '../os/stale-socket.ts';
import { unixSockets } from '../os/socket-tables.ts';
import { systemCalls } from '../os/syscalls.ts';
import { codeOf, reasonOf } from '../os/system-error.ts';
import { addressText, type ListenAddress } from './address.ts';
import { listenOnAll, portOf } from './all-addresses.ts';
import { fdOf } from './socket-handoff.ts';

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
  if (address.kind === 'unix') await clearStaleSocket(address.path, 'NBD socket');
  const make = (): Server => {
    // Half open: a client that only stops sending still gets its answers.
    const server = createServer({ allowHalfOpen: true, noDelay: true, keepAlive: true });
    return server.on('connection', (socket) => {
      const fd = fdOf(socket);
      if (socket.remoteFamily !== undefined && fd !== undefined) {
        systemCalls().setKeepIdle(fd, KEEP_IDLE_SECONDS);
      }
      accept(socket, peerOf(socket));
    });
  };
  let servers: readonly [Server, ...Server[]];
  try {
    servers = await listening(address, make);
  } catch (error) {
    throw listenError(address, error);
  }
  if (address.kind === 'unix' && address.mode !== undefined) chmodSync(address.path, address.mode);
  // An accept that failed (EMFILE): the next one may do.
  for (const server of servers) server.on('error', () => undefined);
  return {
    address: boundAddress(servers[0], address),
    close: () => {
      for (const server of servers) server.close();
    },
  };
}

async function listening(
  address: ListenAddress,
  make: () => Server,
): Promise<readonly [Server, ...Server[]]> {
  if (address.kind === 'tcp') return listenOnAll(address.host, address.port, make);
  const server = make();
  server.listen(address.kind === 'unix' ? { path: address.path } : { fd: address.fd });
  await once(server, 'listening');
  return [server];
}

function boundAddress(server: Server, asked: ListenAddress): ListenAddress {
  if (asked.kind === 'fd') return addressOfFd(server, asked);
  if (asked.kind !== 'tcp') return asked;
  return { kind: 'tcp', host: asked.host, port: portOf(server) };
}

/** Where a socket listens that systemd has opened; `fd` when that cannot be told. */
function addressOfFd(server: Server, asked: ListenAddress & { kind: 'fd' }): ListenAddress {
  const bound = server.address();
  if (bound !== null && typeof bound === 'object') {
    return { kind: 'tcp', host: bound.address, port: bound.port };
  }
  const inode = String(fstatSync(asked.fd).ino);
  const path = unixSockets().find((socket) => socket.inode === inode)?.path;
  return path?.startsWith('/') === true ? { kind: 'unix', path } : asked;
}

/** One line for the user: where, and why not. */
function listenError(address: ListenAddress, error: unknown): ControlError {
  const { address: at } = error as { address?: string };
  const which = address.kind !== 'tcp' || at === undefined || at === address.host ? '' : ` (${at})`;
  const where = addressText(address) + which;
  const code = codeOf(error) === 'EADDRINUSE' ? 'address-in-use' : 'io';
  return new ControlError(code, `cannot listen on ${where}: ${reasonOf(error)}`);
}

function peerOf(socket: Socket): string {
  const { remoteAddress, remotePort } = socket;
  if (remoteAddress === undefined || remotePort === undefined) return 'unix';
  return addressText({ kind: 'tcp', host: remoteAddress, port: remotePort });
}
