/**
 * Keeps the daemon's code in memory.
 *
 * When memory runs out, the kernel evicts the pages of programs and libraries. It cannot free the dirty
 * pages of an attached device without running the daemon's code, so the host would stand still for minutes
 * while that code is read and evicted again and again.
 *
 * mlockall(2) cannot be used, because V8 aborts when madvise(2) fails on a locked part of its heap. Only
 * the mapped files are therefore locked. The heap can leave memory only for swap, which dmiod.service
 * forbids with MemorySwapMax=0. Until the code is locked, only the service's MemoryMin= protects it.
 */
import { readFileSync } from 'node:fs';
import { errnoName } from '../../../core/base/errno.ts';
import type { MemoryProtection } from '../../../core/control/status.ts';
import { readCgroupSettings } from './cgroup.ts';
import { PR_GET_IO_FLUSHER, systemCalls } from './syscalls.ts';
import { tryReadFile } from './try-read.ts';

/** Matches a readable, private mapping of a file in /proc/PID/maps, and captures its addresses. */
const FILE_MAPPING = /^([0-9a-f]+)-([0-9a-f]+) r..p \S+ \S+ [1-9]\d* +\//gm;
/** The value of oom_score_adj that exempts a process from the OOM killer (linux/oom.h). */
const OOM_SCORE_ADJ_MIN = '-1000';

/**
 * Reads Node.js and its libraries into memory, and locks them there. Returns null on success, and
 * otherwise the name of the errno, with nothing locked.
 * @throws ControlError with code `unsupported` if the FFI library cannot be loaded
 */
export function lockCode(): string | null {
  // Load the FFI library first, so that it is among the mappings.
  const calls = systemCalls();
  for (const [, from, to] of readFileSync('/proc/self/maps', 'utf8').matchAll(FILE_MAPPING)) {
    const start = BigInt(`0x${from}`);
    const end = BigInt(`0x${to}`);
    const result = calls.mlock(start, Number(end - start));
    if (result === 0) continue;
    calls.munlockAll();
    return errnoName(-result);
  }
  return null;
}

/** Asks the kernel which protections against a shortage of memory this process has now. */
export function readMemoryProtection(): Omit<MemoryProtection, 'isWritebackProtected'> {
  const [, lockedKib] = /^VmLck:\s*(\d+)/m.exec(tryReadFile('/proc/self/status') ?? '') ?? [];
  const reserves = readCgroupSettings('memory.min');
  return {
    lockedBytes: 1024 * Number(lockedKib ?? 0),
    isIoFlusher: systemCalls().prctl(PR_GET_IO_FLUSHER, 0) === 1,
    canBeSwapped: hasSwap() && !readCgroupSettings('memory.swap.max').includes('0'),
    hasReserve: reserves.length > 0 && !reserves.includes('0'),
    canBeOomKilled: tryReadFile('/proc/self/oom_score_adj') !== OOM_SCORE_ADJ_MIN,
  };
}

function hasSwap(): boolean {
  return !/^SwapTotal:\s*0 /m.test(tryReadFile('/proc/meminfo') ?? '');
}
