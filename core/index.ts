/**
 * The public entry point `dmiod/core`: the kernel's dm-io as a library with no dependency on
 * Node.js. A dm-io request reads one region (a sector range on a block device) or writes one buffer
 * to up to 64 regions, and reports one error bit per region. core/dm-io/README.md lists the rules,
 * and examples/ uses the library on real files.
 *
 * A user supplies two things. The first is a `Loop`, the queue that delivers all completions:
 *
 *     const loop = new Loop({ wake: () => setImmediate(() => loop.run()), block: () => false });
 *
 * The second is the devices: `MemoryDevice`, or any other implementation of `BlockDevice`.
 * On Node.js, the entry point `dmiod/node` supplies both, for files and disks.
 */

// The classic interface of the kernel's dm-io.txt, with a synchronous and an asynchronous function
// for each type of buffer: page list, bio vectors (Bvec) and contiguous memory (Vm).
export {
  dmIoAsync,
  dmIoAsyncBvec,
  dmIoAsyncVm,
  dmIoGet,
  dmIoPut,
  dmIoReserve,
  dmIoSync,
  dmIoSyncBvec,
  dmIoSyncVm,
} from './dm-io/kernel-api.ts';
export { DmIoServices, MAX_PAGES, READ, REQUESTS_PER_PAGE, WRITE } from './dm-io/services.ts';
export type { DmIoRoutine, Rw } from './dm-io/services.ts';
export type { DmIoSyncResult } from './dm-io/wait.ts';

// The interface of current kernels: `dm_io()`, with explicit requests and clients.
export { dmIo, DmIoCall } from './dm-io/io.ts';
export type { DmIoReturn } from './dm-io/io.ts';
export { DmIoClient } from './dm-io/client.ts';
export type { DmIoOwner } from './dm-io/request.ts';
export { DmIoMemory, MEMORY_KIND } from './dm-io/memory.ts';
export type { MemoryKind, PageList } from './dm-io/memory.ts';
export { inParts, IoRegion, MAX_REGIONS } from './dm-io/region.ts';
export type { IoRegionSpec } from './dm-io/region.ts';
export { DmIoArgumentError, DmIoWaitError } from './dm-io/errors.ts';

// Types and helpers for implementing a block device.
export { Bio, BioVec } from './block/bio.ts';
export type { BioOwner } from './block/bio.ts';
export { bioError } from './block/device.ts';
export type { BlockDevice } from './block/device.ts';
export { DEFAULT_LIMITS, stackLimits } from './block/limits.ts';
export type { QueueLimits } from './block/limits.ts';
export { Loop } from './block/loop.ts';
export type { Completion, LoopDriver } from './block/loop.ts';
export { MemoryDevice } from './block/memory-device.ts';
export { hasData, isWriteOp, opName, REQ_FLAG, REQ_OP } from './block/op.ts';
export type { ReqOp } from './block/op.ts';

// Errors, error bits and units.
export { AssertionError } from './base/assert.ts';
export { ERRNO, errnoName } from './base/errno.ts';
export { ErrorBits } from './base/error-bits.ts';
export { MAX_SECTORS, PAGE_SIZE, SECTOR_SIZE } from './base/units.ts';
