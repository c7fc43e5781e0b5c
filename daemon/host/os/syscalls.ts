/*
 * Provides the Linux system calls that Node does not expose, through the FFI library koffi. Only
 * this file and daemon/host/data-path use koffi.
 */

import { constants } from 'node:fs';
import { createRequire } from 'node:module';
import { ERRNO } from '../../../core/base/errno.ts';
import { ControlError } from '../../../core/control/error.ts';

/**
 * The available system calls. `flock`, `flockAsync`, `discard`, `cloneFile`, `setDirect` and `setMtime`
 * return 0 or a positive errno, and `fallocateAsync` passes the same to its callback. The other calls that
 * return a number return their result or a negative errno. The remaining calls ignore errors.
 */
export interface SystemCalls {
  /** Calls flock(2). `operation` combines `LOCK` values. */
  flock(fd: number, operation: number): number;
  /** Calls flock(2) on the thread pool, because a network filesystem asks its server. */
  flockAsync(fd: number, operation: number): Promise<number>;
  /**
   * Returns true if the file is open through another descriptor on this host, for example as a loop
   * device. Also returns true if that cannot be determined. `fd` must be this process's only one.
   */
  isOpenElsewhere(fd: number): boolean;
  /**
   * Sets O_DIRECT on an open descriptor. Returns EINVAL if the filesystem does not support
   * O_DIRECT.
   */
  setDirect(fd: number): number;
  /** Returns the address of the buffer modulo `pageBytes`. */
  readonly offsetInPage: (bytes: Uint8Array, pageBytes: number) => number;
  /** Calls madvise(2) with MADV_HUGEPAGE on a page-aligned buffer. */
  adviseHugePages(bytes: Uint8Array): void;
  /** Calls mlock(2), which reads the range into memory and keeps it there. */
  mlock(address: bigint, lengthBytes: number): number;
  /** Calls munlockall(2). */
  munlockAll(): void;
  /**
   * Calls fallocate(2) on the thread pool. `done` is called once, asynchronously, with 0 or an
   * errno. `mode` combines `FALLOC_FL` values.
   */
  fallocateAsync(
    fd: number,
    mode: number,
    offsetBytes: number,
    lengthBytes: number,
    done: (errno: number) => void,
  ): void;
  /** Discards a range of a block device with the BLKDISCARD ioctl, on the thread pool. */
  discard(fd: number, offsetBytes: number, lengthBytes: number): Promise<number>;
  /** Makes `fd` a reflink of `sourceFd` with the FICLONE ioctl, on the thread pool. */
  cloneFile(fd: number, sourceFd: number): Promise<number>;
  /** Evicts the file's clean pages from the page cache with posix_fadvise(2), on the thread pool. */
  evictFromCache(fd: number): Promise<void>;
  /** Sets the modification time, in nanoseconds since the Unix epoch, on the thread pool. */
  setMtime(fd: number, mtimeNs: bigint): Promise<number>;
  /** Calls getxattr(2) and returns the size of the attribute's value in bytes. */
  getXattrSize(path: string, name: string): number;
  /** Calls lseek(2) and returns the new offset. `whence` is a `SEEK` value. */
  lseek(fd: number, offsetBytes: number, whence: number): number;
  /** Returns the offset of the file's first data, on the thread pool. -ENXIO means that there is none. */
  seekDataAsync(fd: number): Promise<number>;
  /** Fills a struct fiemap with the FS_IOC_FIEMAP ioctl. `map` must be aligned to 4 bytes. */
  fiemap(fd: number, map: Uint8Array): number;
  /**
   * Returns the SO_PEERCRED and SO_PEERGROUPS of a Unix socket, or undefined for any other
   * descriptor.
   */
  peerCredentials(fd: number): PeerCredentials | undefined;
  /**
   * Returns the path to which the peer of a Unix socket is bound, or undefined if there is none.
   */
  peerPath(fd: number): string | undefined;
  /** Sets TCP_KEEPIDLE, the idle time after which the kernel starts to send keepalive probes. */
  setKeepIdle(fd: number, seconds: number): void;
  socket(domain: number, type: number, protocol: number): number;
  /** Returns a connected pair of Unix stream sockets, or undefined if socketpair(2) fails. */
  socketPair(): readonly [number, number] | undefined;
  /** Calls sendto(2). `address` is a struct sockaddr, or null for a connected or netlink socket. */
  sendTo(fd: number, message: Uint8Array, address: Uint8Array | null): number;
  /** Calls recv(2) without blocking. Returns -EAGAIN if no data is available. */
  receive(fd: number, message: Uint8Array): number;
  /** Calls shutdown(2). `how` is a `SHUT` value. */
  shutdown(fd: number, how: number): void;
  /**
   * Returns true if the connection is closed in both directions (POLLHUP), even if unread data
   * remains.
   */
  isHungUp(fd: number): boolean;
  /** Calls memfd_create(2) and returns a close-on-exec descriptor. */
  memfdCreate(name: string): number;
  /** Returns a close-on-exec duplicate of the descriptor. */
  dup(fd: number): number;
  close(fd: number): void;
  /** Clears FD_CLOEXEC, so that the descriptor stays open across exec. */
  clearCloexec(fd: number): void;
  /** Calls execv(3), which returns only on failure. */
  execv(path: string, argv: readonly string[]): void;
  /** Calls prctl(2) with one argument. */
  prctl(option: number, argument: number): number;
}

/** The credentials that the peer of a Unix socket had when the connection was made. */
export interface PeerCredentials {
  /** The process ID, or 0 if the peer is outside this PID namespace. */
  readonly pid: number;
  readonly uid: number;
  readonly gid: number;
  /** The supplementary group IDs. */
  readonly groups: readonly number[];
}

/** The `SEEK_*` constants of unistd.h. */
export const SEEK = { END: 2, DATA: 3, HOLE: 4 } as const;
/** The `LOCK_*` constants of fcntl.h. */
export const LOCK = { SH: 1, EX: 2, NB: 4, UN: 8 } as const;
/**
 * The `FALLOC_FL_*` constants of linux/falloc.h. ALLOCATE stands for the default mode, without
 * flags.
 */
export const FALLOC_FL = { ALLOCATE: 0, KEEP_SIZE: 1, PUNCH_HOLE: 2, ZERO_RANGE: 16 } as const;
export const AF = { UNIX: 1, NETLINK: 16 } as const;
export const SOCK = { STREAM: 1, DGRAM: 2, RAW: 3, NONBLOCK: 0o4000, CLOEXEC: 0o2000000 } as const;
export const SHUT = { RD: 0, WR: 1 } as const;
export const PR_SET_IO_FLUSHER = 57;
export const PR_GET_IO_FLUSHER = 58;

/** The part of koffi's API that this file uses, declared here to avoid koffi's `any` types. */
interface Koffi {
  load(path: null): { func(prototype: string): NativeFunction };
  errno(): number;
  address(bytes: Uint8Array): bigint;
}

type Argument =
  number | bigint | string | Int32Array | Uint8Array | null | readonly (string | null)[];

interface NativeFunction {
  (...args: readonly Argument[]): number;
  async(...args: readonly (Argument | AsyncDone)[]): void;
}

/**
 * The callback of an asynchronous koffi call. `error` is set if koffi could not run the call on a
 * thread. Otherwise `koffi.errno()` returns the errno from that thread.
 */
type AsyncDone = (error: Error | null, result: number) => void;

const MADV_HUGEPAGE = 14;
const POSIX_FADV_DONTNEED = 4;
const FICLONE = 0x40049409;
const BLKDISCARD = 0x1277;
const FS_IOC_FIEMAP = 0xc020660b;

let loaded: SystemCalls | undefined;

/**
 * Returns the system calls, loading koffi on first use.
 * @throws ControlError with code `unsupported` if koffi cannot be loaded, for example because it
 *   has no binary for this machine.
 */
export function systemCalls(): SystemCalls {
  try {
    loaded ??= createSystemCalls(createRequire(import.meta.url)('koffi') as Koffi);
    return loaded;
  } catch (error) {
    const [reason = ''] = String(error).split('\n');
    throw new ControlError(
      'unsupported',
      `cannot load koffi: ${reason}. To install it, run: npm ci`,
    );
  }
}

const F_SETFD = 2;
const F_GETFL = 3;
const F_SETFL = 4;
const F_SETSIG = 10;
const F_SETLEASE = 1024;
const F_WRLCK = 1;
const F_UNLCK = 2;
const SIGURG = 23;
const F_DUPFD_CLOEXEC = 1030;
const MFD_CLOEXEC = 1;
const SOL_SOCKET = 1;
const SO_PEERCRED = 17;
const SO_PEERGROUPS = 59;
const IPPROTO_TCP = 6;
const TCP_KEEPIDLE = 4;
const MSG_DONTWAIT = 0x40;
const MSG_NOSIGNAL = 0x4000;
const POLLHUP = 0x10;
/** The `tv_nsec` value from sys/stat.h that leaves a timestamp unchanged. */
const UTIME_OMIT = 0x3ffffffen;

/**
 * Returns the peer's supplementary groups, or an empty list on failure. There can be up to 65536,
 * so the first call passes a length of 0, which fails with ERANGE and stores the required length.
 */
function getPeerGroups(getsockopt: NativeFunction, fd: number): readonly number[] {
  const length = Int32Array.of(0);
  getsockopt(fd, SOL_SOCKET, SO_PEERGROUPS, new Int32Array(1), length);
  const groups = new Int32Array((length[0] ?? 0) / Int32Array.BYTES_PER_ELEMENT);
  if (groups.length === 0) return [];
  if (getsockopt(fd, SOL_SOCKET, SO_PEERGROUPS, groups, length) !== 0) return [];
  return Array.from(groups, (gid) => gid >>> 0);
}

function peerCredentials(getsockopt: NativeFunction, fd: number): PeerCredentials | undefined {
  const value = new Int32Array(3);
  const length = Int32Array.of(value.byteLength);
  if (getsockopt(fd, SOL_SOCKET, SO_PEERCRED, value, length) !== 0) return undefined;
  const [pid = 0, uid = -1, gid = -1] = value;
  // Treat uid -1 as no credentials, because SO_PEERCRED also succeeds on a TCP socket and reports
  // that uid.
  if (uid === -1) return undefined;
  return { pid, uid: uid >>> 0, gid: gid >>> 0, groups: getPeerGroups(getsockopt, fd) };
}

/**
 * Reads the peer's struct sockaddr_un: a 2-byte family and a 108-byte path that may have no
 * terminating NUL.
 */
function peerPath(getpeername: NativeFunction, fd: number): string | undefined {
  const address = new Int32Array(28);
  if (getpeername(fd, address, Int32Array.of(address.byteLength)) !== 0) return undefined;
  const bytes = Buffer.from(address.buffer);
  const path = bytes.toString('utf8', 2, 110).replace(/\0[^]*/, '');
  return bytes.readUInt16LE(0) === AF.UNIX && path !== '' ? path : undefined;
}

/**
 * Returns the struct sockaddr_un for a path. As in systemd, `@name` denotes the abstract namespace.
 */
export function encodeSockaddrUn(path: string): Uint8Array {
  const name = Buffer.from(path.startsWith('@') ? `\0${path.slice(1)}` : `${path}\0`);
  const address = new Uint8Array(2 + name.length);
  new Uint16Array(address.buffer, 0, 1)[0] = AF.UNIX;
  address.set(name, 2);
  return address;
}

/** Returns the two struct timespec for futimens(2), leaving the access time unchanged. */
function encodeMtime(mtimeNs: bigint): Int32Array {
  const second = 1_000_000_000n;
  const times = BigInt64Array.of(0n, UTIME_OMIT, mtimeNs / second, mtimeNs % second);
  return new Int32Array(times.buffer);
}

/** Returns the two 64-bit numbers that BLKDISCARD takes: the offset and the length in bytes. */
function encodeRange(range: readonly [number, number]): Int32Array {
  return new Int32Array(BigInt64Array.from(range, BigInt).buffer);
}

/**
 * Polls for POLLHUP. The second word of struct pollfd has `events` in its low half and `revents` in
 * its high half.
 */
function isHungUp(poll: NativeFunction, fd: number): boolean {
  const pollfd = Int32Array.of(fd, 0);
  return poll(pollfd, 1, 0) > 0 && (((pollfd[1] ?? 0) >> 16) & POLLHUP) !== 0;
}

/**
 * The C prototypes. They declare no named types, because koffi's type names are global to the
 * process and would collide when Jest loads this module again.
 */
const PROTOTYPES = {
  flock: 'int flock(int fd, int operation)',
  fallocate: 'int fallocate(int fd, int mode, int64_t offset, int64_t length)',
  fadvise: 'int posix_fadvise(int fd, int64_t offset, int64_t length, int advice)',
  madvise: 'int madvise(void *address, size_t length, int advice)',
  mlock: 'int mlock(uintptr_t address, size_t length)',
  munlockall: 'int munlockall()',
  lseek: 'int64_t lseek(int fd, int64_t offset, int whence)',
  getxattr: 'int64_t getxattr(const char *path, const char *name, void *value, size_t size)',
  futimens: 'int futimens(int fd, int32_t *times)',
  getsockopt: 'int getsockopt(int fd, int level, int name, int32_t *value, int32_t *length)',
  setsockopt: 'int setsockopt(int fd, int level, int name, int32_t *value, uint32_t length)',
  socket: 'int socket(int domain, int type, int protocol)',
  socketpair: 'int socketpair(int domain, int type, int protocol, int32_t *fds)',
  getpeername: 'int getpeername(int fd, int32_t *address, int32_t *length)',
  sendto: 'int64_t sendto(int fd, void *data, size_t size, int flags, void *to, uint32_t length)',
  recv: 'int64_t recv(int fd, void *data, size_t size, int flags)',
  shutdown: 'int shutdown(int fd, int how)',
  poll: 'int poll(int32_t *fds, ulong count, int timeout)',
  fcntl: 'int fcntl(int fd, int command, int argument)',
  ioctl: 'int ioctl(int fd, ulong request, int argument)',
  ioctlPointer: 'int ioctl(int fd, ulong request, int32_t *argument)',
  memfdCreate: 'int memfd_create(const char *name, uint32_t flags)',
  close: 'int close(int fd)',
  execv: 'int execv(const char *path, const char **argv)',
  prctl: 'int prctl(int option, ulong a, ulong b, ulong c, ulong d)',
} as const;

/** Makes a call on the thread pool, and returns its result or a negative errno. */
function callOnPool(
  koffi: Koffi,
  call: NativeFunction,
  ...args: readonly Argument[]
): Promise<number> {
  return new Promise((resolve) => {
    call.async(...args, (error, value) => {
      if (error === null) resolve(value === -1 ? -koffi.errno() : value);
      else resolve(-ERRNO.EAGAIN);
    });
  });
}

function createSystemCalls(koffi: Koffi): SystemCalls {
  // Loading null searches the running process, which includes the C library.
  const library = koffi.load(null);
  const entries = Object.entries(PROTOTYPES).map(
    ([name, text]) => [name, library.func(text)] as const,
  );
  const c = Object.fromEntries(entries) as Record<keyof typeof PROTOTYPES, NativeFunction>;
  /** Converts a libc return value, where -1 means failure, to the result or a negative errno. */
  const result = (value: number): number => (value === -1 ? -koffi.errno() : value);
  const errno = (value: number): number => (value === -1 ? koffi.errno() : ERRNO.OK);
  const callAsync = async (call: NativeFunction, ...args: readonly Argument[]): Promise<number> =>
    Math.max(0, -(await callOnPool(koffi, call, ...args)));
  return {
    flock: (fd, operation) => errno(c.flock(fd, operation)),
    flockAsync: (fd, operation) => callAsync(c.flock, fd, operation),
    isOpenElsewhere: (fd) => {
      // The kernel grants a write lease only to a file's sole user. If another process opens the
      // file during the lease, the default signal SIGIO would be fatal, whereas SIGURG is ignored.
      c.fcntl(fd, F_SETSIG, SIGURG);
      const error = errno(c.fcntl(fd, F_SETLEASE, F_WRLCK));
      c.fcntl(fd, F_SETLEASE, F_UNLCK);
      return error !== ERRNO.OK;
    },
    setDirect: (fd) => {
      const flags = c.fcntl(fd, F_GETFL, 0);
      return errno(flags < 0 ? flags : c.fcntl(fd, F_SETFL, flags | constants.O_DIRECT));
    },
    offsetInPage: (bytes, pageBytes) => Number(koffi.address(bytes) % BigInt(pageBytes)),
    adviseHugePages: (bytes) => void c.madvise(bytes, bytes.length, MADV_HUGEPAGE),
    mlock: (...args) => result(c.mlock(...args)),
    munlockAll: () => void c.munlockall(),
    fallocateAsync: (fd, mode, offsetBytes, lengthBytes, done) =>
      c.fallocate.async(fd, mode, offsetBytes, lengthBytes, (error, value) =>
        done(error === null ? errno(value) : ERRNO.EAGAIN),
      ),
    discard: (fd, ...range) => callAsync(c.ioctlPointer, fd, BLKDISCARD, encodeRange(range)),
    cloneFile: (fd, sourceFd) => callAsync(c.ioctl, fd, FICLONE, sourceFd),
    evictFromCache: async (fd) => {
      await callAsync(c.fadvise, fd, 0, 0, POSIX_FADV_DONTNEED);
    },
    setMtime: (fd, mtimeNs) => callAsync(c.futimens, fd, encodeMtime(mtimeNs)),
    getXattrSize: (path, name) => result(c.getxattr(path, name, null, 0)),
    lseek: (...args) => result(c.lseek(...args)),
    seekDataAsync: (fd) => callOnPool(koffi, c.lseek, fd, 0, SEEK.DATA),
    fiemap: (fd, map) =>
      result(c.ioctlPointer(fd, FS_IOC_FIEMAP, new Int32Array(map.buffer, map.byteOffset))),
    peerCredentials: (fd) => peerCredentials(c.getsockopt, fd),
    peerPath: (fd) => peerPath(c.getpeername, fd),
    setKeepIdle: (fd, seconds) =>
      void c.setsockopt(fd, IPPROTO_TCP, TCP_KEEPIDLE, Int32Array.of(seconds), 4),
    socket: (...args) => result(c.socket(...args)),
    socketPair: () => {
      const fds = new Int32Array(2);
      if (c.socketpair(AF.UNIX, SOCK.STREAM | SOCK.CLOEXEC, 0, fds) !== 0) return undefined;
      const [one = -1, other = -1] = fds;
      return [one, other];
    },
    sendTo: (fd, message, address) =>
      result(c.sendto(fd, message, message.length, MSG_NOSIGNAL, address, address?.length ?? 0)),
    receive: (fd, message) => result(c.recv(fd, message, message.length, MSG_DONTWAIT)),
    shutdown: (fd, how) => void c.shutdown(fd, how),
    isHungUp: (fd) => isHungUp(c.poll, fd),
    memfdCreate: (name) => result(c.memfdCreate(name, MFD_CLOEXEC)),
    dup: (fd) => result(c.fcntl(fd, F_DUPFD_CLOEXEC, 0)),
    close: (fd) => void c.close(fd),
    clearCloexec: (fd) => void c.fcntl(fd, F_SETFD, 0),
    execv: (path, argv) => void c.execv(path, [...argv, null]),
    prctl: (option, argument) => result(c.prctl(option, argument, 0, 0, 0)),
  };
}
