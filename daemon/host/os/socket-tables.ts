/*
 * Parses the kernel's socket tables in /proc/self/net, which list the sockets of this process's
 * network namespace. All fields are kept as the strings that the kernel prints.
 */

import { readFileSync } from 'node:fs';
import { isIPv4 } from 'node:net';
import { isSystemError } from '../../../core/base/expected-errors.ts';

export type SocketTable = 'unix' | 'tcp' | 'tcp6';

/**
 * Returns the rows of a table without the heading, or no rows if the file is unreadable (tcp6
 * without IPv6).
 */
function readTableLines(table: SocketTable): readonly string[] {
  try {
    return readFileSync(`/proc/self/net/${table}`, 'utf8').split('\n').slice(1, -1);
  } catch (error) {
    if (!isSystemError(error)) throw error;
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
  readonly uid: string;
  /** The inode number, or `0` if no process has the socket open any longer. */
  readonly inode: string;
}

/**
 * Formats an IP address and a port as the TCP tables do, which print each 32-bit word of the address
 * in the byte order of this machine. On x86, 127.0.0.1 and port 10809 yield `0100007F:2A39`.
 */
export function formatTcpAddress(address: string, port: number): string {
  const bytes = isIPv4(address) ? address.split('.').map(Number) : parseIpv6(address);
  const toHex = (value: number, digits: number): string =>
    value.toString(16).toUpperCase().padStart(digits, '0');
  const words = Array.from(new Uint32Array(Uint8Array.from(bytes).buffer), (word) =>
    toHex(word, 8),
  );
  return `${words.join('')}:${toHex(port, 4)}`;
}

function parseIpv6(address: string): readonly number[] {
  // The URL parser converts an embedded IPv4 address to hexadecimal groups.
  const canonical = new URL(`http://[${address.replace(/%.*/, '')}]`).hostname.slice(1, -1);
  const [head = [], tail = []] = canonical.split('::').map((part) => part.match(/\w+/g) ?? []);
  const groups = [...head, ...Array<string>(8 - head.length - tail.length).fill('0'), ...tail];
  return groups.map((group) => parseInt(group, 16)).flatMap((value) => [value >> 8, value & 0xff]);
}

/** Returns the sockets in the IPv4 or IPv6 TCP table, or an empty list if it cannot be read. */
export function listTcpSockets(table: 'tcp' | 'tcp6'): readonly TcpSocket[] {
  return readTableLines(table).map((line) => {
    const [, local = '', peer = '', state = '', , , , uid = '', , inode = ''] = line
      .trim()
      .split(/\s+/);
    return { name: `${local} ${peer}`, state, uid, inode };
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
