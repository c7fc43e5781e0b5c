// Argument validation for the public dm-io API. Each check throws a DmIoArgumentError that names
// the invalid argument. The checks run before any I/O and allocate nothing for valid input. Some
// checks repeat what the TypeScript types guarantee, because callers may be plain JavaScript.
//
// The memory of a request is a page list, an array of bio vectors, or one contiguous buffer.
// `neededSectors` is always the buffer size that `checkRegions` returned.

import { MAX_SECTORS, SECTOR_SIZE } from '../base/units.ts';
import type { BioVec } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import { Loop } from '../block/loop.ts';
import { hasData, REQ_FLAG, REQ_OP, type ReqOp } from '../block/op.ts';
import { DmIoArgumentError } from './errors.ts';
import { MEMORY_KIND, type DmIoMemory, type PageList } from './memory.ts';
import { MAX_REGIONS, type IoRegionSpec } from './region.ts';

const ALL_FLAGS =
  REQ_FLAG.FUA |
  REQ_FLAG.PREFLUSH |
  REQ_FLAG.SYNC |
  REQ_FLAG.NOUNMAP |
  REQ_FLAG.CLEAR_ERROR |
  REQ_FLAG.BACKGROUND |
  REQ_FLAG.META |
  REQ_FLAG.VERIFY |
  REQ_FLAG.COPY;

function isCount(value: unknown): value is number {
  return Number.isInteger(value) && (value as number) >= 0;
}

/**
 * Validates a list of at most 64 regions, including the empty regions. All devices must complete
 * their I/O on `loop`, or on the first device's loop if `loop` is null.
 *
 * @returns the buffer size in sectors that the regions need, which is the largest `memorySector +
 *   count` of a nonempty region.
 */
export function checkRegions(regions: readonly IoRegionSpec[], loop: Loop | null): number {
  if (!Array.isArray(regions)) throw new DmIoArgumentError('regions', 'not an array');
  if (regions.length > MAX_REGIONS) {
    throw new DmIoArgumentError(
      'regions',
      `${regions.length} regions exceed the maximum of ${MAX_REGIONS}`,
    );
  }
  let common = loop;
  let needed = 0;
  for (let i = 0; i < regions.length; i += 1) {
    const region = regions[i] as IoRegionSpec | null | undefined;
    if (typeof region !== 'object' || region === null) {
      throw new DmIoArgumentError(`regions[${i}]`, 'not a region');
    }
    checkDevice(region.device, i, common);
    checkRange(region, i);
    common = region.device.loop;
    const end = (region.memorySector ?? 0) + region.count;
    if (region.count > 0 && end > needed) needed = end;
  }
  return needed;
}

function checkDevice(
  device: BlockDevice | null | undefined,
  index: number,
  loop: Loop | null,
): void {
  if (typeof device !== 'object' || device === null || typeof device.submit !== 'function') {
    throw new DmIoArgumentError(`regions[${index}].device`, 'not a block device');
  }
  const limits = device.limits as BlockDevice['limits'] | null | undefined;
  if (typeof limits !== 'object' || limits === null || !(device.loop instanceof Loop)) {
    throw new DmIoArgumentError(`regions[${index}].device`, 'the device has no limits or no loop');
  }
  if (loop !== null && device.loop !== loop) {
    throw new DmIoArgumentError(
      `regions[${index}].device`,
      `${device.name} uses a different loop than the other devices`,
    );
  }
}

/**
 * Checks that the region's numbers are in range and aligned to the logical block size. The device
 * itself rejects I/O beyond its end.
 */
function checkRange(region: IoRegionSpec, index: number): void {
  const { sector, count, memorySector = 0 } = region;
  if (!isCount(sector) || sector > MAX_SECTORS) throwBadSectors(index, 'sector', sector);
  if (!isCount(count) || sector + count > MAX_SECTORS) throwBadSectors(index, 'count', count);
  if (!isCount(memorySector) || memorySector + count > MAX_SECTORS) {
    throwBadSectors(index, 'memorySector', memorySector);
  }
  const blockSize = region.device.limits.logicalBlockSize;
  const blockSectors = blockSize / SECTOR_SIZE;
  if (sector % blockSectors !== 0) throwMisaligned(index, 'sector', sector, blockSize);
  if (count % blockSectors !== 0) throwMisaligned(index, 'count', count, blockSize);
}

function throwBadSectors(index: number, field: string, value: unknown): never {
  throw new DmIoArgumentError(
    `regions[${index}].${field}`,
    `expected a whole number of sectors from 0 to ${MAX_SECTORS}, got ${String(value)}`,
  );
}

function throwMisaligned(index: number, field: string, value: number, blockSize: number): never {
  throw new DmIoArgumentError(
    `regions[${index}].${field}`,
    `${value} sectors is not a multiple of the logical block size (${blockSize} bytes)`,
  );
}

/** Checks that the direction is READ or WRITE. */
export function checkRw(rw: unknown): void {
  if (rw === REQ_OP.READ || rw === REQ_OP.WRITE) return;
  throw new DmIoArgumentError('rw', `${String(rw)} is neither READ (0) nor WRITE (1)`);
}

/** Checks that the completion callback is a function. */
export function checkRoutine(fn: unknown): void {
  if (typeof fn !== 'function') throw new DmIoArgumentError('fn', 'not a completion callback');
}

/** Checks the operation and the flags of a request passed to `dmIo`. */
export function checkOp(op: ReqOp, flags: number): void {
  if (!hasData(op) && !isDatalessOp(op)) {
    throw new DmIoArgumentError('request.op', `${String(op)} is not a valid operation`);
  }
  if (!isCount(flags) || (flags & ~ALL_FLAGS) !== 0 || flags > ALL_FLAGS) {
    throw new DmIoArgumentError(
      'request.flags',
      `${String(flags)} is not a valid combination of flags`,
    );
  }
}

function isDatalessOp(op: ReqOp): boolean {
  return op === REQ_OP.FLUSH || op === REQ_OP.DISCARD || op === REQ_OP.WRITE_ZEROES;
}

/**
 * Checks that the page list holds `neededSectors` sectors after skipping `offset` bytes of the
 * first page. `offset` must be a multiple of 512 within that page. For a read, every page is
 * validated, and for other operations only the pages that are needed.
 *
 * A circular list supplies unlimited data. That is allowed for a write, where one page can provide
 * any amount of zeros, but not for a read, where later data would overwrite earlier data. Cycles
 * are detected with Brent's algorithm, which terminates on any list and allocates nothing.
 */
export function checkPageList(
  list: PageList,
  offset: number,
  neededSectors: number,
  op: ReqOp,
): void {
  const first = list as PageList | null | undefined;
  if (typeof first !== 'object' || first === null) {
    throw new DmIoArgumentError('pageList', 'not a page list');
  }
  checkPage(first);
  if (!isCount(offset) || offset % SECTOR_SIZE !== 0 || offset >= first.page.length) {
    throw new DmIoArgumentError(
      'offset',
      `expected a multiple of 512 within the first page (${first.page.length} bytes), got ${String(offset)}`,
    );
  }
  const needed = neededSectors * SECTOR_SIZE;
  let bytes = first.page.length - offset;
  let checkpoint = first;
  let steps = 0;
  let limit = 2;
  for (let node = first.next; node !== null; node = node.next) {
    if (bytes >= needed && op !== REQ_OP.READ) return;
    if (node === checkpoint) {
      if (op !== REQ_OP.READ) return;
      throw new DmIoArgumentError('pageList', 'a circular page list is only allowed for writes');
    }
    checkPage(node);
    bytes += node.page.length;
    steps += 1;
    if (steps === limit) {
      checkpoint = node;
      steps = 0;
      limit *= 2;
    }
  }
  if (bytes < needed) throwTooShort('pageList', bytes, neededSectors);
}

function checkPage(node: PageList): void {
  const page: unknown = node.page;
  if (!(page instanceof Uint8Array)) {
    throw new DmIoArgumentError('pageList', 'a page is not a Uint8Array');
  }
  if (page.length === 0 || page.length % SECTOR_SIZE !== 0) {
    throw new DmIoArgumentError(
      'pageList',
      `the page length (${page.length} bytes) is not a positive multiple of 512`,
    );
  }
  if (node.next === undefined)
    throw new DmIoArgumentError('pageList', 'next is neither null nor a page');
}

/**
 * Validates the leading vectors that hold `neededSectors` sectors, and returns how many vectors
 * that takes. Later vectors are not examined.
 */
export function checkVecs(vecs: readonly BioVec[], neededSectors: number): number {
  if (!Array.isArray(vecs)) throw new DmIoArgumentError('vecs', 'not an array');
  const needed = neededSectors * SECTOR_SIZE;
  let bytes = 0;
  let used = 0;
  while (bytes < needed) {
    if (used === vecs.length) throwTooShort('vecs', bytes, neededSectors);
    const vec = vecs[used] as BioVec | null | undefined;
    if (typeof vec !== 'object' || vec === null) {
      throw new DmIoArgumentError(`vecs[${used}]`, 'not a bio vector');
    }
    checkVec(vec, used);
    bytes += vec.length;
    used += 1;
  }
  return used;
}

function checkVec({ page, offset, length }: BioVec, index: number): void {
  if (!((page as unknown) instanceof Uint8Array)) {
    throw new DmIoArgumentError(`vecs[${index}].page`, 'not a Uint8Array');
  }
  if (!isCount(length) || length === 0 || length % SECTOR_SIZE !== 0) {
    throw new DmIoArgumentError(
      `vecs[${index}].length`,
      `expected a positive multiple of 512, got ${String(length)}`,
    );
  }
  if (!isCount(offset) || offset + length > page.length) {
    throw new DmIoArgumentError(
      `vecs[${index}].offset`,
      `offset ${String(offset)} and length ${length} do not fit in the page (${page.length} bytes)`,
    );
  }
}

/** Checks that `data` is a Uint8Array of at least `neededSectors` sectors. */
export function checkBytes(data: Uint8Array, neededSectors: number): void {
  if (!((data as unknown) instanceof Uint8Array)) {
    throw new DmIoArgumentError('data', 'not a Uint8Array');
  }
  if (data.length < neededSectors * SECTOR_SIZE) throwTooShort('data', data.length, neededSectors);
}

function throwTooShort(argument: string, bytes: number, neededSectors: number): never {
  throw new DmIoArgumentError(
    argument,
    `too small: has ${bytes} bytes, but the regions need ${neededSectors * SECTOR_SIZE}`,
  );
}

/**
 * Checks the memory of a request passed to `dmIo`, according to its type. The memory may be absent
 * only if no data is transferred.
 */
export function checkMemory(memory: DmIoMemory, neededSectors: number, op: ReqOp): void {
  switch (memory.kind) {
    case MEMORY_KIND.NONE:
      if (neededSectors === 0 || !hasData(op)) return;
      throw new DmIoArgumentError('request.memory', 'a READ or WRITE needs memory');
    case MEMORY_KIND.PAGE_LIST:
      if (memory.list === null) throw new DmIoArgumentError('pageList', 'not a page list');
      checkPageList(memory.list, memory.listOffset, neededSectors, op);
      return;
    case MEMORY_KIND.BVEC:
      if (checkVecs(memory.vecs, neededSectors) <= memory.vecCount) return;
      throw new DmIoArgumentError(
        'vecs',
        'the first vecCount vectors are too short for the regions',
      );
    case MEMORY_KIND.VM:
      if (!isCount(memory.bytesOffset) || memory.bytesOffset > memory.bytes.length) {
        throw new DmIoArgumentError('offset', 'outside the buffer');
      }
      if (memory.bytes.length - memory.bytesOffset < neededSectors * SECTOR_SIZE) {
        throwTooShort('data', memory.bytes.length - memory.bytesOffset, neededSectors);
      }
  }
}

export function checkLoop(loop: unknown): void {
  if (!(loop instanceof Loop)) throw new DmIoArgumentError('loop', 'not a loop');
}

/**
 * Checks that `pages`, the amount by which `dmIoGet` or `dmIoPut` resizes dm-io's pool of requests,
 * is an integer from 1 to `max`. `messageSuffix` explains the limit in the error message.
 */
export function checkPages(pages: number, max: number, messageSuffix: string): void {
  if (Number.isInteger(pages) && pages >= 1 && pages <= max) return;
  throw new DmIoArgumentError(
    'pages',
    `expected a whole number from 1 to ${max}${messageSuffix}, got ${String(pages)}`,
  );
}
