/**
 * Encodes generic netlink requests to the kernel's nbd driver (linux/nbd-netlink.h), for changes that
 * nbd-client has no option for: the dead-connection timeout, replacement sockets and a new size.
 * Netlink uses the host's byte order, and this module assumes little-endian, because dmiod supports
 * no big-endian machine. driver.ts sends the requests.
 */

/** Constants from linux/netlink.h and linux/genetlink.h. */
const NLMSG_ERROR = 2;
const NLM_F_REQUEST = 1;
const NLM_F_ACK = 4;
const GENL_ID_CTRL = 16;
const CTRL_CMD_GETFAMILY = 3;
const CTRL_ATTR = { FAMILY_ID: 1, FAMILY_NAME: 2 } as const;
const NLA_F_NESTED = 0x8000;
const NLA_TYPE_MASK = 0x3fff;

const NLMSG_HDRLEN = 16;
const GENL_HDRLEN = 4;
const NLA_HDRLEN = 4;

const NBD_CMD_RECONFIGURE = 3;
const NBD_GENL_VERSION = 1;
const NBD_ATTR = { INDEX: 1, SIZE_BYTES: 2, TIMEOUT: 4, SOCKETS: 7, DEAD_CONN_TIMEOUT: 8 } as const;
const NBD_SOCK_ITEM = 1;
const NBD_SOCK_FD = 1;

/** The settings that NBD_CMD_RECONFIGURE can change. Omitted settings keep their values. */
export interface NbdReconfigure {
  /** The N of /dev/nbdN. */
  readonly index: number;
  /**
   * The request timeout. The kernel resends a request on another connection if it gets no reply
   * within this time.
   */
  readonly timeoutSeconds?: number;
  /**
   * The dead-connection timeout. While the device has no live connection, requests wait this long
   * for a new one and then fail.
   */
  readonly deadSeconds?: number;
  /** The new size of the device. Users of the device learn of the change through a udev event. */
  readonly sizeBytes?: number;
  /**
   * Descriptors of sockets that have completed the NBD handshake. Each one replaces one dead
   * connection.
   */
  readonly sockets?: readonly number[];
}

export function encodeGetFamily(name: string): Uint8Array {
  const attribute = encodeAttribute(CTRL_ATTR.FAMILY_NAME, Buffer.from(`${name}\0`));
  return encodeMessage(GENL_ID_CTRL, CTRL_CMD_GETFAMILY, 1, [attribute]);
}

/** Encodes NBD_CMD_RECONFIGURE. `family` is the ID of the "nbd" family. */
export function encodeReconfigure(family: number, change: NbdReconfigure): Uint8Array {
  const { index, sizeBytes, timeoutSeconds, deadSeconds, sockets } = change;
  const attributes = [encodeAttribute(NBD_ATTR.INDEX, u32(index))];
  if (sizeBytes !== undefined)
    attributes.push(encodeAttribute(NBD_ATTR.SIZE_BYTES, u64(sizeBytes)));
  if (timeoutSeconds !== undefined) {
    attributes.push(encodeAttribute(NBD_ATTR.TIMEOUT, u64(timeoutSeconds)));
  }
  if (deadSeconds !== undefined) {
    attributes.push(encodeAttribute(NBD_ATTR.DEAD_CONN_TIMEOUT, u64(deadSeconds)));
  }
  if (sockets !== undefined && sockets.length > 0) {
    const items = sockets.map((fd) =>
      encodeAttribute(NBD_SOCK_ITEM | NLA_F_NESTED, encodeAttribute(NBD_SOCK_FD, u32(fd))),
    );
    attributes.push(encodeAttribute(NBD_ATTR.SOCKETS | NLA_F_NESTED, Buffer.concat(items)));
  }
  return encodeMessage(family, NBD_CMD_RECONFIGURE, NBD_GENL_VERSION, attributes);
}

/**
 * A decoded reply. `errno` is 0 for success, positive for an error, and undefined if the reply
 * contains no acknowledgment. `family` is set only in a reply to CTRL_CMD_GETFAMILY.
 */
export interface NetlinkReply {
  readonly errno: number | undefined;
  readonly family: number | undefined;
}

/**
 * Decodes all messages in one datagram from the kernel, and returns the errno of the acknowledgment
 * and the family ID, if present. Other messages are ignored, and decoding stops at a truncated
 * message.
 */
export function parseNetlinkReply(bytes: Uint8Array): NetlinkReply {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  let errno: number | undefined;
  let family: number | undefined;
  for (let offset = 0; offset + NLMSG_HDRLEN <= bytes.length;) {
    const length = view.getUint32(offset, true);
    if (length < NLMSG_HDRLEN || offset + length > bytes.length) break;
    const type = view.getUint16(offset + 4, true);
    if (type === NLMSG_ERROR) errno = Math.abs(view.getInt32(offset + NLMSG_HDRLEN, true));
    else if (type === GENL_ID_CTRL) family = parseFamilyId(view, offset, offset + length) ?? family;
    offset += nlaAlign(length);
  }
  return { errno, family };
}

function parseFamilyId(view: DataView, start: number, end: number): number | undefined {
  for (let offset = start + NLMSG_HDRLEN + GENL_HDRLEN; offset + NLA_HDRLEN <= end;) {
    const length = view.getUint16(offset, true);
    if (length < NLA_HDRLEN || offset + length > end) return undefined;
    const type = view.getUint16(offset + 2, true) & NLA_TYPE_MASK;
    if (type === CTRL_ATTR.FAMILY_ID) return view.getUint16(offset + NLA_HDRLEN, true);
    offset += nlaAlign(length);
  }
  return undefined;
}

/**
 * Encodes a request that asks for an acknowledgment: `struct nlmsghdr` with sequence number 1,
 * `struct genlmsghdr`, and the attributes.
 */
function encodeMessage(
  type: number,
  command: number,
  version: number,
  attributes: readonly Uint8Array[],
): Uint8Array {
  const body = Buffer.concat(attributes);
  const message = Buffer.alloc(NLMSG_HDRLEN + GENL_HDRLEN + body.length);
  message.writeUInt32LE(message.length, 0);
  message.writeUInt16LE(type, 4);
  message.writeUInt16LE(NLM_F_REQUEST | NLM_F_ACK, 6);
  message.writeUInt32LE(1, 8);
  message.writeUInt8(command, NLMSG_HDRLEN);
  message.writeUInt8(version, NLMSG_HDRLEN + 1);
  body.copy(message, NLMSG_HDRLEN + GENL_HDRLEN);
  return message;
}

function encodeAttribute(type: number, data: Uint8Array): Buffer {
  const attribute = Buffer.alloc(nlaAlign(NLA_HDRLEN + data.length));
  attribute.writeUInt16LE(NLA_HDRLEN + data.length, 0);
  attribute.writeUInt16LE(type, 2);
  attribute.set(data, NLA_HDRLEN);
  return attribute;
}

function nlaAlign(length: number): number {
  return (length + 3) & ~3;
}

function u32(value: number): Buffer {
  const bytes = Buffer.alloc(4);
  bytes.writeUInt32LE(value);
  return bytes;
}

function u64(value: number): Buffer {
  const bytes = Buffer.alloc(8);
  bytes.writeBigUInt64LE(BigInt(value));
  return bytes;
}
