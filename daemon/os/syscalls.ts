import { constants } from 'node:fs';
import { createRequire } from 'node:module';
import { ERRNO } from '../../core/base/errno.ts';
import { ControlError } from '../../core/control/error.ts';

/**
 * The system calls that Node lacks, through koffi. What has nothing to say but how it went answers with an errno,
 * 0 for success; all others with the result, or with minus the errno.
 * This file and daemon/uring are the only ones that know koffi.
 */
export interface SystemCalls {
  /** flock(2): `operation` of LOCK. */
  flock(fd: number, operation: number): number;
  /** Sets O_DIRECT on an open descriptor. EINVAL: its file system has none. */
  setDirect(fd: number): number;
  /** Where the bytes are, as an offset into their page. */
  readonly offsetInPage: (bytes: Uint8Array) => number;
  /** fallocate(2): `mode` of FALLOC; blocks the thread. */
  fallocate(fd: number, mode: number, offsetBytes: number, lengthBytes: number): number;
  /** The same on a thread of the pool; `done` is called later, once. */
  fallocateAsync(
    fd: number,
    mode: number,
    offsetBytes: number,
    lengthBytes: number,
    done: (errno: number) => void,
  ): void;
  /** futimens(2): when the file was last written, in nanoseconds since 1970. */
  setMtime(fd: number, mtimeNs: bigint): number;
  /** lseek(2): the offset. `whence` of SEEK. */
  lseek(fd: number, offsetBytes: number, whence: number): number;
  /** The same on a thread of the pool: a file system that is far away may take its time. */
  lseekAsync(fd: number, offsetBytes: number, whence: number): Promise<number>;
  /** getsockopt(SO_PEERCRED, SO_PEERGROUPS) of a unix socket; undefined: it is none. */
  peerCredentials(fd: number): PeerCredentials | undefined;
  /** getpeername(2) of a unix socket: the path that its server has bound; undefined: it has none. */
  peerPath(fd: number): string | undefined;
  /** TCP_KEEPIDLE: how long a peer may be silent before the kernel asks whether it is there. */
  setKeepIdle(fd: number, seconds: number): void;
  socket(domain: number, type: number, protocol: number): number;
  /** The other end's descriptor and ours, of a connected pair of unix sockets; undefined: none left. */
  socketPair(): readonly [number, number] | undefined;
  /** `address`: a sockaddr, or null for a connected or a netlink socket. */
  sendTo(fd: number, message: Uint8Array, address: Uint8Array | null): number;
  /** Without waiting: -EAGAIN when nothing is there. */
  receive(fd: number, message: Uint8Array): number;
  /** shutdown(2): `how` of SHUT. */
  shutdown(fd: number, how: number): void;
  /** The other end has closed both ways, whatever of its bytes is still unread. */
  isHungUp(fd: number): boolean;
  /** memfd_create(2), close-on-exec: the descriptor. */
  memfdCreate(name: string): number;
  /** dup(2), close-on-exec: the descriptor. */
  dup(fd: number): number;
  close(fd: number): void;
  /** The descriptor lives on after exec. */
  clearCloexec(fd: number): void;
  /** execv(3): returns only if it failed. */
  execv(path: string, argv: readonly string[]): void;
  /** prctl(2) with one argument. */
  prctl(option: number, argument: number): number;
}

/** Who was at the other end of a unix socket when it was connected. */
export interface PeerCredentials {
  /** 0: it is outside our pid namespace. */
  readonly pid: number;
  readonly uid: number;
  readonly gid: number;
  /** Its other groups. */
  readonly groups: readonly number[];
}

/** `SEEK_*` of unistd.h */
export const SEEK = { END: 2, DATA: 3, HOLE: 4 } as const;
/** `LOCK_*` of fcntl.h */
export const LOCK = { EX: 2, NB: 4, UN: 8 } as const;
/** `FALLOC_FL_*` of falloc.h; ALLOCATE is the absence of all. */
export const FALLOC_FL = { ALLOCATE: 0, KEEP_SIZE: 1, PUNCH_HOLE: 2, ZERO_RANGE: 16 } as const;
export const AF = { UNIX: 1, NETLINK: 16 } as const;
export const SOCK = { STREAM: 1, DGRAM: 2, RAW: 3, NONBLOCK: 0o4000, CLOEXEC: 0o2000000 } as const;
export const SHUT = { RD: 0, WR: 1 } as const;
export const PR_SET_IO_FLUSHER = 57;
export const PR_GET_IO_FLUSHER = 58;

/** The part of koffi that is used here, stated so that no `any` gets in. */
interface Koffi {
  load(path: null): { func(prototype: string): NativeFunction };
  errno(): number;
  address(bytes: Uint8Array): bigint;
}

type Argument = number | string | Int32Array | Uint8Array | null | readonly (string | null)[];

interface NativeFunction {
  (...args: readonly Argument[]): number;
  async(...args: readonly (number | AsyncDone)[]): void;
}

/** `error` is koffi's own: no thread could be had for the call. The errno of the thread comes along. */
type AsyncDone = (error: Error | null, result: number) => void;

const PAGE_BYTES = 4096n;

let loaded: SystemCalls | undefined;

/** @throws ControlError unsupported: koffi has no binary for this machine */
export function systemCalls(): SystemCalls {
  try {
    loaded ??= bind(createRequire(import.meta.url)('koffi') as Koffi);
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
/** Of sys/stat.h: this time stays as it is. */
const UTIME_OMIT = 0x3ffffffen;

/** There may be 65536: too short a place is refused (ERANGE), and told how long it must be. */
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
  // A TCP socket answers too, with nobody.
  if (uid === -1) return undefined;
  return { pid, uid: uid >>> 0, gid: gid >>> 0, groups: getPeerGroups(getsockopt, fd) };
}

/** struct sockaddr_un: the family in two bytes, and 108 of a path, which need not end. */
function peerPath(getpeername: NativeFunction, fd: number): string | undefined {
  const address = new Int32Array(28);
  if (getpeername(fd, address, Int32Array.of(address.byteLength)) !== 0) return undefined;
  const bytes = Buffer.from(address.buffer);
  const path = bytes.toString('utf8', 2, 110).replace(/\0[^]*/, '');
  return bytes.readUInt16LE(0) === AF.UNIX && path !== '' ? path : undefined;
}

/** sockaddr_un of a path; `@name` is in the abstract name space, as systemd writes it. */
export function encodeSockaddrUn(path: string): Uint8Array {
  const name = Buffer.from(path.startsWith('@') ? `\0${path.slice(1)}` : `${path}\0`);
  const address = new Uint8Array(2 + name.length);
  new Uint16Array(address.buffer, 0, 1)[0] = AF.UNIX;
  address.set(name, 2);
  return address;
}

/** Two struct timespec, of access and of writing: seconds and nanoseconds each. */
function encodeMtime(mtimeNs: bigint): Int32Array {
  const second = 1_000_000_000n;
  const times = BigInt64Array.of(0n, UTIME_OMIT, mtimeNs / second, mtimeNs % second);
  return new Int32Array(times.buffer);
}

/** struct pollfd: the descriptor, events and, behind them, what there is. */
function isHungUp(poll: NativeFunction, fd: number): boolean {
  const pollfd = Int32Array.of(fd, 0);
  return poll(pollfd, 1, 0) > 0 && (((pollfd[1] ?? 0) >> 16) & POLLHUP) !== 0;
}

/** Prototypes name no types of their own: koffi keeps names for the whole process, also in jest. */
const PROTOTYPES = {
  flock: 'int flock(int fd, int operation)',
  fallocate: 'int fallocate(int fd, int mode, int64_t offset, int64_t length)',
  lseek: 'int64_t lseek(int fd, int64_t offset, int whence)',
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
  memfdCreate: 'int memfd_create(const char *name, uint32_t flags)',
  close: 'int close(int fd)',
  execv: 'int execv(const char *path, const char **argv)',
  prctl: 'int prctl(int option, ulong a, ulong b, ulong c, ulong d)',
} as const;

function bind(koffi: Koffi): SystemCalls {
  // null: this very process, whose C library has them.
  const library = koffi.load(null);
  const entries = Object.entries(PROTOTYPES).map(
    ([name, text]) => [name, library.func(text)] as const,
  );
  const c = Object.fromEntries(entries) as Record<keyof typeof PROTOTYPES, NativeFunction>;
  /** What C gives with every call: -1 is a failure. */
  const result = (value: number): number => (value === -1 ? -koffi.errno() : value);
  const errno = (value: number): number => (value === -1 ? koffi.errno() : ERRNO.OK);
  return {
    flock: (fd, operation) => errno(c.flock(fd, operation)),
    setDirect: (fd) => {
      const flags = c.fcntl(fd, F_GETFL, 0);
      return errno(flags < 0 ? flags : c.fcntl(fd, F_SETFL, flags | constants.O_DIRECT));
    },
    offsetInPage: (bytes) => Number(koffi.address(bytes) % PAGE_BYTES),
    fallocate: (...args) => errno(c.fallocate(...args)),
    fallocateAsync: (fd, mode, offsetBytes, lengthBytes, done) =>
      c.fallocate.async(fd, mode, offsetBytes, lengthBytes, (error, value) =>
        done(error === null ? errno(value) : ERRNO.EAGAIN),
      ),
    setMtime: (fd, mtimeNs) => errno(c.futimens(fd, encodeMtime(mtimeNs))),
    lseek: (...args) => result(c.lseek(...args)),
    lseekAsync: (...args) =>
      new Promise((resolve) => {
        c.lseek.async(...args, (error: Error | null, value: number) =>
          resolve(error === null ? result(value) : -ERRNO.EAGAIN),
        );
      }),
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
