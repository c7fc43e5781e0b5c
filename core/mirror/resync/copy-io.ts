// The range lock, requests and buffers of a region copy (region-copy.ts). This file decides nothing.

import { assert, getItem } from '../../base/assert.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { Completion } from '../../block/loop.ts';
import { REQ_OP, type ReqOp } from '../../block/op.ts';
import { RangeLockRequest } from '../../block/range-lock.ts';
import type { Task } from '../../block/task.ts';
import { DmIoRequest } from '../../dm-io/request.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../checksums/block-checksum.ts';
import { submitRequest } from '../format/read.ts';
import type { Leg } from '../legs/leg.ts';
import { RepairWriter } from '../background/repair.ts';
import type { ResyncContext } from '../state.ts';
import { chooseBackgroundReadFlags, LegComparison } from '../background/compare.ts';
import { ZeroMap } from '../background/zero-map.ts';

const NO_BYTES = new Uint8Array(0);

/** The part of a region that is copied at once. */
export interface Chunk {
  readonly sector: number;
  readonly sectors: number;
  /** The content, or null for zeros that were not read. The buffer can be longer than the chunk. */
  readonly data: Uint8Array | null;
  /** The leg that has this content, or null if the content was merged or never written. */
  readonly source: Leg | null;
}

export interface DataChunk extends Chunk {
  readonly data: Uint8Array;
}

export interface WriteFailure {
  readonly leg: Leg;
  readonly errno: number;
}

/**
 * Runs one operation at a time. A task continues directly from the completion of its operation, so
 * that the copy handles an error before any other request sees the leg.
 */
export class CopyIo {
  /** The result of `queryHoles`. */
  readonly holes: ZeroMap;
  /** The size of the buffers, which limits a chunk with data. Each copy sets it. */
  chunkBytes = 0;
  private readonly mirror: ResyncContext;
  private readonly lockRequest = new RangeLockRequest();
  private readonly request = new DmIoRequest();
  private readonly comparison: LegComparison;
  private readonly repairWriter: RepairWriter;
  private buffer: Uint8Array = NO_BYTES;
  private waitingTask: Completion | null = null;
  private onRepairFailure: ((failure: WriteFailure) => void) | null = null;

  constructor(mirror: ResyncContext) {
    this.mirror = mirror;
    const resume = (): void => this.resumeTask();
    this.lockRequest.owner = this;
    this.lockRequest.exclusive = true;
    this.comparison = new LegComparison(mirror, { onLegsRead: resume });
    this.repairWriter = new RepairWriter(mirror, {
      onRepairDone: resume,
      onRepairError: (leg, errno) => {
        assert(this.onRepairFailure !== null, 'a repair failed that was not started');
        this.onRepairFailure({ leg, errno });
      },
    });
    // With checksums, skip only holes of whole checksum blocks, so that the chunks stay aligned.
    const minHoleSectors = mirror.checksums === null ? 1 : CHECKSUM_BLOCK_SECTORS;
    const holeUnitSectors = Math.max(minHoleSectors, mirror.blockSectors);
    this.holes = new ZeroMap({ onZeroMapReady: resume }, mirror.clock, holeUnitSectors);
  }

  *lock(startSector: number, endSector: number): Task {
    this.lockRequest.start = startSector;
    this.lockRequest.end = endSector;
    if (!this.mirror.rangeLock.acquire(this.lockRequest)) yield* this.suspendTask();
  }

  onRangeGranted(): void {
    this.resumeTask();
  }

  unlock(): void {
    assert(!this.request.inFlight, 'D4: a copy released its lock with a request in flight');
    this.mirror.rangeLock.release(this.lockRequest);
  }

  /** Waits until there is memory for the checksums that the copy may compute. */
  *waitForChecksumSpace(): Task {
    const { checksums } = this.mirror;
    if (checksums === null) return;
    const waiter = { onChecksumSpace: () => this.resumeTask() };
    while (checksums.waitForSpace(waiter)) yield* this.suspendTask();
  }

  /** Loads the checksums of the range, if the mirror has any. They stay loaded until the next wait. */
  *loadChecksums(sector: number, sectors: number): Task {
    const { checksums } = this.mirror;
    if (checksums === null) return;
    yield (resume) =>
      checksums.load(sector, sectors, { onChecksumsLoaded: () => resume.complete() });
  }

  *queryHoles(legs: readonly Leg[], sector: number, sectors: number): Task {
    if (this.holes.query(legs, sector, sectors)) yield* this.suspendTask();
  }

  /** Reads the range from each of the legs into a separate buffer. */
  *readAll(legs: readonly Leg[], sector: number, sectors: number): Task<LegComparison> {
    this.dropAbandonedBuffers();
    this.comparison.start(legs, sector, sectors, this.chunkBytes);
    yield* this.suspendTask();
    return this.comparison;
  }

  /** Writes, with FUA, the blocks in which each leg of the last `readAll` differs from `chunk`. */
  *writeDifferences(chunk: DataChunk, onFailure: (failure: WriteFailure) => void): Task {
    const { comparison, repairWriter } = this;
    assert(this.lockRequest.isGranted, 'D4: a copy repairs a leg without its range lock');
    assert(comparison.sector === chunk.sector, 'a copy repairs a chunk that it has not compared');
    repairWriter.begin(chunk.data, chunk.sector);
    for (const [i, leg] of comparison.legs.entries()) {
      if (leg !== chunk.source && leg.isActive)
        repairWriter.addDifferences(leg, comparison.getBuffer(i), chunk.sectors);
    }
    this.onRepairFailure = onFailure;
    if (repairWriter.start()) yield* this.suspendTask();
    this.onRepairFailure = null;
  }

  /** Fills `chunk.data` from the leg, and returns 0 or an errno. */
  *read(leg: Leg, chunk: DataChunk): Task<number> {
    const flags = chooseBackgroundReadFlags(this.mirror, this.mirror.sectorToRegion(chunk.sector));
    return getItem(yield* this.submit(REQ_OP.READ, flags, [leg], chunk), 0);
  }

  /** Writes the chunk to the legs, with WRITE_ZEROES if it has no data. */
  *write(legs: readonly Leg[], chunk: Chunk, flags: number): Task<WriteFailure[]> {
    const op = chunk.data === null ? REQ_OP.WRITE_ZEROES : REQ_OP.WRITE;
    const errnos = yield* this.submit(op, flags, legs, chunk);
    return legs
      .map((leg, i) => ({ leg, errno: getItem(errnos, i) }))
      .filter(({ errno }) => errno !== 0);
  }

  private *submit(
    op: ReqOp,
    flags: number,
    legs: readonly Leg[],
    chunk: Chunk,
  ): Task<readonly number[]> {
    const { request, mirror } = this;
    const { sector, sectors, data } = chunk;
    assert(this.lockRequest.isGranted, 'D4: a copy does I/O without its range lock');
    assert(sectors > 0 && sector + sectors <= mirror.sectors, 'a chunk is outside the data area');
    assert(data === null || sectorsToBytes(sectors) <= data.length, 'a chunk exceeds its buffer');
    request.op = op;
    request.flags = flags;
    if (data === null) request.memory.setNone();
    else request.memory.setBytes(data, 0);
    request.clearRegions();
    for (const leg of legs) {
      assert(leg.isActive, 'I7: a copy uses an inactive leg');
      request.addRegion(leg.attachedDevice, sector, sectors);
      leg.beginIo();
    }
    const errnos = yield* submitRequest(mirror.ioClient, request);
    for (const leg of legs) leg.finishIo();
    assert(this.lockRequest.isGranted, 'D4: a copy lost its range lock during I/O');
    return errnos;
  }

  /** Returns a buffer of at least `chunkBytes`, which is usually that of the previous call. */
  acquireBuffer(): Uint8Array {
    this.dropAbandonedBuffers();
    if (this.buffer.length < this.chunkBytes)
      this.buffer = this.mirror.allocate(this.chunkBytes, 'bulk');
    return this.buffer;
  }

  freeBuffers(): void {
    this.buffer = NO_BYTES;
    this.comparison.freeBuffers();
  }

  /** Drops the buffers if a request that timed out may still access them (invariant D5). */
  private dropAbandonedBuffers(): void {
    if (this.repairWriter.consumeAbandonedFlag() || this.request.hasAbandonedIo) this.freeBuffers();
    this.request.hasAbandonedIo = false;
  }

  private *suspendTask(): Task {
    assert(this.waitingTask === null, 'a copy waits for two operations');
    yield (resume) => {
      this.waitingTask = resume;
    };
  }

  private resumeTask(): void {
    const { waitingTask } = this;
    assert(waitingTask !== null, 'an operation completed for which no copy waits');
    this.waitingTask = null;
    waitingTask.complete();
  }
}
