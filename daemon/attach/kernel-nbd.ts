/**
 * Sends generic netlink requests to the kernel's nbd driver, for changes that nbd-client has no
 * option for: the dead-connection timeout (how long I/O waits while there is no live connection),
 * replacement sockets and a new size. netlink.ts encodes the messages.
 */
import { ERRNO } from '../../core/base/errno.ts';
import { AF, SOCK, systemCalls } from '../os/syscalls.ts';
import { encodeGetFamily, parseNetlinkReply, encodeReconfigure } from './netlink.ts';
import type { NetlinkReply, NbdReconfigure } from './netlink.ts';

const NETLINK_GENERIC = 16;
/** Much larger than any reply to these requests. */
const REPLY_BUFFER_BYTES = 64 * 1024;

/**
 * Reconfigures a connected /dev/nbdN synchronously, after looking up the ID of the "nbd" netlink
 * family. Returns 0 or a positive errno, such as EPERM without CAP_SYS_ADMIN, ENOENT if the nbd
 * module is not loaded, or EIO if the kernel's reply is missing.
 */
export function reconfigureNbd(change: NbdReconfigure): number {
  const { errno, family } = sendRequest(encodeGetFamily('nbd'));
  if (family === undefined) return errno === undefined || errno === 0 ? ERRNO.EIO : errno;
  return sendRequest(encodeReconfigure(family, change)).errno ?? ERRNO.EIO;
}

/**
 * Sends one request on a new netlink socket, closes the socket and returns the reply. A failure to
 * create the socket or to send is returned in the reply's `errno`. Reading does not block, because
 * the kernel processes a generic netlink request before sendto returns.
 */
function sendRequest(message: Uint8Array): NetlinkReply {
  const calls = systemCalls();
  const fd = calls.socket(AF.NETLINK, SOCK.RAW | SOCK.CLOEXEC, NETLINK_GENERIC);
  if (fd < 0) return { errno: -fd, family: undefined };
  try {
    const sent = calls.sendTo(fd, message, KERNEL_SOCKADDR);
    if (sent < 0) return { errno: -sent, family: undefined };
    return receiveReply(fd);
  } finally {
    calls.close(fd);
  }
}

/**
 * Reads datagrams until the acknowledgment arrives, and returns the acknowledgment's errno and any
 * family ID. The kernel answers a family lookup with two datagrams: the ID, and then the
 * acknowledgment. `errno` is undefined if no acknowledgment could be read.
 */
function receiveReply(fd: number): NetlinkReply {
  let errno: number | undefined;
  let family: number | undefined;
  const bytes = new Uint8Array(REPLY_BUFFER_BYTES);
  while (errno === undefined) {
    const length = systemCalls().receive(fd, bytes);
    if (length <= 0) break;
    const reply = parseNetlinkReply(bytes.subarray(0, length));
    errno = reply.errno;
    family = reply.family ?? family;
  }
  return { errno, family };
}

/** The kernel's `struct sockaddr_nl`: the address family, followed by zeros. */
const KERNEL_SOCKADDR = new Uint8Array(12);
KERNEL_SOCKADDR[0] = AF.NETLINK;
