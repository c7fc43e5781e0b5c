/**
 * Constants of the io_uring ABI (linux/io_uring.h): system call numbers, opcodes, flags and
 * structure offsets. The structures are described by offsets instead of FFI struct types, because
 * ring.ts writes submission queue entries (SQEs) and reads completion queue entries (CQEs) directly
 * in the mapped rings. The layouts assume a little-endian 64-bit machine.
 */

export const SYS = {
  io_uring_setup: 425,
  io_uring_enter: 426,
  io_uring_register: 427,
  cachestat: 451,
} as const;

export const IORING_OP = {
  NOP: 0,
  READV: 1,
  WRITEV: 2,
  FSYNC: 3,
  SYNC_FILE_RANGE: 8,
  SENDMSG: 9,
  ASYNC_CANCEL: 14,
  FALLOCATE: 17,
  READ: 22,
  WRITE: 23,
  SEND: 26,
  RECV: 27,
} as const;

/** Values for `io_uring_sqe.flags`. IOSQE_CQE_SKIP_SUCCESS needs Linux 5.17. */
const IOSQE_IO_LINK = 1 << 2;
const IOSQE_ASYNC = 1 << 4;
const IOSQE_CQE_SKIP_SUCCESS = 1 << 6;

/** A value for `io_uring_sqe.ioprio`: poll the socket before trying to receive (Linux 5.19). */
const IORING_RECVSEND_POLL_FIRST = 1 << 0;

/** The bit positions of `flags` and `ioprio` in an SQE's first word (`SQE.opcodeFlagsIoprio`). */
const SQE_FLAGS_SHIFT = 8;
const SQE_IOPRIO_SHIFT = 16;

/** SQE flags, shifted so that they can be ORed into the first word of an SQE. */
export const SHIFTED_IOSQE_ASYNC = IOSQE_ASYNC << SQE_FLAGS_SHIFT;
export const SHIFTED_IOSQE_CQE_SKIP_SUCCESS = IOSQE_CQE_SKIP_SUCCESS << SQE_FLAGS_SHIFT;
const SHIFTED_IOSQE_IO_LINK = IOSQE_IO_LINK << SQE_FLAGS_SHIFT;
const SHIFTED_RECVSEND_POLL_FIRST = IORING_RECVSEND_POLL_FIRST << SQE_IOPRIO_SHIFT;

/** Complete first words of an SQE, each of which combines an opcode with a shifted flag. */
export const OPCODE_WITH_FLAGS = {
  RECV_POLL_FIRST: IORING_OP.RECV | SHIFTED_RECVSEND_POLL_FIRST,
  /**
   * A send that must succeed before the next SQE starts. `IoUring.prepareLinked` uses this value.
   */
  SEND_IO_LINK: IORING_OP.SEND | SHIFTED_IOSQE_IO_LINK,
} as const;

/** The first word of an SQE: a plain opcode, or an opcode with flags. */
export type Opcode = number;

/** The IORING_SETUP_* flags of io_uring_setup(2). */
export const IORING_SETUP = {
  CQSIZE: 1 << 3,
  CLAMP: 1 << 4,
  SUBMIT_ALL: 1 << 7,
  COOP_TASKRUN: 1 << 8,
  TASKRUN_FLAG: 1 << 9,
  SINGLE_ISSUER: 1 << 12,
  DEFER_TASKRUN: 1 << 13,
} as const;

/**
 * The io_uring_register(2) opcode that limits the kernel's worker threads (Linux 5.15). The
 * argument is two 32-bit limits, for bounded work (file I/O) and for unbounded work. A value of 0
 * leaves that limit unchanged.
 */
export const IORING_REGISTER_IOWQ_MAX_WORKERS = 19;

export const IORING_ENTER = { GETEVENTS: 1 << 0, EXT_ARG: 1 << 3 } as const;

/** A bit in the submission queue's flags word: some CQEs did not fit into the completion queue. */
export const IORING_SQ_CQ_OVERFLOW = 1 << 1;
/** A bit in the same word: the kernel has pending task work, which will produce CQEs. */
export const IORING_SQ_TASKRUN = 1 << 2;

/** The IORING_FEAT_* bits that the kernel reports in `io_uring_params.features`. */
export const IORING_FEAT = {
  SINGLE_MMAP: 1 << 0,
  NODROP: 1 << 1,
  FAST_POLL: 1 << 5,
  EXT_ARG: 1 << 8,
} as const;

/** The mmap(2) offsets of the rings and of the SQE array. */
export const IORING_OFF = { SQ_RING: 0, SQES: 0x10000000 } as const;

/** The size of struct io_uring_params and the byte offsets of its fields. */
export const PARAMS = {
  BYTES: 120,
  sqEntries: 0,
  cqEntries: 4,
  flags: 8,
  features: 20,
  sqHead: 40,
  sqTail: 44,
  sqRingMask: 48,
  sqRingEntries: 52,
  sqFlags: 56,
  sqDropped: 60,
  sqArray: 64,
  cqHead: 80,
  cqTail: 84,
  cqRingMask: 88,
  cqRingEntries: 92,
  cqOverflow: 96,
  cqCqes: 100,
} as const;

/** The size of struct io_uring_sqe and the offsets of its fields, in 32-bit words. */
export const SQE = {
  WORDS: 16,
  /** Holds three fields: opcode | flags << 8 | ioprio << 16. */
  opcodeFlagsIoprio: 0,
  fd: 1,
  offsetLow: 2,
  offsetHigh: 3,
  addressLow: 4,
  addressHigh: 5,
  length: 6,
  opFlags: 7,
  userDataLow: 8,
  userDataHigh: 9,
  bufIndex: 10,
  fileIndex: 11,
} as const;

/** The size of struct io_uring_cqe and the offsets of its fields, in 32-bit words. */
export const CQE = { WORDS: 4, userDataLow: 0, userDataHigh: 1, result: 2, flags: 3 } as const;

export const IORING_FSYNC_DATASYNC = 1;
export const RWF_DSYNC = 2;
export const MSG_NOSIGNAL = 0x4000;
export const MSG_WAITALL = 0x100;
export const MSG_DONTWAIT = 0x40;
export const MSG_PEEK = 2;
export const SHUT = { RD: 0, RDWR: 2 } as const;
