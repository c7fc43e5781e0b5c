/** The kernel's tables of sockets, /proc/net: those of the network namespace of who reads them. */
import { readFileSync } from 'node:fs';

export type SocketTable = 'unix' | 'tcp' | 'tcp6';

/** Without its heading; a kernel without IPv6 has no table of it. */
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
  /** SS_ of net.h, two digits. */
  readonly state: string;
  readonly inode: string;
  /** As it was bound, so perhaps relative; empty: it has none. */
  readonly path: string;
}

export interface TcpSocket {
  /** Both addresses, as they stand there. */
  readonly name: string;
  /** TCP_ of tcp_states.h, two digits. */
  readonly state: string;
  /** `0`: no process has it any more. */
  readonly inode: string;
}

export function listTcpSockets(table: 'tcp' | 'tcp6'): readonly TcpSocket[] {
  return readTableLines(table).map((line) => {
    const [, local = '', peer = '', state = '', , , , , , inode = ''] = line.trim().split(/\s+/);
    return { name: `${local} ${peer}`, state, inode };
  });
}

export function listUnixSockets(): readonly UnixSocket[] {
  return readTableLines('unix').map((line) => {
    // The path is all that follows: it may have spaces.
    const match = /^\S+ (\S+) \S+ (\S+) \S+ (\S+) +(\d+) ?(.*)$/.exec(line) ?? [];
    const [, refCount = '', flags = '', state = '', inode = '', path = ''] = match;
    return { refCount, flags, state, inode, path };
  });
}
