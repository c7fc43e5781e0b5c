/**
 * Finds out whether an NBD server has closed a connection whose client process has died. Until the
 * server closes its end, it may still execute requests that the dead daemon had sent. A trace is
 * the name under which a connection appears in the kernel's socket tables. The daemon saves the
 * trace of each connection in a file (ledger.ts), and the next daemon passes the traces to this
 * module.
 *
 * The socket tables are those in /proc/net, which show only the network namespace in which this
 * process runs.
 */
import { isIPv4, type Socket } from 'node:net';

import { getSocketFd } from '../server/socket-handoff.ts';
import {
  formatTcpAddress,
  listTcpSockets,
  listUnixSockets,
  type SocketTable,
} from '../../host/os/socket-tables.ts';
import { systemCalls } from '../../host/os/syscalls.ts';

/** Identifies a connection in one of the socket tables (unix, tcp or tcp6). */
export interface SocketTrace {
  readonly table: SocketTable;
  /**
   * For a Unix socket, the path that the server has bound. For TCP, the local and the remote
   * address.
   */
  readonly name: string;
}

/**
 * The state of a dead process's connection: still open at the server, closed by the server, or not
 * visible in the tables.
 */
export type OrphanState = 'open' | 'closed by the server' | 'unobservable';

/** The state of a TCP socket that both ends have closed. */
const TCP_TIME_WAIT = '06';
/**
 * The states of the server's end of a Unix connection: accepted (SS_CONNECTED) and not yet accepted
 * (SS_CONNECTING).
 */
const UNIX_CONNECTED_STATES = ['03', '02'];
/**
 * The flag of a listening Unix socket. The flag is needed to exclude listeners, because some
 * systems show them in the state SS_CONNECTING.
 */
const SO_ACCEPTCON = '00010000';
/**
 * The reference count of a Unix socket whose peer has closed. A connected socket has three
 * references, one of which belongs to the peer.
 */
const REFCOUNT_PEER_CLOSED = '00000002';

/**
 * Returns the trace of a connected socket, or undefined if the socket is no longer connected. The
 * tables are not read, because their length grows with the number of connections on the host.
 */
export function traceSocket(socket: Socket): SocketTrace | undefined {
  const fd = getSocketFd(socket);
  if (fd === undefined) return undefined;
  const path = systemCalls().peerPath(fd);
  if (path !== undefined) return { table: 'unix', name: path };
  const { localAddress, localPort = 0, remoteAddress, remotePort = 0 } = socket;
  if (localAddress === undefined || remoteAddress === undefined) return undefined;
  const name = `${formatTcpAddress(localAddress, localPort)} ${formatTcpAddress(remoteAddress, remotePort)}`;
  return { table: isIPv4(remoteAddress) ? 'tcp' : 'tcp6', name };
}

/**
 * Returns the state of each connection in `traces`. The client process that made these connections
 * must have exited. Each table is read once.
 *
 * For Unix sockets, the table does not show which client a server-side socket belonged to. A
 * connection therefore counts as open while the server still holds any socket with that path whose
 * client is gone. Otherwise it counts as closed, or as unobservable if the whole table is empty.
 *
 * A TCP connection is closed in TIME_WAIT and open in any other state. It is unobservable if its
 * entry is missing or belongs to a live process.
 */
export function readOrphanStates(traces: readonly SocketTrace[]): readonly OrphanState[] {
  const needsTable = (table: SocketTable): boolean => traces.some((trace) => trace.table === table);
  const unix = needsTable('unix') ? listUnixSockets() : [];
  const orphaned = unix.filter(({ refCount, flags, state }) => {
    return (
      refCount === REFCOUNT_PEER_CLOSED &&
      flags !== SO_ACCEPTCON &&
      UNIX_CONNECTED_STATES.includes(state)
    );
  });
  const openPaths = new Set(orphaned.map(({ path }) => path));
  const tcp = (['tcp', 'tcp6'] as const).filter(needsTable).flatMap(listTcpSockets);
  const tcpByName = new Map(tcp.map(({ name, state, inode }) => [name, { state, inode }]));
  return traces.map(({ table, name }) => {
    if (table === 'unix') {
      if (unix.length === 0) return 'unobservable';
      return openPaths.has(name) ? 'open' : 'closed by the server';
    }
    const found = tcpByName.get(name);
    // Report the connection as unobservable unless the table lists it as an orphaned socket, which
    // has inode 0. After a reset there is no entry, and an entry with an inode belongs to another
    // process.
    if (found?.inode !== '0') return 'unobservable';
    return found.state === TCP_TIME_WAIT ? 'closed by the server' : 'open';
  });
}
