/**
 * The only way for the daemon to enter the kernel's nbd driver, apart from running nbd-client.
 *
 * Such a call may wait for the requests of an nbd device, and only this daemon can answer them. No call
 * therefore runs on a thread that serves I/O or makes connections, and none has a synchronous variant:
 *
 * - `nbd_set_size` (drivers/block/nbd.c) waits for all requests in Linux 6.12 and later. Meanwhile it holds the
 *   lock of `genl_rcv_msg` (net/netlink/genetlink.c), which every netlink request needs, even a family lookup.
 * - `queue_attr_store` (block/blk-sysfs.c) waits likewise, and holds a lock that `queue_attr_show` needs.
 *   Even reading a file in queue/ can therefore block.
 * - Opening /dev/nbdN may read its partition table, and closing it may write back its page cache.
 *
 * The other files in /sys/block/nbdN take no such lock, and nbd-sysfs.ts reads them directly.
 *
 * The calls run on libuv's pool, which the node engine needs to answer the requests, so their number is limited.
 * Netlink has a thread of its own outside that limit, because the other calls may be waiting for a reconnect.
 */
import { close, write } from 'node:fs';
import { open, readFile, writeFile } from 'node:fs/promises';
import { promisify } from 'node:util';
import { ERRNO } from '../../../core/base/errno.ts';
import { fallBackOn, isSystemError } from '../../../core/base/expected-errors.ts';
import { CallLimit, POOL_LIMITS } from '../../host/files/call-limit.ts';
import { AF, SOCK, systemCalls } from '../../host/os/syscalls.ts';
import {
  encodeGetFamily,
  encodeReconfigure,
  parseNetlinkReply,
  type NbdReconfigure,
  type NetlinkReply,
} from './netlink.ts';

const FILE_CALLS = POOL_LIMITS.get('nbd driver');
/** The kernel handles one netlink request at a time anyway. */
const NETLINK_CALLS = new CallLimit(1);

const NETLINK_GENERIC = 16;
/** Much larger than any reply to these requests. */
const REPLY_BUFFER_BYTES = 64 * 1024;

/**
 * Reconfigures a connected /dev/nbdN, after all earlier such calls. The descriptors in `change` must stay open
 * until the promise has settled. Returns 0 or a positive errno, such as EPERM without CAP_SYS_ADMIN, ENOENT if
 * the nbd module is not loaded, or EIO if the kernel's reply is missing.
 * @param confirm called right before the request is sent, because the wait may have been long, and the
 *   nbd device may even belong to another program by then. False cancels the request with ECANCELED.
 */
export type Reconfigure = (change: NbdReconfigure, confirm: () => boolean) => Promise<number>;

/** Implements `Reconfigure` with generic netlink. */
export const reconfigureNbd: Reconfigure = (change, confirm) =>
  NETLINK_CALLS.run(async () => {
    const fd = systemCalls().socket(AF.NETLINK, SOCK.RAW | SOCK.CLOEXEC, NETLINK_GENERIC);
    if (fd < 0) return -fd;
    try {
      const { errno, family } = await sendRequest(fd, encodeGetFamily('nbd'));
      if (family === undefined) return errno === undefined || errno === 0 ? ERRNO.EIO : errno;
      if (!confirm()) return ERRNO.ECANCELED;
      return (await sendRequest(fd, encodeReconfigure(family, change))).errno ?? ERRNO.EIO;
    } finally {
      await promisify(close)(fd);
    }
  });

/**
 * Sends one request and returns the reply, or the errno of a failure to send. A netlink socket without
 * an address sends to the kernel, which processes the request before write(2) returns (netlink_sendmsg).
 */
function sendRequest(fd: number, message: Uint8Array): Promise<NetlinkReply> {
  return new Promise((resolve) => {
    write(fd, message, (error) => {
      if (error === null) resolve(receiveReply(fd));
      else resolve({ errno: -(error.errno ?? -ERRNO.EIO), family: undefined });
    });
  });
}

/**
 * Reads datagrams without blocking until the acknowledgment arrives, and returns the acknowledgment's errno and
 * any family ID. The kernel answers a family lookup with two datagrams: the ID, and then the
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

/** An open /dev/nbdN. Both methods reject with Node's system error. */
export interface NbdFile {
  sync(): Promise<void>;
  close(): Promise<void>;
}

/**
 * Opens an nbd device with the `O_*` flags of open(2).
 * @throws Node's system error
 */
export async function openNbd(path: string, flags: number): Promise<NbdFile> {
  const file = await FILE_CALLS.run(() => open(path, flags));
  return {
    sync: () => FILE_CALLS.run(() => file.sync()),
    close: () => FILE_CALLS.run(() => file.close()),
  };
}

/**
 * Writes a setting of an nbd device to sysfs.
 * @throws Node's system error
 */
export function writeSetting(path: string, value: string): Promise<void> {
  return FILE_CALLS.run(() => writeFile(path, value));
}

/**
 * Returns the value of queue/`name` for each of `disks`, which are the sysfs directories of disks or
 * partitions. Omits the disks that have been disconnected. Use this for legs too, because a leg can be an nbd device.
 */
export async function readQueueSettings(
  disks: readonly string[],
  name: string,
): Promise<readonly number[]> {
  const read = (dir: string): Promise<string | null> =>
    FILE_CALLS.run(() => readFile(`${dir}/queue/${name}`, 'ascii')).catch(
      fallBackOn(isSystemError, null),
    );
  // A partition has no queue directory.
  const texts = await Promise.all(disks.map(async (dir) => (await read(dir)) ?? read(`${dir}/..`)));
  return texts.filter((text) => text !== null).map(Number);
}
