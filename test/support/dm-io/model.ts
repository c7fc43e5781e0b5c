// The reference model of the randomized dm-io test (batch.ts). A "case" is one request, and a
// region is a range of sectors on one disk. The model derives each case's expected result from its
// regions and the disks' faults, and compares that result with the recorded outcome and with the
// log, the list of all bios that the fake disks received. The model is independent of how dm-io
// queues and counts bios.
//
// All checks throw ModelError. Labels such as R6 in the messages refer to the numbered rules in
// core/dm-io/README.md.
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { hasData, REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { DmIoCase, TestRegion } from './cases.ts';
import {
  possibleErrnos,
  type FakeDisk,
  type DiskScheduler,
  type BioLogEntry,
} from './fake-disk.ts';

/** -EIO, the return value of a failed dm-io call. */
const EIO_RETURN = -5;

class ModelError extends Error {
  override readonly name = 'ModelError';
}

function assertModel(condition: boolean, message: () => string): void {
  if (!condition) throw new ModelError(message());
}

/** Returns a copy of each disk's content, to be passed to `checkBatch` after the batch. */
export function copyDisks(disks: readonly FakeDisk[]): Map<FakeDisk, Uint8Array> {
  return new Map(disks.map((d) => [d, d.bytes.slice()]));
}

/**
 * Finds the logged bios of a case's request, checks that they have all completed, and records them
 * in `testCase.entries` and `entryOwners`. Call this when the case completes, because dm-io reuses
 * the request object afterward.
 */
export function assignLogEntries(
  scheduler: DiskScheduler,
  entryOwners: Map<BioLogEntry, DmIoCase>,
  testCase: DmIoCase,
): void {
  for (let i = testCase.logStart; i < scheduler.log.length; i += 1) {
    const entry = scheduler.log[i] as BioLogEntry;
    if (entryOwners.has(entry)) continue;
    if (testCase.request === null) {
      // DmIoServices, the API modeled on the kernel's dm_io_sync, does not expose the request
      // object of a synchronous call. The bios of such a call are those that have the SYNC flag and
      // do not belong to a request that the test created.
      const { request, flags } = entry;
      if ((flags & REQ_FLAG.SYNC) === 0 || request === null || explicitRequests.has(request))
        continue;
    } else if (entry.request !== testCase.request) continue;
    assertModel(
      entry.completedAt > 0,
      () => `request completed before its bio ${describeEntry(entry)} (R7)`,
    );
    entryOwners.set(entry, testCase);
    testCase.entries.push(entry);
  }
}

const explicitRequests = new WeakSet<object>();

/**
 * Marks a request object as created by the test, so that `assignLogEntries` does not attribute its
 * bios to a synchronous call of DmIoServices, whose request object is unknown.
 */
export function markExplicitRequest(request: object): void {
  explicitRequests.add(request);
}

/**
 * Checks the outcome of every case, and that every logged bio belongs to a case and has completed.
 * Then checks the final content of all disks, and of the buffers of all cases that submitted a bio.
 * `bytes` holds the disks' initial content and is modified.
 * @throws ModelError that describes the first difference.
 */
export function checkBatch(
  cases: readonly DmIoCase[],
  scheduler: DiskScheduler,
  entryOwners: ReadonlyMap<BioLogEntry, DmIoCase>,
  bytes: ReadonlyMap<FakeDisk, Uint8Array>,
): void {
  cases.forEach((testCase, i) => checkOutcome(testCase, `case ${i} (${describeCase(testCase)})`));
  for (const entry of scheduler.log) {
    assertModel(
      entryOwners.has(entry),
      () => `a bio belongs to no request: ${describeEntry(entry)}`,
    );
    assertModel(entry.completedAt > 0, () => `a bio never completed: ${describeEntry(entry)}`);
  }
  const memories = replay(scheduler, entryOwners, bytes);
  for (const [testCase, expected] of memories) {
    assertModel(bytesEqual(testCase.memory.backing, expected), () => {
      return `memory of ${describeCase(testCase)} differs at byte ${findFirstDifference(testCase.memory.backing, expected)}`;
    });
  }
  for (const [disk, expected] of bytes) {
    assertModel(bytesEqual(disk.bytes, expected), () => {
      return `${disk.name} differs at sector ${findFirstDifference(disk.bytes, expected) / SECTOR_SIZE}`;
    });
  }
}

function isMultiRegionRead(testCase: DmIoCase): boolean {
  return testCase.op === REQ_OP.READ && testCase.regions.length > 1;
}

/**
 * Checks that a case completed exactly once, and not inside the submitting call if it is
 * asynchronous. Also checks its error bits, per-region errnos, return value and bios. A read of
 * several regions must instead return -EIO without any I/O. `name` is the prefix of error messages.
 */
function checkOutcome(testCase: DmIoCase, name: string): void {
  assertModel(
    testCase.completionCount === 1,
    () => `${name}: completed ${testCase.completionCount} times`,
  );
  assertModel(!testCase.completedInline, () => `${name}: completed inside the submitting call`);
  if (isMultiRegionRead(testCase)) {
    assertModel(
      testCase.entries.length === 0,
      () => `${name}: I/O for a read of several regions (R1)`,
    );
    assertModel(testCase.ret === EIO_RETURN, () => `${name}: returned ${testCase.ret} (R1)`);
    assertModel(
      testCase.errorBits === (testCase.isSync ? 0n : 1n),
      () => `${name}: bits ${testCase.errorBits} (R1)`,
    );
    return;
  }
  let bits = 0n;
  testCase.regions.forEach((region, i) => {
    const errnos = expectedErrnos(testCase, region);
    const errno = testCase.errnos[i];
    if (errnos.size > 0) bits |= 1n << BigInt(i);
    const isExpected = errnos.size === 0 ? errno === 0 : errnos.has(errno ?? 0);
    assertModel(
      isExpected,
      () => `${name}: region ${i} errno ${errno}, expected ${[...errnos].join('/')}`,
    );
    checkRegionEntries(testCase, i, region, name);
  });
  assertModel(
    testCase.errorBits === bits,
    () => `${name}: bits ${testCase.errorBits}, expected ${bits} (R6)`,
  );
  const ret = testCase.isSync && bits !== 0n ? EIO_RETURN : 0;
  assertModel(
    testCase.ret === ret,
    () => `${name}: returned ${testCase.ret}, expected ${ret} (R9)`,
  );
  checkPhases(testCase, name);
}

/** Returns whether the case is a FLUSH or has the PREFLUSH flag. */
function hasFlush(testCase: DmIoCase): boolean {
  return testCase.op === REQ_OP.FLUSH || (testCase.flags & REQ_FLAG.PREFLUSH) !== 0;
}

/**
 * Returns the errnos that the region may report. An empty result means that the region must
 * succeed. If the request includes a flush that must fail, only the errnos of that flush are
 * returned, because no data is sent then.
 */
function expectedErrnos(
  testCase: DmIoCase,
  { device, sector, count }: TestRegion,
): ReadonlySet<number> {
  const flush = hasFlush(testCase) ? possibleErrnos(device, REQ_OP.FLUSH, 0, 0) : new Set<number>();
  if (testCase.op === REQ_OP.FLUSH || flush.size > 0 || count === 0) return flush;
  return possibleErrnos(device, testCase.op, sector, count);
}

/**
 * Checks that a region received one flush if the request asked for it, and that the data bios cover
 * the region exactly once, in order. There must be no data bios if the flush failed or the disk
 * does not support the operation. Unless the memory is a page list or an array of BioVecs, the
 * number of bios must also be minimal.
 */
function checkRegionEntries(
  testCase: DmIoCase,
  index: number,
  region: TestRegion,
  name: string,
): void {
  const entries = testCase.entries.filter(({ tag }) => tag === index);
  const flush = entries.filter(({ op }) => op === REQ_OP.FLUSH);
  const data = entries.filter(({ op }) => op !== REQ_OP.FLUSH);
  const label = `${name}: region ${index}`;
  assertModel(
    flush.length === (hasFlush(testCase) ? 1 : 0),
    () => `${label} got ${flush.length} flushes`,
  );
  const hasRange = flush.some(({ sector, sectors }) => sector + sectors !== 0);
  assertModel(!hasRange, () => `${label} got a flush with a range`);
  const disk = region.device;
  const flushFailed = flush.some(({ error }) => error !== 0);
  const limit = maxBioSectors(testCase, disk);
  const expectsNoData = testCase.op === REQ_OP.FLUSH || flushFailed || limit === 0;
  let next = region.sector;
  for (const entry of data) {
    assertModel(
      entry.disk === disk && entry.op === testCase.op,
      () => `${label}: ${describeEntry(entry)}`,
    );
    assertModel(entry.sector === next, () => `${label} continues at ${entry.sector}, not ${next}`);
    next += entry.sectors;
  }
  const end = region.sector + (expectsNoData ? 0 : region.count);
  assertModel(next === end, () => `${label} ends at ${next}, not ${end}`);
  if (expectsNoData || testCase.memory.shape === 'pages' || testCase.memory.shape === 'vecs')
    return;
  const bios = Math.ceil(region.count / limit);
  assertModel(
    data.length === bios,
    () => `${label} in ${data.length} bios, ${bios} would suffice (R20)`,
  );
}

/** Returns the disk's size limit for one bio of this operation, or 0 if it is unsupported. */
function maxBioSectors({ op }: DmIoCase, { limits }: FakeDisk): number {
  const blockSectors = limits.logicalBlockSize / SECTOR_SIZE;
  if (hasData(op)) return limits.maxSectors;
  if (op === REQ_OP.DISCARD)
    return Math.floor(limits.maxDiscardSectors / blockSectors) * blockSectors;
  return Math.floor(limits.maxWriteZeroesSectors / blockSectors) * blockSectors;
}

/**
 * Checks that no data bio was submitted before the request's last flush completed, and checks the
 * flags of every bio. A data bio has the request's flags without PREFLUSH, and a flush keeps only
 * SYNC. All bios of a synchronous request have SYNC.
 */
function checkPhases(testCase: DmIoCase, name: string): void {
  const sync = testCase.isSync ? REQ_FLAG.SYNC : 0;
  let lastFlush = 0;
  for (const { op, flags, completedAt } of testCase.entries) {
    const isFlush = op === REQ_OP.FLUSH;
    const wanted = (testCase.flags | sync) & (isFlush ? REQ_FLAG.SYNC : ~REQ_FLAG.PREFLUSH);
    assertModel(flags === wanted, () => `${name}: a bio with flags ${flags}, expected ${wanted}`);
    if (isFlush) lastFlush = Math.max(lastFlush, completedAt);
  }
  for (const { op, submittedAt } of testCase.entries) {
    const isEarly = op !== REQ_OP.FLUSH && submittedAt < lastFlush;
    assertModel(!isEarly, () => `${name}: data sent before the last flush completed (R18)`);
  }
}

/**
 * Applies the logged bios, in completion order, to the disk copies in `bytes`. Returns the expected
 * memory content of each case that submitted a bio.
 */
function replay(
  scheduler: DiskScheduler,
  entryOwners: ReadonlyMap<BioLogEntry, DmIoCase>,
  bytes: ReadonlyMap<FakeDisk, Uint8Array>,
): ReadonlyMap<DmIoCase, Uint8Array> {
  const memories = new Map<DmIoCase, Uint8Array>();
  for (const testCase of entryOwners.values()) {
    if (!memories.has(testCase)) memories.set(testCase, testCase.memory.initialBytes.slice());
  }
  const inOrder = [...scheduler.log].sort((a, b) => a.completedAt - b.completedAt);
  for (const entry of inOrder) {
    const testCase = entryOwners.get(entry) as DmIoCase;
    applyEntry(
      entry,
      testCase,
      memories.get(testCase) as Uint8Array,
      bytes.get(entry.disk) as Uint8Array,
    );
  }
  return memories;
}

/**
 * Applies one bio to the expected memory and disk content. A failed read must zero its memory, and
 * a failed write stores only the sectors that were transferred. A successful DISCARD or
 * WRITE_ZEROES zeroes the range on the disk.
 */
function applyEntry(
  entry: BioLogEntry,
  testCase: DmIoCase,
  memory: Uint8Array,
  disk: Uint8Array,
): void {
  if (entry.op === REQ_OP.FLUSH) return;
  if (!hasData(entry.op)) {
    if (entry.error === 0)
      disk.fill(0, entry.sector * SECTOR_SIZE, (entry.sector + entry.sectors) * SECTOR_SIZE);
    return;
  }
  const region = testCase.regions[entry.tag] as TestRegion;
  const start = (region.memorySector ?? 0) + entry.sector - region.sector;
  const isWrite = entry.op === REQ_OP.WRITE;
  const sectorCount = isWrite ? entry.transferredSectors : entry.sectors;
  for (let i = 0; i < sectorCount; i += 1) {
    const from = testCase.memory.sectorOffsets[start + i] as number;
    const diskOffset = (entry.sector + i) * SECTOR_SIZE;
    if (isWrite)
      disk.set(testCase.memory.initialBytes.subarray(from, from + SECTOR_SIZE), diskOffset);
    else if (entry.error !== 0) memory.fill(0, from, from + SECTOR_SIZE);
    else memory.set(disk.subarray(diskOffset, diskOffset + SECTOR_SIZE), from);
  }
}

function bytesEqual(a: Uint8Array, b: Uint8Array): boolean {
  return Buffer.compare(a, b) === 0;
}

function findFirstDifference(a: Uint8Array, b: Uint8Array): number {
  return a.findIndex((value, i) => value !== b[i]);
}

function describeCase(testCase: DmIoCase): string {
  const mode = testCase.isSync ? 'sync' : 'async';
  return `${testCase.api} ${mode} op ${testCase.op} flags ${testCase.flags} ${testCase.memory.shape}, ${testCase.regions.length} regions`;
}

function describeEntry({ disk, op, sector, sectors, tag }: BioLogEntry): string {
  return `${disk.name} op ${op} sector ${sector} + ${sectors} tag ${tag}`;
}
