// Writes the chunks of one region copy (region-copy.ts), and decides what a write error means.

import { ERRNO } from '../../base/errno.ts';
import { sectorsFloor, sectorsToBytes } from '../../base/units.ts';
import { isEnospcWithoutLoss } from '../../block/limits.ts';
import { REQ_FLAG } from '../../block/op.ts';
import { awaitCallbackNow, type Task } from '../../block/task.ts';
import { zeroesByDiscard, type Leg } from '../legs/leg.ts';
import type { ResyncContext } from '../state.ts';
import { isZero } from '../background/compare-bytes.ts';
import type { Chunk, CopyIo, DataChunk, WriteFailure } from './copy-io.ts';
import type { CopyPlan } from './copy-plan.ts';
import type { CopySourceSelector } from './copy-source.ts';

/** The result of one attempt at a chunk. */
export type ChunkResult =
  /** The copy can continue after this many sectors. */
  | { readonly doneSectors: number }
  /** The chunk must start again, with a new choice of source and size. */
  | 'retry'
  /** The copy must give up on the region. */
  | 'failed';

type RepairResult = 'repaired' | 'retry' | 'failed';

interface CopiedRegions {
  readonly region: number;
  readonly lastRegion: number;
}

/** The legs that receive one copy, and what has been written to them so far. */
export class CopyTargets {
  /**
   * The legs on which the region will be current after the copy. A leg that goes out of sync during
   * the copy does not become a target, because it has missed the earlier chunks.
   */
  legs: readonly Leg[];
  /**
   * Former targets that failed a write but could not be ejected, for example because no other leg
   * has some of their data. The copy continues without them.
   */
  readonly unwritableLegs: Leg[] = [];
  /** The bytes of data written to each target, excluding WRITE_ZEROES requests. */
  writtenBytes = 0;
  /** False as long as every chunk has gone to all active legs with FUA. */
  needsFlush: boolean;
  /** True if a failed write or flush elsewhere may have undone the writes. */
  isInvalidated = false;
  private readonly mirror: ResyncContext;
  private readonly io: CopyIo;
  private readonly sources: CopySourceSelector;
  private readonly copy: CopiedRegions;
  private readonly plan: CopyPlan;

  constructor(
    mirror: ResyncContext,
    io: CopyIo,
    sources: CopySourceSelector,
    copy: CopiedRegions,
    plan: CopyPlan,
  ) {
    this.mirror = mirror;
    this.io = io;
    this.sources = sources;
    this.copy = copy;
    this.plan = plan;
    const needsRegion = ({ outOfSync, lostWrites }: Leg): boolean =>
      plan.isInconsistent || outOfSync.test(copy.region) || lostWrites.test(copy.region);
    this.legs = mirror.legs.filter((leg) => leg.isActive && needsRegion(leg));
    this.needsFlush = !plan.mayDifferOnDisk || plan.method === 'compare';
  }

  /** Adds a source that could not read a chunk, so that the rest of the copy repairs that leg. */
  addFailedSource(leg: Leg): void {
    if (!this.legs.includes(leg)) this.legs = [...this.legs, leg];
  }

  dropInactiveLegs(): void {
    this.legs = this.legs.filter((leg) => leg.isActive);
  }

  /** Returns the targets for data from `source`. The source needs its own data only after lost writes. */
  listRecipients(source: Leg): readonly Leg[] {
    const isDurableOnSource = !source.lostWrites.test(this.copy.region);
    return this.legs.filter((leg) => leg.isActive && !(isDurableOnSource && leg === source));
  }

  /** Passes over sectors that are written to no leg. */
  skip(sectors: number): ChunkResult {
    this.needsFlush = true;
    return { doneSectors: sectors };
  }

  /**
   * Makes the compared legs equal to `chunk`. Returns `retry` after an ENOSPC that has lost no data,
   * because an ordinary copy can then try the opposite direction.
   */
  *repairDifferences(chunk: DataChunk): Task<RepairResult> {
    let result: RepairResult = 'repaired';
    yield* this.io.writeDifferences(chunk, (failure) => {
      if (!this.plan.hasLostWrites && isHarmlessEnospc(failure)) {
        if (result !== 'failed') result = 'retry';
      } else if (!this.tryDropTarget(failure, { hadFua: true, isRequired: true }))
        result = 'failed';
    });
    return result;
  }

  /** Writes the chunk to `legs`, which must be active targets. */
  *write(legs: readonly Leg[], chunk: Chunk): Task<ChunkResult> {
    const { mirror } = this;
    if (legs.length === 0) return this.skip(chunk.sectors);
    if (mirror.legs.some((leg) => leg.isActive && !legs.includes(leg))) this.needsFlush = true;

    if (this.couldOutvoteLeg(legs, chunk)) {
      this.revokeVotes(legs);
      // The superblock must record the lost votes before the write, so that they survive a crash.
      if (mirror.updateQueue.blocksReads) {
        const errno = yield* awaitCallbackNow<number>((onCommitted) =>
          mirror.updateQueue.wait({ requiredVersion: 0, onCommitted }),
        );
        // Start again, because legs may have failed in the meantime.
        return errno === ERRNO.OK ? 'retry' : 'failed';
      }
    }

    const canZero = legs.every((leg) => leg.attachedDevice.limits.maxWriteZeroesSectors > 0);
    if (canZero && (chunk.data === null || isZero(chunk.data, sectorsToBytes(chunk.sectors))))
      return yield* this.writeZeroes(legs, chunk);
    return yield* this.writeData(legs, chunk);
  }

  /**
   * Returns true if some in-sync leg is neither the source nor one of `legs`. A scrub can repair a
   * mismatch by a majority vote. If a corrupt leg A is copied to leg C while leg B keeps its own
   * data, A and C would outvote B.
   */
  private couldOutvoteLeg(legs: readonly Leg[], { source }: Chunk): boolean {
    return this.mirror.legs.some(
      (leg) => leg.state === 'in-sync' && leg !== source && !legs.includes(leg),
    );
  }

  private revokeVotes(legs: readonly Leg[]): void {
    const voters = legs.filter(({ hasVote }) => hasVote);
    for (const leg of voters) this.mirror.scrub.revokeVote(leg);
    if (voters.length > 0) this.mirror.updateQueue.requestBarrierUpdate();
  }

  /** Uses WRITE_ZEROES, so that the legs can keep a hole, or a plain write if a leg rejects that. */
  private *writeZeroes(legs: readonly Leg[], chunk: Chunk): Task<ChunkResult> {
    // Copied zeros may be a client's, so they must not depend on a discard that a power cut can undo.
    const isCopy = chunk.source !== null || chunk.data !== null;
    const isAtRisk = isCopy && legs.some(zeroesByDiscard);
    const allocation =
      isAtRisk || this.mustAllocate(legs, chunk) ? REQ_FLAG.NOUNMAP : REQ_FLAG.NONE;
    const flags = this.chooseFlags(legs) | allocation;
    const failures = yield* this.io.write(legs, { ...chunk, data: null }, flags);
    if (!failures.some(isUnsupported)) return this.finishWrite(legs, chunk, flags, failures);

    // Handle the other errors first, because a device reports a failed cache flush only once.
    const others = failures.filter(
      (failure) => !isUnsupported(failure) && !isHarmlessEnospc(failure),
    );
    if (!this.tryDropTargets(legs, chunk, flags, others)) return 'failed';
    const remaining = legs.filter((leg) => leg.isActive && !this.unwritableLegs.includes(leg));
    if (remaining.length === 0) return { doneSectors: chunk.sectors };
    return yield* this.writeData(remaining, chunk);
  }

  private *writeData(legs: readonly Leg[], wholeChunk: Chunk): Task<ChunkResult> {
    const chunk = wholeChunk.data === null ? this.fillWithZeros(wholeChunk) : wholeChunk;
    const flags = this.chooseFlags(legs);
    this.writtenBytes += sectorsToBytes(chunk.sectors);
    const failures = yield* this.io.write(legs, chunk, flags);
    return this.finishWrite(legs, chunk, flags, failures);
  }

  /** Returns as much of a chunk of zeros as fits into the buffer. */
  private fillWithZeros(chunk: Chunk): DataChunk {
    const sectors = Math.min(chunk.sectors, sectorsFloor(this.io.chunkBytes));
    return { ...chunk, sectors, data: this.io.acquireBuffer().fill(0, 0, sectorsToBytes(sectors)) };
  }

  /**
   * Returns FUA where a leg may hold different data on disk. Otherwise a power failure could bring
   * that data back after a client has read the new version (invariant I6).
   */
  private chooseFlags(legs: readonly Leg[]): number {
    const hadCorruption = legs.some(({ corruptRegions }) => corruptRegions.test(this.copy.region));
    return this.plan.mayDifferOnDisk || hadCorruption ? REQ_FLAG.FUA : REQ_FLAG.BACKGROUND;
  }

  /**
   * Returns true if zeroing the chunk must allocate its space. A file that gets the snapshot store also
   * gets its space, so that copying a chunk is unlikely to fill a filesystem. A repair must not allocate,
   * because a full filesystem may have caused it. Remote legs and disks stay thin, as when the store is created.
   */
  mustAllocate(legs: readonly Leg[], { sector, sectors }: Chunk): boolean {
    const { originSectors, settings } = this.mirror;
    if (settings.preallocate === true) return true;
    const isInStore = originSectors > 0 && sector + sectors > originSectors;
    return isInStore && !this.plan.isInconsistent && legs.every(isLocalFile);
  }

  private finishWrite(
    legs: readonly Leg[],
    chunk: Chunk,
    flags: number,
    failures: readonly WriteFailure[],
  ): ChunkResult {
    if (failures.length > 0 && this.tryReverseDirection(chunk, failures)) return 'retry';
    if (!this.tryDropTargets(legs, chunk, flags, failures)) return 'failed';
    return { doneSectors: chunk.sectors };
  }

  /**
   * Handles a write that failed only with ENOSPC, and only on in-sync legs, by excluding its source.
   * This applies only to an inconsistent region without lost writes. The data of any in-sync leg is
   * valid there, so a leg that has no space for the source's data can supply its own instead. If all
   * legs have been tried, the chunk is halved, down to one block. Returns true if a retry may succeed.
   */
  private tryReverseDirection(
    { source, sectors }: Chunk,
    failures: readonly WriteFailure[],
  ): boolean {
    const { plan, sources } = this;
    if (!plan.isInconsistent || plan.hasLostWrites || source === null) return false;
    if (!failures.every((failure) => isHarmlessEnospc(failure) && failure.leg.state === 'in-sync'))
      return false;
    sources.exclude(source, ERRNO.ENOSPC);
    sources.addNoSpaceLegs(failures.map(({ leg }) => leg));
    if (sources.chooseLeg(this.copy.region, true) !== null) return true;
    if (sectors <= this.mirror.blockSectors) return false;
    sources.halveChunk(sectors);
    return true;
  }

  /** Handles the failures of a write to `legs`, and returns true if the copy can continue. */
  private tryDropTargets(
    legs: readonly Leg[],
    { source }: Chunk,
    flags: number,
    failures: readonly WriteFailure[],
  ): boolean {
    const hadFua = (flags & REQ_FLAG.FUA) !== 0;
    for (const failure of failures) {
      // Without such a leg, nothing would have been written, or the in-sync legs would still differ.
      const isRequired = legs.length === 1 || (this.plan.isInconsistent && failure.leg !== source);
      if (!this.tryDropTarget(failure, { hadFua, isRequired })) return false;
    }
    return true;
  }

  /**
   * Reports a failed write, which normally ejects the leg. A leg that cannot be ejected moves to
   * `unwritableLegs`. Returns false instead if the leg is required and still in sync.
   */
  private tryDropTarget(
    { leg, errno }: WriteFailure,
    { hadFua, isRequired }: { readonly hadFua: boolean; readonly isRequired: boolean },
  ): boolean {
    if (!leg.isActive) return true;
    const wasInvalidated = this.isInvalidated;
    const regions = { first: this.copy.region, last: this.copy.lastRegion };
    const fault = { kind: 'resync', errno, mayBeFlushError: hadFua, regions } as const;
    const isEjected = this.mirror.legErrors.handleWriteError(leg, fault);
    if (isEjected) return true;
    if (isRequired && leg.state === 'in-sync') return false;
    // The error may have invalidated all copies, but the data on the other targets is still valid.
    this.isInvalidated = wasInvalidated;
    this.legs = this.legs.filter((target) => target !== leg);
    this.unwritableLegs.push(leg);
    this.needsFlush = true;
    return true;
  }
}

function isUnsupported({ errno }: WriteFailure): boolean {
  return errno === ERRNO.EOPNOTSUPP;
}

/** Returns true for an ENOSPC that cannot have affected earlier writes. */
function isHarmlessEnospc({ leg, errno }: WriteFailure): boolean {
  return isEnospcWithoutLoss(leg.device?.limits, errno);
}

function isLocalFile({ attachedDevice }: Leg): boolean {
  return attachedDevice.remote === undefined && attachedDevice.limits.isDisk !== true;
}
