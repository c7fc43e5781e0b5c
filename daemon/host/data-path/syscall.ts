import { constants } from 'node:fs';
import koffi from 'koffi';
import { assert } from '../../../core/base/assert.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { MSG_DONTWAIT, MSG_NOSIGNAL, SYS } from './abi.ts';

/**
 * The system calls of the io_uring I/O threads, made through the FFI library koffi. Unless stated
 * otherwise, a wrapper returns the result of the call or a negative errno. The functions that map
 * or unmap memory fail an assertion on error, and the other functions without a result ignore
 * errors.
 *
 * Addresses are plain numbers, which is exact because user space ends below 2^47. The FFI overhead
 * is 60-170 ns per call. Calls that are made for every request take typed arrays instead of
 * addresses, because V8 would allocate a heap number for an argument as large as an address.
 */
const libc = koffi.load(null);

const rawSetup = libc.func('long syscall(long number, uint32_t entries, void *params)');
const rawEnter = libc.func(
  'long syscall(long number, int fd, uint32_t submit, uint32_t wait, uint32_t flags, int64_t arg, size_t size)',
);
const rawRegister = libc.func(
  'long syscall(long number, int fd, uint32_t opcode, void *argument, uint32_t count)',
);
const rawMmap = libc.func(
  'void *mmap(void *address, size_t length, int protection, int flags, int fd, int64_t offset)',
);
const rawMunmap = libc.func('int munmap(int64_t address, size_t length)');
const rawCachestat = libc.func(
  'long syscall(long number, int fd, const void *range, void *result, uint32_t flags)',
);
const rawPreadv2 = libc.func(
  'int64_t preadv2(int fd, const void *iovecs, int count, int64_t offset, int flags)',
);
const rawPwritev2 = libc.func(
  'int64_t pwritev2(int fd, int64_t iovecs, int count, int64_t offset, int flags)',
);
const rawFallocate = libc.func('int fallocate(int fd, int mode, int64_t offset, int64_t length)');
const rawSendmsg = libc.func('int64_t sendmsg(int fd, const void *message, int flags)');
const rawSend = libc.func('int64_t send(int fd, const void *bytes, size_t count, int flags)');
const rawRecvmsg = libc.func('int64_t recvmsg(int fd, void *message, int flags)');
const rawClockGettime = libc.func('int clock_gettime(int clock, void *time)');
const rawSetsockopt = libc.func(
  'int setsockopt(int fd, int level, int option, const void *value, uint32_t length)',
);
const rawGetsockopt = libc.func(
  'int getsockopt(int fd, int level, int option, void *value, void *length)',
);
const rawEventfd = libc.func('int eventfd(uint32_t initial, int flags)');
const rawClose = libc.func('int close(int fd)');
const rawFcntl = libc.func('int fcntl(int fd, int command, int argument)');
const rawExit = libc.func('void _exit(int code)');
const rawYield = libc.func('int sched_yield()');
const rawShutdown = libc.func('int shutdown(int fd, int how)');

const rawMmapAddress = libc.func(
  'int64_t mmap(void *address, size_t length, int protection, int flags, int fd, int64_t offset)',
);
const rawMadvise = libc.func('int madvise(int64_t address, size_t length, int advice)');

const PROT_READ = 1;
const PROT_READ_WRITE = 3;
const MAP_SHARED = 1;
const MAP_SHARED_POPULATE = 0x8001;
const MAP_PRIVATE_ANONYMOUS_NORESERVE = 0x4022;
const MADV_RANDOM = 1;
const MADV_DONTFORK = 10;
const MADV_COLD = 20;
const MADV_POPULATE_READ = 22;
/** The kernel's page size, which is 4, 16 or 64 KiB on arm64. */
const PAGE_BYTES = libc.func('int getpagesize()')() as number;
const EFD_CLOEXEC_NONBLOCK = 0x80800;

/** Converts a libc return value to the kernel's convention: the result, or a negative errno. */
function toResult(value: number | bigint): number {
  const number = Number(value);
  return number === -1 ? -koffi.errno() : number;
}

export function ioUringSetup(entries: number, params: Uint8Array): number {
  return toResult(rawSetup(SYS.io_uring_setup, entries, params) as number);
}

/** Calls io_uring_enter(2). `argument` is the address of a struct io_uring_getevents_arg, or 0. */
export function ioUringEnter(
  fd: number,
  toSubmit: number,
  minComplete: number,
  flags: number,
  argument: number,
  argumentBytes: number,
): number {
  const value = rawEnter(
    SYS.io_uring_enter,
    fd,
    toSubmit,
    minComplete,
    flags,
    argument,
    argumentBytes,
  ) as number;
  return value === -1 ? -koffi.errno() : value;
}

export function ioUringRegister(fd: number, opcode: number, words: Uint32Array): number {
  return toResult(rawRegister(SYS.io_uring_register, fd, opcode, words, words.length) as number);
}

/**
 * Page-aligned memory at a fixed address outside the V8 heap.
 *
 * Mappings are marked MADV_DONTFORK, so that child processes (such as nbd-client) do not share them.
 * After a fork, an O_DIRECT read in flight could land in the wrong copy of a page (see open(2)),
 * and the next write to each page would have to copy the page.
 */
export interface Mapping {
  readonly address: number;
  readonly buffer: ArrayBuffer;
}

export function mapAnonymous(bytes: number): Mapping {
  return map(bytes, MAP_PRIVATE_ANONYMOUS_NORESERVE, -1, 0);
}

export function mapRing(fd: number, bytes: number, offset: number): Mapping {
  return map(bytes, MAP_SHARED_POPULATE, fd, offset);
}

function map(bytes: number, flags: number, fd: number, offset: number): Mapping {
  const pointer: unknown = rawMmap(null, bytes, PROT_READ_WRITE, flags, fd, offset);
  const address = Number(koffi.address(pointer));
  assert(address > 0 && address < Number.MAX_SAFE_INTEGER, 'mmap failed');
  madviseDontFork(address, bytes);
  return { address, buffer: koffi.view(pointer, bytes) };
}

/** Excludes a page-aligned range from child processes. See `Mapping` for the reason. */
export function madviseDontFork(address: number, bytes: number): void {
  assert(rawMadvise(address, bytes, MADV_DONTFORK) === 0, 'madvise failed');
}

/** Unmaps the memory. Any later access to the buffer crashes the process. */
export function unmap({ address, buffer }: Mapping): void {
  assert(rawMunmap(address, buffer.byteLength) === 0, 'munmap failed');
}

/**
 * Makes the kernel split the page cache folio that contains byte `offset`, if that folio is cached,
 * large and clean. The split is a side effect of MADV_COLD on part of a mapped folio. The function
 * skips a page that is uncached, dirty or under writeback, because mapping such a page can wait for
 * the disk. It never dereferences the mapping, so a missing page cannot raise SIGBUS.
 */
export function splitCachedFolio(fd: number, offset: number): void {
  const page = offset - (offset % PAGE_BYTES);
  if (!isCached(fd, page, PAGE_BYTES)) return;
  if (cachestatResult[NR_DIRTY] !== 0 || cachestatResult[NR_WRITEBACK] !== 0) return;
  const address = rawMmapAddress(null, PAGE_BYTES, PROT_READ, MAP_SHARED, fd, page) as number;
  if (address === -1) return;
  // Keep the page fault from starting readahead.
  rawMadvise(address, PAGE_BYTES, MADV_RANDOM);
  if (rawMadvise(address, PAGE_BYTES, MADV_POPULATE_READ) === 0)
    rawMadvise(address, PAGE_BYTES, MADV_COLD);
  rawMunmap(address, PAGE_BYTES);
}

/**
 * Returns the address of a typed array's data. The address is stable only for data outside the V8
 * heap.
 */
export function getBufferAddress(bytes: Uint8Array): number {
  return Number(koffi.address(bytes));
}

/** A struct cachestat_range and a struct cachestat, both large enough to be outside the V8 heap. */
const cachestatRange = new Uint32Array(32);
const cachestatResult = new Uint32Array(32);
/** The indexes of the low words of the fields of struct cachestat. */
const NR_CACHE = 0;
const NR_DIRTY = 2;
const NR_WRITEBACK = 4;

/** Returns true if cachestat(2) succeeds and finds all pages of the byte range in the page cache. */
export function isCached(fd: number, offset: number, bytes: number): boolean {
  const high = Math.floor(offset / 4294967296);
  cachestatRange[0] = offset - high * 4294967296;
  cachestatRange[1] = high;
  cachestatRange[2] = bytes;
  if (rawCachestat(SYS.cachestat, fd, cachestatRange, cachestatResult, 0) !== 0) return false;
  return cachestatResult[NR_CACHE] === Math.ceil(((offset % PAGE_BYTES) + bytes) / PAGE_BYTES);
}

const RWF_NOWAIT = 8;

/** Reads into a single iovec with RWF_NOWAIT, which returns only cached data. */
export function preadNowait(fd: number, iovec: Uint32Array, offset: number): number {
  const value = rawPreadv2(fd, iovec, 1, offset, RWF_NOWAIT) as number;
  return value === -1 ? -koffi.errno() : value;
}

/** Makes a call on libuv's thread pool. The calling thread must run Node's event loop. */
function callAsync(call: typeof rawFallocate, args: readonly number[]): Promise<number> {
  return new Promise((resolve) => {
    call.async(...args, (error: unknown, value: number) =>
      resolve(error === null ? toResult(value) : -ERRNO.EAGAIN),
    );
  });
}

export function pwritevAsync(
  ...args: [fd: number, iovecAddress: number, count: number, offset: number, flags: number]
): Promise<number> {
  return callAsync(rawPwritev2, args);
}

export function fallocateAsync(
  ...args: [fd: number, mode: number, offset: number, bytes: number]
): Promise<number> {
  return callAsync(rawFallocate, args);
}

/** Calls sendmsg(2). `message` starts with a struct msghdr. */
export function sendmsg(fd: number, message: Uint32Array, flags: number): number {
  const value = rawSendmsg(fd, message, flags) as number;
  return value === -1 ? -koffi.errno() : value;
}

/** Sends as much as the socket accepts without blocking. */
export function sendNow(fd: number, bytes: Uint8Array, count: number): void {
  rawSend(fd, bytes, count, MSG_DONTWAIT | MSG_NOSIGNAL);
}

export function recvmsg(fd: number, message: Uint32Array, flags: number): number {
  const value = rawRecvmsg(fd, message, flags) as number;
  return value === -1 ? -koffi.errno() : value;
}

export function clockGettime(clock: number, time: Uint32Array): void {
  rawClockGettime(clock, time);
}

/** Creates a nonblocking, close-on-exec eventfd. */
export function eventfd(): number {
  return toResult(rawEventfd(0, EFD_CLOEXEC_NONBLOCK) as number);
}

export function dup(fd: number): number {
  return toResult(rawFcntl(fd, F_DUPFD_CLOEXEC, 0) as number);
}

const F_DUPFD_CLOEXEC = 1030;
const F_GETFL = 3;
const F_SETFL = 4;
const O_NONBLOCK = 0x800;

/**
 * Clears O_NONBLOCK, because with that flag io_uring may return EAGAIN instead of waiting for the
 * descriptor.
 */
export function setBlocking(fd: number): void {
  const flags = rawFcntl(fd, F_GETFL, 0) as number;
  rawFcntl(fd, F_SETFL, flags & ~O_NONBLOCK);
}

/** Sets O_NOATIME. Returns false if the process neither owns the file nor has CAP_FOWNER. */
export function setNoatime(fd: number): boolean {
  const flags = rawFcntl(fd, F_GETFL, 0) as number;
  return flags >= 0 && rawFcntl(fd, F_SETFL, flags | constants.O_NOATIME) === 0;
}

/**
 * Exits the process without waiting for its threads. This bypasses Node's cleanup, so the function
 * first restores blocking mode on stdin, stdout and stderr for the next program that uses them.
 */
export function exitImmediately(code: number): void {
  for (const fd of [0, 1, 2]) setBlocking(fd);
  rawExit(code);
}

const SOL_SOCKET = 1;
const SO_SNDBUF = 7;
const SO_DOMAIN = 39;
const AF_UNIX = 1;

/** Sets SO_SNDBUF. The kernel silently caps the value. */
export function setSendBuffer(fd: number, bytes: number): void {
  rawSetsockopt(fd, SOL_SOCKET, SO_SNDBUF, Int32Array.of(bytes), 4);
}

export function isUnixSocket(fd: number): boolean {
  const domain = Int32Array.of(0);
  rawGetsockopt(fd, SOL_SOCKET, SO_DOMAIN, domain, Uint32Array.of(4));
  return domain[0] === AF_UNIX;
}

export function close(fd: number): number {
  return toResult(rawClose(fd) as number);
}

export function shutdown(fd: number, how: number): number {
  return toResult(rawShutdown(fd, how) as number);
}

export function yieldCpu(): void {
  rawYield();
}
