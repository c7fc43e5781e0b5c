// Generates the disks and requests of the randomized dm-io test (batch.ts). A "case" is one request
// with its recorded outcome. A region is a range of sectors on one disk.
//
// Cases cover the three APIs (DmIoServices, `dmIo` and `client.submit`) and the three types of
// memory: a page list (`pages`), an array of BioVecs (`vecs`) and a contiguous buffer (`vm`).
// model.ts defines the expected outcome.
import { ERRNO } from '../../../core/base/errno.ts';
import { DISK_ERRNOS } from '../disk-errnos.ts';
import { Prng } from '../util/prng.ts';
import { MAX_SECTORS, SECTOR_SIZE } from '../../../core/base/units.ts';
import { BioVec } from '../../../core/block/bio.ts';
import { hasData, REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { PageList } from '../../../core/dm-io/memory.ts';
import { inParts } from '../../../core/dm-io/region.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import type { DiskScheduler } from './fake-disk.ts';
import { FakeDisk, type BioLogEntry } from './fake-disk.ts';

type Api = 'services' | 'dmIo' | 'submit';

/**
 * The memory of one request. All segments lie in `backing`, separated by guard bytes, so that one
 * comparison detects any stray write. `shape` says which field the request uses: `list` for
 * `pages`, `vecs` for `vecs`, `data` for `vm`, and none for an operation without data.
 */
interface CaseMemory {
  readonly shape: 'none' | 'pages' | 'vecs' | 'vm';
  readonly backing: Uint8Array;
  /** A copy of `backing` from before the request. */
  readonly initialBytes: Uint8Array;
  /** The byte offset in `backing` of each sector of the request's memory. */
  readonly sectorOffsets: readonly number[];
  readonly list: PageList | null;
  readonly vecs: readonly BioVec[];
  readonly data: Uint8Array;
  /** The byte offset at which the data starts in the first page (`pages`) or in `data` (`vm`). */
  readonly offset: number;
}

/**
 * A range of `count` sectors on one disk. `memorySector` is the sector of the request's memory at
 * which the region's data starts, and defaults to 0.
 */
export interface TestRegion {
  readonly device: FakeDisk;
  readonly sector: number;
  readonly count: number;
  readonly memorySector?: number;
}

export interface DmIoCase {
  readonly api: Api;
  readonly isSync: boolean;
  readonly op: ReqOp;
  readonly flags: number;
  readonly regions: readonly TestRegion[];
  readonly memory: CaseMemory;
  // The remaining fields record the outcome. batch.ts and model.ts fill them in.
  completionCount: number;
  /**
   * True if an asynchronous request completed before the submitting call returned, which is a bug.
   */
  completedInline: boolean;
  /** The return value of the submitting call: 0 or a negative errno. */
  ret: number;
  /** Bit i is set if region i failed. `errnos[i]` then holds the error. */
  errorBits: bigint;
  errnos: readonly number[];
  request: DmIoRequest | null;
  /** The length of the scheduler's list of submitted bios when the case started. */
  logStart: number;
  /** The bios that dm-io submitted for this case. */
  entries: BioLogEntry[];
}

interface MutablePage {
  page: Uint8Array;
  next: MutablePage | null;
}

/** The maximum size of a disk. */
const DISK_SECTORS = 64;
/** Fixed pseudorandom bytes from which the content of disks and buffers is copied. */
const RANDOM_POOL = makeRandomPool(1 << 20);
const disks: FakeDisk[] = [];

function makeRandomPool(bytes: number): Uint8Array {
  const prng = new Prng(20240607);
  const words = new Uint32Array(bytes / 4);
  for (let i = 0; i < words.length; i += 1) words[i] = prng.u32();
  return new Uint8Array(words.buffer);
}

/** Returns a view, not a copy, of `bytes` bytes at a random position in RANDOM_POOL. */
function randomSlice(prng: Prng, bytes: number): Uint8Array {
  const start = prng.below(RANDOM_POOL.length - bytes);
  return RANDOM_POOL.subarray(start, start + bytes);
}

/**
 * Returns `count` disks with random sizes, limits, content and faults. Every call reuses the same
 * FakeDisk objects, so the disks of an earlier call become invalid.
 */
export function makeDisks(
  prng: Prng,
  scheduler: DiskScheduler,
  count: number,
): readonly FakeDisk[] {
  const faultyIndex = prng.ratio(1, 3) ? prng.below(count) : -1;
  for (let i = 0; i < count; i += 1) {
    const disk = (disks[i] ??= new FakeDisk(scheduler, DISK_SECTORS, {}, `disk${i}`));
    const blockSectors = prng.ratio(1, 4) ? 8 : 1;
    disk.scheduler = scheduler;
    disk.sectors = prng.below(DISK_SECTORS / 8 + 1) * 8;
    disk.limits = {
      logicalBlockSize: blockSectors * SECTOR_SIZE,
      maxSectors: blockSectors * prng.pick([1, 2, 3, 8, 64, 8192]),
      maxSegments: prng.pick([blockSectors, blockSectors + 1, 256]),
      maxDiscardSectors: prng.pick([
        0,
        blockSectors,
        3 * blockSectors,
        2 * blockSectors + 1,
        MAX_SECTORS,
      ]),
      maxWriteZeroesSectors: prng.pick([
        0,
        blockSectors,
        3 * blockSectors,
        2 * blockSectors + 1,
        MAX_SECTORS,
      ]),
      discardZeroes: true,
      readOnly: prng.ratio(1, 24),
    };
    disk.bytes.set(randomSlice(prng, DISK_SECTORS * SECTOR_SIZE));
    disk.faults = [];
    if (faultyIndex === -1 ? prng.ratio(1, 5) : faultyIndex === i) addFaults(prng, disk);
  }
  return disks.slice(0, count);
}

/**
 * Adds one to three faults to the disk. Each makes one type of operation fail on a random range of
 * sectors.
 */
function addFaults(prng: Prng, disk: FakeDisk): void {
  const ops = [REQ_OP.READ, REQ_OP.WRITE, REQ_OP.WRITE, REQ_OP.FLUSH, REQ_OP.DISCARD] as const;
  for (let faults = prng.between(1, 3); faults > 0; faults -= 1) {
    const start = prng.below(DISK_SECTORS);
    const end = start + prng.pick([1, 1, 4, DISK_SECTORS]);
    const errno = prng.pick([...DISK_ERRNOS, ERRNO.ENOSPC, ERRNO.ENOSPC, ERRNO.ENOSPC]);
    disk.fail(prng.ratio(1, 8) ? REQ_OP.WRITE_ZEROES : prng.pick(ops), start, end, errno);
  }
}

/**
 * Returns a case with a random API, operation, flags and memory, for regions on the disks in
 * `candidates`. The outcome fields are still empty.
 */
export function makeCase(prng: Prng, candidates: readonly FakeDisk[]): DmIoCase {
  const api = prng.pick<Api>(['services', 'services', 'dmIo', 'submit']);
  const op = api === 'services' || prng.ratio(3, 5) ? prng.pick(DATA_OPS) : prng.pick(OTHER_OPS);
  const regions = makeRegions(prng, candidates, op, api);
  const neededSectors = regions.reduce((max, { count, memorySector = 0 }) => {
    return count > 0 ? Math.max(max, memorySector + count) : max;
  }, 0);
  return {
    api,
    isSync: api !== 'submit' && prng.ratio(1, 4),
    op,
    flags: api === 'services' ? 0 : makeFlags(prng),
    regions,
    memory: hasData(op) ? makeMemory(prng, op, neededSectors, api) : NO_MEMORY,
    completionCount: 0,
    completedInline: false,
    ret: NaN,
    errorBits: 0n,
    errnos: [],
    request: null,
    logStart: 0,
    entries: [],
  };
}

const DATA_OPS = [REQ_OP.READ, REQ_OP.WRITE, REQ_OP.WRITE] as const;
const OTHER_OPS = [REQ_OP.FLUSH, REQ_OP.DISCARD, REQ_OP.WRITE_ZEROES] as const;

/** Returns a random combination of PREFLUSH, FUA, SYNC and NOUNMAP. */
function makeFlags(prng: Prng): number {
  let flags: number = REQ_FLAG.NONE;
  if (prng.ratio(1, 3)) flags |= REQ_FLAG.PREFLUSH;
  if (prng.ratio(1, 4)) flags |= REQ_FLAG.FUA;
  if (prng.ratio(1, 4)) flags |= REQ_FLAG.SYNC;
  if (prng.ratio(1, 8)) flags |= REQ_FLAG.NOUNMAP;
  return flags;
}

/**
 * Returns a number of regions from 0 to 64. A read usually gets one. Occasionally a read gets
 * several, which dm-io must reject, but never through `client.submit`, which skips validation.
 */
function pickRegionCount(prng: Prng, op: ReqOp, api: Api): number {
  const roll = prng.below(100);
  if (roll < 2) return 0;
  if (op === REQ_OP.READ) return api !== 'submit' && roll < 5 ? prng.between(2, 64) : 1;
  if (roll < 25) return 1;
  if (roll < 75) return prng.between(2, 4);
  if (roll < 90) return prng.between(5, 16);
  return roll < 95 ? prng.between(17, 63) : 64;
}

/**
 * Returns random regions on consecutive disks of `candidates`, wrapping around if necessary.
 * Usually the data of every region starts at the beginning of the request's memory. Sometimes the
 * regions use consecutive parts of the memory instead, or start at random sectors of it.
 */
function makeRegions(
  prng: Prng,
  candidates: readonly FakeDisk[],
  op: ReqOp,
  api: Api,
): readonly TestRegion[] {
  const count = pickRegionCount(prng, op, api);
  const first = prng.below(candidates.length);
  const regions: TestRegion[] = [];
  for (let i = 0; i < count; i += 1) {
    const device = candidates[(first + i) % candidates.length] as FakeDisk;
    regions.push(makeRegion(prng, device, count > 16 ? 8 : DISK_SECTORS));
  }
  const style = prng.below(8);
  if (style === 0) return inParts(regions, prng.below(3)) as unknown as readonly TestRegion[];
  if (style === 1) return regions.map((r) => ({ ...r, memorySector: prng.below(12) }));
  return regions;
}

/**
 * Returns a random region of at most `maxSectors`, aligned to the disk's logical block size. The
 * region may be empty or end one block past the end of the disk.
 */
function makeRegion(prng: Prng, device: FakeDisk, maxSectors: number): TestRegion {
  const blockSectors = device.limits.logicalBlockSize / SECTOR_SIZE;
  const blocks = device.sectors / blockSectors;
  const sector = prng.below(blocks + 1) * blockSectors;
  // Some regions extend past the end of the device, and some are empty.
  const availableSectors = Math.min(
    device.sectors - sector + (prng.ratio(1, 20) ? blockSectors : 0),
    maxSectors,
  );
  const count = prng.ratio(1, 12)
    ? 0
    : prng.below(Math.floor(availableSectors / blockSectors) + 1) * blockSectors;
  return { device, sector, count };
}

const NO_BYTES = new Uint8Array(0);
const NO_MEMORY: CaseMemory = {
  shape: 'none',
  backing: NO_BYTES,
  initialBytes: NO_BYTES,
  sectorOffsets: [],
  list: null,
  vecs: [],
  data: NO_BYTES,
  offset: 0,
};

/**
 * Returns memory of a random type, with random content, that provides at least `neededSectors`
 * sectors.
 */
function makeMemory(prng: Prng, op: ReqOp, neededSectors: number, api: Api): CaseMemory {
  const shape = prng.pick(['pages', 'vecs', 'vm'] as const);
  if (shape === 'pages') return makePages(prng, op, neededSectors);
  if (shape === 'vecs') return makeVecs(prng, neededSectors);
  const offset = api === 'services' ? 0 : prng.below(64);
  const length = offset + neededSectors * SECTOR_SIZE + prng.below(600);
  const guard = prng.below(64);
  const backing = randomSlice(prng, guard + length + 64).slice();
  const data = backing.subarray(guard, guard + length);
  const sectorOffsets: number[] = [];
  for (let i = 0; i < neededSectors; i += 1) sectorOffsets.push(guard + offset + i * SECTOR_SIZE);
  return {
    ...NO_MEMORY,
    shape,
    backing,
    initialBytes: backing.slice(),
    sectorOffsets,
    data,
    offset,
  };
}

/**
 * Allocates random bytes for at least `sectors` sectors, in segments of 1 to 8 sectors with guard
 * bytes between them. Each entry of `pieces` is the byte offset and byte length of a segment.
 */
function makeBacking(prng: Prng, sectors: number): { backing: Uint8Array; pieces: number[][] } {
  const pieces: number[][] = [];
  let used = 0;
  for (let left = sectors; left > 0 || pieces.length === 0;) {
    const guard = prng.below(32);
    const length = (prng.ratio(1, 2) ? 8 : prng.between(1, 8)) * SECTOR_SIZE;
    pieces.push([used + guard, length]);
    used += guard + length;
    left -= length / SECTOR_SIZE;
  }
  return { backing: randomSlice(prng, used + 32).slice(), pieces };
}

/**
 * Returns memory as a page list whose data may start in the middle of the first page. The list of a
 * write is sometimes circular, so its data repeats.
 */
function makePages(prng: Prng, op: ReqOp, neededSectors: number): CaseMemory {
  const isCyclic = op === REQ_OP.WRITE && prng.ratio(1, 6);
  const spare = prng.between(0, 8);
  const { backing, pieces } = makeBacking(
    prng,
    isCyclic ? prng.between(1, 16) : neededSectors + spare,
  );
  const nodes = pieces.map(([start = 0, length = 0]): MutablePage => {
    return { page: backing.subarray(start, start + length), next: null };
  });
  const cycleTarget = prng.below(nodes.length);
  nodes.forEach((node, i) => (node.next = nodes[i + 1] ?? null));
  if (isCyclic) (nodes.at(-1) as MutablePage).next = nodes[cycleTarget] as MutablePage;
  const firstSectors = (nodes[0]?.page.length ?? 0) / SECTOR_SIZE;
  const skip = isCyclic ? prng.below(firstSectors) : Math.min(spare, firstSectors - 1);
  const sectorOffsets: number[] = [];
  let done = skip * SECTOR_SIZE;
  for (
    let node = nodes[0] ?? null;
    node !== null && sectorOffsets.length < neededSectors;
    node = node.next
  ) {
    for (; done < node.page.length && sectorOffsets.length < neededSectors; done += SECTOR_SIZE) {
      sectorOffsets.push(node.page.byteOffset + done);
    }
    done = 0;
  }
  const list = nodes[0] ?? null;
  const offset = skip * SECTOR_SIZE;
  return {
    ...NO_MEMORY,
    shape: 'pages',
    backing,
    initialBytes: backing.slice(),
    sectorOffsets,
    list,
    offset,
  };
}

/** Returns memory as BioVecs that start at random offsets in their pages. */
function makeVecs(prng: Prng, neededSectors: number): CaseMemory {
  const { backing, pieces } = makeBacking(prng, neededSectors);
  const sectorOffsets: number[] = [];
  const vecs = pieces.map(([start = 0, length = 0]) => {
    for (let i = 0; i < length && sectorOffsets.length < neededSectors; i += SECTOR_SIZE)
      sectorOffsets.push(start + i);
    const padding = prng.below(start + 1);
    return new BioVec(backing.subarray(start - padding), padding, length);
  });
  return {
    ...NO_MEMORY,
    shape: 'vecs',
    backing,
    initialBytes: backing.slice(),
    sectorOffsets,
    vecs,
  };
}
