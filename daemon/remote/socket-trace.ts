/**
 * What the kernel still shows of a connection when the process that had it is dead: a server that has not closed its
 * end may be at work on what had been sent. From /proc/net, which shows the network namespace of who reads it.
 */
import { fstatSync } from 'node:fs';

import { listTcpSockets, listUnixSockets, type SocketTable } from '../os/socket-tables.ts';
import { systemCalls } from '../os/syscalls.ts';

/** A connection as its table names it. */
export interface SocketTrace {
  readonly table: SocketTable;
  /** Of a unix socket the path that its server has bound, else both addresses. */
  readonly name: string;
}

export type OrphanState = 'under way' | 'closed by the server' | 'out of sight';

/** State of a TCP socket that both ends have closed. */
const TCP_TIME_WAIT = '06';
/** States of a server's end of a unix socket: accepted, and still to be. */
const UNIX_CONNECTED_STATES = ['03', '02'];
/** Of a unix socket that listens, which has the second of these states for some. */
const SO_ACCEPTCON = '00010000';
/** References to a connected unix socket: its other end has one of three. */
const REFCOUNT_PEER_CLOSED = '00000002';

/** Undefined: it is not connected any more. */
export function traceSocket(fd: number): SocketTrace | undefined {
  const path = systemCalls().peerPath(fd);
  if (path !== undefined) return { table: 'unix', name: path };
  const inode = String(fstatSync(fd).ino);
  for (const table of ['tcp', 'tcp6'] as const) {
    const found = listTcpSockets(table).find((socket) => socket.inode === inode);
    if (found !== undefined) return { table, name: found.name };
  }
  return undefined;
}

/** Of connections whose process has ended: each table is read once. */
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
      if (unix.length === 0) return 'out of sight';
      return openPaths.has(name) ? 'under way' : 'closed by the server';
    }
    const found = tcpByName.get(name);
    // After a reset there is none; one with an inode is another process's.
    if (found?.inode !== '0') return 'out of sight';
    return found.state === TCP_TIME_WAIT ? 'closed by the server' : 'under way';
  });
}
