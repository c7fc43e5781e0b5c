// Fake disks for tests of dm-io, which splits a request for several regions (sector ranges on
// devices) into bios. The disks fail on configured sector ranges, and throw on any bio that exceeds
// their queue limits. A shared scheduler completes the bios in a reproducible order and logs each
// of them. Completion callbacks are queued on a Loop, and run only when the loop is run.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../util/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { bioError, type BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS, type QueueLimits } from '../../../core/block/limits.ts';
import { Loop } from '../../../core/block/loop.ts';
import { hasData, isWriteOp, REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';

/**
 * The log entry of one bio. The times are values of `DiskScheduler.clock`, and `completedAt` is 0
 * while the bio is in flight. `tag` is the index of the bio's region in its request.
 */
export interface BioLogEntry {
  readonly disk: FakeDisk;
  readonly request: DmIoRequest | null;
  readonly tag: number;
  readonly op: ReqOp;
  readonly flags: number;
  readonly sector: number;
  readonly sectors: number;
  readonly submittedAt: number;
  completedAt: number;
  error: number;
  /** The number of sectors transferred: all on success, otherwise those before the fault. */
  transferredSectors: number;
}

/**
 * Makes bios of type `op` that overlap the sectors [start, end) fail. A FLUSH ignores the range.
 */
export interface Fault {
  readonly op: ReqOp;
  readonly start: number;
  readonly end: number;
  readonly errno: number;
}

interface PendingBio {
  readonly bio: Bio;
  readonly entry: BioLogEntry;
}

/**
 * Holds the in-flight bios of all disks, and completes them in random order, or in submission order
 * if `prng` is null. Bios complete in `completeOne` and `drain`, and while a synchronous dm-io
 * request waits for its result.
 */
export class DiskScheduler {
  readonly loop: Loop;
  readonly prng: Prng | null;
  /** One entry for every bio submitted so far, in submission order. */
  readonly log: BioLogEntry[] = [];
  /** A logical clock that advances at every submission and completion. */
  clock = 0;
  private readonly pending: PendingBio[] = [];

  constructor(prng: Prng | null = null) {
    this.prng = prng;
    this.loop = new Loop({ wake: () => undefined, block: () => this.completeOne() });
  }

  get inFlight(): number {
    return this.pending.length;
  }

  /** Logs the bio and holds it as in flight. The bio's I/O is not performed yet. */
  enqueue(bio: Bio, disk: FakeDisk): void {
    const { request = null } = bio as Bio & { request?: DmIoRequest | null };
    this.clock += 1;
    const entry: BioLogEntry = {
      disk,
      request,
      tag: bio.tag,
      op: bio.op,
      flags: bio.flags,
      sector: bio.sector,
      sectors: bio.sectors,
      submittedAt: this.clock,
      completedAt: 0,
      error: 0,
      transferredSectors: 0,
    };
    this.log.push(entry);
    this.pending.push({ bio, entry });
  }

  /**
   * Executes one bio and queues its completion on the loop. Returns false if no bio is in flight.
   */
  completeOne(): boolean {
    if (this.pending.length === 0) return false;
    const index = this.prng === null ? 0 : this.prng.below(this.pending.length);
    const [{ bio, entry }] = this.pending.splice(index, 1) as [PendingBio];
    this.clock += 1;
    entry.completedAt = this.clock;
    entry.disk.execute(bio, entry);
    this.loop.defer(bio);
    return true;
  }

  /** Completes bios and runs the loop until no bio is in flight and no callback is queued. */
  drain(): void {
    for (;;) {
      const burst = this.prng === null ? 1 : this.prng.between(1, 4);
      let hasCompleted = false;
      for (let i = 0; i < burst; i += 1) hasCompleted = this.completeOne() || hasCompleted;
      if (this.loop.run() === 0 && !hasCompleted) return;
    }
  }
}

export class FakeDisk implements BlockDevice {
  name: string;
  sectors = 0;
  limits: QueueLimits = DEFAULT_LIMITS;
  scheduler: DiskScheduler;
  faults: Fault[] = [];
  bytes: Uint8Array;

  constructor(
    scheduler: DiskScheduler,
    sectors: number,
    limits: Partial<QueueLimits> = {},
    name = 'disk',
  ) {
    this.scheduler = scheduler;
    this.name = name;
    this.sectors = sectors;
    this.limits = { ...DEFAULT_LIMITS, ...limits };
    this.bytes = new Uint8Array(sectors * SECTOR_SIZE);
  }

  get loop(): Loop {
    return this.scheduler.loop;
  }

  /** Adds a fault, by default EIO on the whole disk. */
  fail(op: ReqOp, start = 0, end = Infinity, errno: number = ERRNO.EIO): this {
    this.faults.push({ op, start, end, errno });
    return this;
  }

  /**
   * Passes the bio to the scheduler, which executes it later.
   * @throws Error if the bio is malformed or exceeds the queue limits.
   */
  submit(bio: Bio): void {
    this.checkLimits(bio);
    this.scheduler.enqueue(bio, this);
  }

  /**
   * Performs the bio's I/O, and records the result in the bio and in its log entry. The bio fails
   * if it hits a fault or is invalid for this disk, for example out of range. A failed write still
   * stores the sectors before the fault, and a failed read fills its buffer with 0xee. A successful
   * DISCARD or WRITE_ZEROES zeroes the range.
   */
  execute(bio: Bio, entry: BioLogEntry): void {
    const validationError = bioError(this, bio);
    const fault = validationError === 0 ? this.findFirstFault(bio) : undefined;
    bio.error = validationError === 0 ? (fault?.errno ?? 0) : validationError;
    entry.error = bio.error;
    entry.transferredSectors = bio.sectors;
    if (fault !== undefined) entry.transferredSectors = Math.max(fault.start - bio.sector, 0);
    if (validationError !== 0) entry.transferredSectors = 0;
    if (bio.op === REQ_OP.READ && bio.error !== 0) {
      // Fill the buffer of a failed read with garbage, as a real device may. dm-io must then
      // overwrite the garbage with zeros.
      this.forEachSegment(bio, bio.sectors, (memory, from, to) => memory.fill(0xee, from, to));
    } else if (hasData(bio.op)) {
      this.forEachSegment(bio, entry.transferredSectors, (memory, from, to, offset) => {
        const segment = memory.subarray(from, to);
        if (bio.op === REQ_OP.WRITE) this.bytes.set(segment, offset);
        else segment.set(this.bytes.subarray(offset, offset + segment.length));
      });
    } else if (bio.error === 0 && bio.op !== REQ_OP.FLUSH) {
      this.bytes.fill(0, bio.sector * SECTOR_SIZE, (bio.sector + bio.sectors) * SECTOR_SIZE);
    } else {
      entry.transferredSectors = 0;
    }
  }

  /** Returns the fault with the lowest start sector among those that affect the bio, if any. */
  findFirstFault(bio: { readonly op: ReqOp; readonly sector: number; readonly sectors: number }) {
    let first: Fault | undefined;
    for (const fault of this.faults) {
      if (fault.op !== bio.op) continue;
      const overlaps = bio.sector + bio.sectors > fault.start && bio.sector < fault.end;
      if (bio.op !== REQ_OP.FLUSH && !overlaps) continue;
      if (first === undefined || fault.start < first.start) first = fault;
    }
    return first;
  }

  /**
   * Calls `visit` for each memory segment of the bio's first `sectors` sectors. `offset` is the
   * segment's byte offset on the disk.
   */
  private forEachSegment(
    bio: Bio,
    sectors: number,
    visit: (memory: Uint8Array, from: number, to: number, offset: number) => void,
  ): void {
    let offset = bio.sector * SECTOR_SIZE;
    let remaining = sectors * SECTOR_SIZE;
    for (let i = 0; remaining > 0; i += 1) {
      const vec = bio.vecs[i];
      if (vec === undefined) throw new Error('a bio with less memory than sectors');
      const length = Math.min(vec.length, remaining);
      visit(vec.page, vec.offset, vec.offset + length, offset);
      offset += length;
      remaining -= length;
    }
  }

  /**
   * Throws if the bio is malformed, exceeds the disk's queue limits, or has the PREFLUSH flag,
   * which dm-io must turn into a separate FLUSH. dm-io must never send such a bio.
   */
  private checkLimits(bio: Bio): void {
    const { logicalBlockSize, maxSectors, maxSegments } = this.limits;
    const { maxDiscardSectors, maxWriteZeroesSectors } = this.limits;
    const reject = (reason: string): never => {
      throw new Error(`${this.name} got a bio ${reason}`);
    };
    if ((bio.flags & REQ_FLAG.PREFLUSH) !== 0) reject('with PREFLUSH');
    if (bio.error !== 0) reject('with an error');
    if (!hasData(bio.op) && bio.vecCount !== 0) reject('with memory but no data');
    if (bio.op === REQ_OP.FLUSH) return;
    if (bio.sectors <= 0) reject('without sectors');
    if ((bio.sectors * SECTOR_SIZE) % logicalBlockSize !== 0)
      reject('with a partial logical block');
    if (bio.op === REQ_OP.DISCARD && bio.sectors > maxDiscardSectors)
      reject('over maxDiscardSectors');
    if (bio.op === REQ_OP.WRITE_ZEROES && bio.sectors > maxWriteZeroesSectors)
      reject('over maxWriteZeroesSectors');
    if (!hasData(bio.op)) return;
    if (bio.sectors > maxSectors) reject('over maxSectors');
    if (bio.vecCount > maxSegments) reject('over maxSegments');
    let bytes = 0;
    for (let i = 0; i < bio.vecCount; i += 1) {
      const vec = bio.vecs[i];
      if (vec === undefined || vec.length <= 0) return reject('with an empty segment');
      if (vec.offset + vec.length > vec.page.length) reject('with a segment outside its page');
      bytes += vec.length;
    }
    if (bytes < bio.sectors * SECTOR_SIZE) reject('with too little memory');
  }
}

/**
 * Returns the errnos with which an operation on this range may fail, depending on how dm-io splits
 * the range into bios. An empty result means that the operation must succeed.
 */
export function possibleErrnos(
  disk: FakeDisk,
  op: ReqOp,
  sector: number,
  sectors: number,
): Set<number> {
  const errnos = new Set<number>();
  const { readOnly, logicalBlockSize, maxDiscardSectors, maxWriteZeroesSectors } = disk.limits;
  const blockSectors = logicalBlockSize / SECTOR_SIZE;
  const unsupported =
    (op === REQ_OP.DISCARD && maxDiscardSectors < blockSectors) ||
    (op === REQ_OP.WRITE_ZEROES && maxWriteZeroesSectors < blockSectors);
  if (unsupported) return errnos.add(ERRNO.EOPNOTSUPP);
  if (isWriteOp(op) && readOnly) return errnos.add(ERRNO.EROFS);
  if (op !== REQ_OP.FLUSH && sector + sectors > disk.sectors) errnos.add(ERRNO.EIO);
  for (const fault of disk.faults) {
    if (fault.op !== op) continue;
    if (op === REQ_OP.FLUSH || (sector + sectors > fault.start && sector < fault.end)) {
      errnos.add(fault.errno);
    }
  }
  return errnos;
}
