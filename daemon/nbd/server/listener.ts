/*
 * Opens a listening socket (Unix, TCP, or inherited from systemd) for the NBD server and passes
 * each accepted connection to a callback.
 */

import { once } from 'node:events';
import { fstatSync } from 'node:fs';
import { createServer, type Server, type Socket } from 'node:net';

import { ControlError } from '../../../core/control/error.ts';
import { removeStaleSocket, LISTEN_BACKLOG, listenWithMode } from './unix-socket.ts';
import { listUnixSockets } from '../../host/os/socket-tables.ts';
import { systemCalls } from '../../host/os/syscalls.ts';
import { getErrorCode, describeError } from '../../host/os/system-error.ts';
import { formatAddress, type ListenAddress } from './address.ts';
import { listenOnHost, getBoundPort } from './all-addresses.ts';
import { getSocketFd } from './socket-handoff.ts';
import { setTimeout as sleep } from 'node:timers/promises';
import type { Log } from '../../../core/base/ports.ts';
import { withTimeout } from '../../host/os/timing.ts';

/**
 * The idle time before TCP keepalive probes start. A client that vanishes without closing its
 * connection (a cut cable, an expired NAT entry) counts toward the connection limit until the
 * probes fail, and the kernel's default idle time is two hours.
 *
 * Only the idle time is changed. With Linux's defaults the probes continue for another eleven
 * minutes, so an idle client survives the reboot of a network switch. Node's own keepalive delay
 * option would shorten the probing to ten seconds.
 */
const KEEP_IDLE_SECONDS = 60;

export interface Listener {
  /**
   * The address as bound. If port 0 was requested, this contains the port that the kernel chose.
   */
  readonly address: ListenAddress;
  /**
   * Stops accepting clients and removes the file of a Unix socket. Existing connections stay open.
   */
  close(): void;
}

/**
 * Listens on `address` and calls `accept` for each connection. `peer` names the client in log
 * messages: `IP:PORT`, or "unix". For a Unix socket, the parent directory is created and a stale
 * socket file is removed first. TCP connections get TCP_NODELAY and keepalive. Errors from
 * accept(2) are ignored.
 * @throws ControlError with code `address-in-use` if the address is taken, or `io` for any other
 *   failure.
 */
export async function listen(
  address: ListenAddress,
  accept: (socket: Socket, peer: string) => void,
): Promise<Listener> {
  if (address.kind === 'unix') await removeStaleSocket(address.path, 'NBD socket');
  const makeServer = (): Server => {
    // Allow half-open connections, so that a client that shuts down its sending side still receives
    // its replies.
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
  // Ignore a failed accept (for example EMFILE), because the next one may succeed.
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
  if (address.kind === 'unix' && address.mode !== undefined) {
    await listenWithMode(server, address.path, address.mode);
  } else {
    const target = address.kind === 'unix' ? { path: address.path } : { fd: address.fd };
    server.listen(target, LISTEN_BACKLOG);
    await once(server, 'listening');
  }
  return [server];
}

function getBoundAddress(server: Server, requested: ListenAddress): ListenAddress {
  if (requested.kind === 'fd') return getFdAddress(server, requested);
  if (requested.kind !== 'tcp') return requested;
  return { kind: 'tcp', host: requested.host, port: getBoundPort(server) };
}

function getFdAddress(server: Server, requested: ListenAddress & { kind: 'fd' }): ListenAddress {
  const bound = server.address();
  if (bound !== null && typeof bound === 'object') {
    return { kind: 'tcp', host: bound.address, port: bound.port };
  }
  const inode = String(fstatSync(requested.fd).ino);
  const path = listUnixSockets().find((socket) => socket.inode === inode)?.path;
  return path?.startsWith('/') === true ? { kind: 'unix', path } : requested;
}

function toListenError(address: ListenAddress, error: unknown): ControlError {
  const { address: at } = error as { address?: string };
  const which = address.kind !== 'tcp' || at === undefined || at === address.host ? '' : ` (${at})`;
  const where = formatAddress(address) + which;
  const code = getErrorCode(error) === 'EADDRINUSE' ? 'address-in-use' : 'io';
  const message = `cannot listen on ${where}: ${describeError(error)}`;
  return Object.assign(new ControlError(code, message), { cause: error });
}

function formatPeer(socket: Socket): string {
  const { remoteAddress, remotePort } = socket;
  if (remoteAddress === undefined || remotePort === undefined) return 'unix';
  return formatAddress({ kind: 'tcp', host: remoteAddress, port: remotePort });
}

// Opens a listener whose IP address or host name may only become available later. At boot, the daemon
// starts before the network, and local storage must not depend on it.

const RETRY_MS = 1000;
/** The longest time that startup waits for the first attempt, which may involve a name server. */
const FIRST_ATTEMPT_MS = 3000;
const LATE_ADDRESS_CODES = new Set(['EADDRNOTAVAIL', 'ENODEV', 'ENOTFOUND', 'EAI_AGAIN']);

/**
 * Calls `open`. If the host does not have the address yet, or cannot resolve its name, logs a warning
 * and resolves, and keeps trying in the background until `signal` is aborted.
 * @param open fails with an error whose `cause` is the system error
 * @throws any other error of the first attempt, such as an address that is in use
 */
export async function listenWhenAvailable(
  open: () => Promise<void>,
  log: Log,
  signal: AbortSignal,
): Promise<void> {
  const first = open();
  await withTimeout(first, FIRST_ATTEMPT_MS).catch((error: unknown) => {
    const code = error instanceof Error ? getErrorCode(error.cause) : undefined;
    if (!LATE_ADDRESS_CODES.has(code ?? '')) throw error;
  });
  const retry = async (): Promise<void> => {
    let logged = '';
    for (let attempt = first; ; attempt = open()) {
      const failure = await attempt.then(() => null, describeError);
      if (failure === null) return;
      if (failure !== logged) log.warn({}, `${failure}; trying again every second`);
      logged = failure;
      await sleep(RETRY_MS, undefined, { ref: false });
      if (signal.aborted) return;
    }
  };
  void retry();
}
