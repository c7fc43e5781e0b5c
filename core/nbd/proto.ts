/**
 * The constants of the NBD protocol, and the limits that dmiod applies to its peers.
 *
 * Groups and names follow the specification (doc/proto.md in NetworkBlockDevice/nbd), without the
 * NBD_ prefix. Quoted names are sections of that document. Unsupported features, such as the
 * experimental RESIZE, are included so that log messages can name whatever a peer sends. README.md
 * in this directory lists the supported features.
 */

// Magic numbers. The 64-bit magics are split into two u32, because a JavaScript number has only 53
// bits.

/** The ASCII string "NBDMAGIC". */
export const MAGIC = { HIGH: 0x4e42444d, LOW: 0x41474943 } as const;
/** The ASCII string "IHAVEOPT". */
export const OPTION_MAGIC = { HIGH: 0x49484156, LOW: 0x454f5054 } as const;
export const OPTION_REPLY_MAGIC = { HIGH: 0x0003e889, LOW: 0x045565a9 } as const;
export const REQUEST_MAGIC = 0x25609513;
export const SIMPLE_REPLY_MAGIC = 0x67446698;
export const STRUCTURED_REPLY_MAGIC = 0x668e33ef;
export const EXTENDED_REQUEST_MAGIC = 0x21e41c71;
export const EXTENDED_REPLY_MAGIC = 0x6e8a278c;

/** "Handshake flags" (u16), which the server sends in its greeting. */
export const HANDSHAKE_FLAG = { FIXED_NEWSTYLE: 1 << 0, NO_ZEROES: 1 << 1 } as const;

/** "Client flags" (u32). */
export const CLIENT_FLAG = { FIXED_NEWSTYLE: 1 << 0, NO_ZEROES: 1 << 1 } as const;

/** "Transmission flags" (u16). */
export const TRANSMISSION_FLAG = {
  HAS_FLAGS: 1 << 0,
  READ_ONLY: 1 << 1,
  SEND_FLUSH: 1 << 2,
  SEND_FUA: 1 << 3,
  ROTATIONAL: 1 << 4,
  SEND_TRIM: 1 << 5,
  SEND_WRITE_ZEROES: 1 << 6,
  SEND_DF: 1 << 7,
  CAN_MULTI_CONN: 1 << 8,
  SEND_RESIZE: 1 << 9,
  SEND_CACHE: 1 << 10,
  SEND_FAST_ZERO: 1 << 11,
  BLOCK_STATUS_PAYLOAD: 1 << 12,
} as const;

/** "Option types" (u32). */
export const OPTION = {
  EXPORT_NAME: 1,
  ABORT: 2,
  LIST: 3,
  PEEK_EXPORT: 4,
  STARTTLS: 5,
  INFO: 6,
  GO: 7,
  STRUCTURED_REPLY: 8,
  LIST_META_CONTEXT: 9,
  SET_META_CONTEXT: 10,
  EXTENDED_HEADERS: 11,
  /**
   * A dmiod extension with which a mirror identifies itself (writer.ts). The value is ASCII "DMIO".
   */
  WRITER: 0x444d494f,
  /** A dmiod extension for forwarding and moves (core/handover). The value is ASCII "DMHO". */
  HANDOVER: 0x444d484f,
} as const;

const REPLY_ERROR = 0x80000000;

/** "Option reply types" (u32); errors have the top bit set. */
export const REPLY = {
  ACK: 1,
  SERVER: 2,
  INFO: 3,
  META_CONTEXT: 4,
  /** A dmiod extension: one piece of the answer to HANDOVER. An ACK follows the last piece. */
  HANDOVER: 0x444d04,
  ERR_UNSUP: REPLY_ERROR + 1,
  ERR_POLICY: REPLY_ERROR + 2,
  ERR_INVALID: REPLY_ERROR + 3,
  ERR_PLATFORM: REPLY_ERROR + 4,
  ERR_TLS_REQD: REPLY_ERROR + 5,
  ERR_UNKNOWN: REPLY_ERROR + 6,
  ERR_SHUTDOWN: REPLY_ERROR + 7,
  ERR_BLOCK_SIZE_REQD: REPLY_ERROR + 8,
  ERR_TOO_BIG: REPLY_ERROR + 9,
  ERR_EXT_HEADER_REQD: REPLY_ERROR + 10,
  /** A dmiod extension, sent only after WRITER. A newer writer owns the export. */
  ERR_TAKEN_OVER: REPLY_ERROR + 0x444d01,
  /**
   * A dmiod extension, sent only after WRITER. A takeover is in progress, so the client should
   * retry.
   */
  ERR_NOT_YET: REPLY_ERROR + 0x444d02,
  /**
   * A dmiod extension, sent only after WRITER. Another activation of the same writer is still
   * connected.
   */
  ERR_DUPLICATE_WRITER: REPLY_ERROR + 0x444d03,
  /** A dmiod extension that confirms a `fence` request, which never opens the export. */
  ERR_FENCED: REPLY_ERROR + 0x444d04,
} as const;
export type ReplyType = (typeof REPLY)[keyof typeof REPLY];

/**
 * "NBD_REP_INFO" information types (u16). OWNER, SESSION and DISK are dmiod extensions that are sent only
 * after WRITER.
 */
export const INFO = {
  EXPORT: 0,
  NAME: 1,
  DESCRIPTION: 2,
  BLOCK_SIZE: 3,
  OWNER: 0x444d,
  SESSION: 0x444e,
  DISK: 0x444f,
} as const;
export type InfoType = (typeof INFO)[keyof typeof INFO];

/** "Request types" (u16). */
export const COMMAND = {
  READ: 0,
  WRITE: 1,
  DISC: 2,
  FLUSH: 3,
  TRIM: 4,
  CACHE: 5,
  WRITE_ZEROES: 6,
  BLOCK_STATUS: 7,
  RESIZE: 8,
} as const;

/** "Command flags" (u16). */
export const COMMAND_FLAG = {
  FUA: 1 << 0,
  NO_HOLE: 1 << 1,
  DF: 1 << 2,
  REQ_ONE: 1 << 3,
  FAST_ZERO: 1 << 4,
  PAYLOAD_LEN: 1 << 5,
} as const;

/** "Structured reply flags" (u16). */
export const CHUNK_FLAG = { DONE: 1 << 0 } as const;

/** "Structured reply types" (u16); errors have the top bit set. */
export const CHUNK = {
  NONE: 0,
  OFFSET_DATA: 1,
  OFFSET_HOLE: 2,
  BLOCK_STATUS: 5,
  BLOCK_STATUS_EXT: 6,
  ERROR: 0x8001,
  ERROR_OFFSET: 0x8002,
} as const;

/** The flags (u32) of an extent in the "base:allocation" metadata context. */
export const ALLOCATION = { HOLE: 1 << 0, ZERO: 1 << 1 } as const;

/**
 * Names of the metadata contexts that dmiod can offer. MIRROR is dmiod's own context, which reports
 * the RAID 1 state of each range of a mirror.
 */
export const CONTEXT = { ALLOCATION: 'base:allocation', MIRROR: 'x-dmiod:mirror' } as const;
/** Followed by the name or ID of a checkpoint, as in qemu's docs/interop/nbd.txt. */
export const DIRTY_BITMAP_PREFIX = 'qemu:dirty-bitmap:';
/** A query of dmiod for LIST_META_CONTEXT that lists the dirty bitmaps by ID instead of by name. */
export const CHECKPOINTS_QUERY = 'x-dmiod:checkpoints';
/** Names the unlisted dirty bitmap of a snapshot's export that shows the writes since the snapshot. */
export const LIVE_BITMAP = '@live';

/** "Error values" (u32). */
export const NBD_ERROR = {
  OK: 0,
  EPERM: 1,
  EIO: 5,
  ENOMEM: 12,
  EINVAL: 22,
  ENOSPC: 28,
  EOVERFLOW: 75,
  ENOTSUP: 95,
  ESHUTDOWN: 108,
} as const;
export type NbdError = (typeof NBD_ERROR)[keyof typeof NBD_ERROR];

/**
 * Sizes in bytes of the fixed parts of messages. wire.ts and chunk.ts assert their layouts against
 * these.
 */
export const SIZE = {
  GREETING: 18,
  CLIENT_FLAGS: 4,
  OPTION: 16,
  OPTION_REPLY: 20,
  EXPORT_NAME_REPLY: 10,
  EXPORT_NAME_ZEROES: 124,
  INFO_EXPORT: 12,
  INFO_BLOCK_SIZE: 14,
  REQUEST: 28,
  SIMPLE_REPLY: 16,
  STRUCTURED_CHUNK: 20,
  EXTENDED_REQUEST: 32,
  EXTENDED_CHUNK: 32,
} as const;

export const LIMIT = {
  /** The maximum length of any string ("Conventions"). */
  STRING_BYTES: 4096,
  /**
   * The largest READ or WRITE payload that the server accepts, which is the default of "Size
   * constraints".
   */
  PAYLOAD_BYTES: 32 * 2 ** 20,
  /**
   * An oversized WRITE of up to this length is read, discarded and answered with EINVAL. A longer
   * one closes the connection, which "Size constraints" allows for anything above 32 MiB.
   */
  REFUSED_PAYLOAD_BYTES: 128 * 2 ** 20,
  /**
   * The maximum length of option data that the server buffers. This fits an export name and 16
   * context queries of the maximum length, each with its length prefix, plus the query count.
   */
  OPTION_BYTES: 17 * (4 + 4096) + 4,
  /**
   * The data of an unsupported or refused option is read and discarded up to this length. Longer
   * option data closes the connection.
   */
  SKIPPED_OPTION_BYTES: 32 * 2 ** 20,
  /** The maximum number of dirty bitmaps that one connection can select. */
  DIRTY_BITMAPS: 14,
  /** The maximum number of options in one handshake. */
  OPTIONS: 1024,
  /**
   * Additional options allowed for each export that LIST reported, because `qemu-nbd --list` sends
   * three options per export.
   */
  OPTIONS_PER_EXPORT: 4,
} as const;

type Table = Readonly<Record<string, number>>;

export function getConstantName(table: Table, value: number): string {
  for (const [name, number] of Object.entries(table)) if (number === value) return name;
  return `0x${value.toString(16)}`;
}
