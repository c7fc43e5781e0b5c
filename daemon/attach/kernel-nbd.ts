/** The kernel's nbd client, spoken to by netlink: what nbd-client has no option for. */
import { ERRNO } from '../../core/base/errno.ts';
import { AF, SOCK, systemCalls } from '../os/syscalls.ts';
import { encodeGetFamily, parseNetlinkReply, encodeReconfigure } from './netlink.ts';
import type { NetlinkReply, NbdReconfigure } from './netlink.ts';

const NETLINK_GENERIC = 16;
/** Far more than any answer to these requests. */
const REPLY_BUFFER_BYTES = 64 * 1024;

/** Changes a connected /dev/nbdN; 0, or an errno (EPERM: no CAP_SYS_ADMIN; ENOENT: no module). */
export function reconfigureNbd(change: NbdReconfigure): number {
  const { errno, family } = sendRequest(encodeGetFamily('nbd'));
  if (family === undefined) return errno === undefined || errno === 0 ? ERRNO.EIO : errno;
  return sendRequest(encodeReconfigure(family, change)).errno ?? ERRNO.EIO;
}

/** Generic netlink is answered before sendto returns. */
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

/** A request that asks for data gets the data and the acknowledgement in two datagrams. */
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

/** sockaddr_nl of the kernel: family, then zeros. */
const KERNEL_SOCKADDR = new Uint8Array(12);
KERNEL_SOCKADDR[0] = AF.NETLINK;
