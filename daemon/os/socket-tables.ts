/*
 * Parses the kernel's socket tables in /proc/self/net, which list the sockets of this process's
 * network namespace. All fields are kept as the strings that the kernel prints.
 */

/** The name of a table file. */
import { readFileSync } from 'node:fs';

export type SocketTable = 'unix' | 'tcp' | 'tcp6';

/**
 * Returns the rows of a table without the heading, or no rows if the file is unreadable (tcp6
 * without IPv6).
 */
function readTableLines(table: SocketTable): readonly string[] {
  try {
    return readFileSync(`/proc/self/net/${table}`, 'utf8').split('\n').slice(1, -1);
  } catch {
    return [];
  }
}

export interface UnixSocket {
  readonly refCount: string;
  readonly flags: string;
  /** An SS_* value from linux/net.h, as two hexadecimal digits. */
  readonly state: string;
  readonly inode: string;
  /** The path as it was passed to bind(2), which may be relative. Empty for an unbound socket. */
  readonly path: string;
}

export interface TcpSocket {
  /** The local and remote addresses in the table's hexadecimal format, separated by a space. */
  readonly name: string;
  /** A TCP_* value from net/tcp_states.h, as two hexadecimal digits. */
  readonly state: string;
  /** The inode number, or `0` if no process has the socket open any longer. */
  readonly inode: string;
}

/** Returns the sockets in the IPv4 or IPv6 TCP table, or an empty list if it cannot be read. */
export function listTcpSockets(table: 'tcp' | 'tcp6'): readonly TcpSocket[] {
  return readTableLines(table).map((line) => {
    const [, local = '', peer = '', state = '', , , , , , inode = ''] = line.trim().split(/\s+/);
    return { name: `${local} ${peer}`, state, inode };
  });
}

/** Returns the Unix domain sockets, or an empty list if the table cannot be read. */
export function listUnixSockets(): readonly UnixSocket[] {
  return readTableLines('unix').map((line) => {
    // The path is the whole rest of the line, because it may contain spaces.
    const match = /^\S+ (\S+) \S+ (\S+) \S+ (\S+) +(\d+) ?(.*)$/.exec(line) ?? [];
    const [, refCount = '', flags = '', state = '', inode = '', path = ''] = match;
    return { refCount, flags, state, inode, path };
  });
}
