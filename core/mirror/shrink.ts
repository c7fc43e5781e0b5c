/*
 * Cuts off the end of a running mirror, so that a smaller disk can become a leg. The legs may be in any
 * state, because that is usually needed after one has failed. growing.md explains why a crash is safe.
 *
 * The superblocks and the checksums stay in place, because the sizes of the legs locate them. Only the
 * bitmap changes, so the whole change is one short pause of the clients.
 */

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { sectorsToBytes } from '../base/units.ts';
import { REQ_OP } from '../block/op.ts';
import { awaitCallback, type Task } from '../block/task.ts';
import {
  ChangeError,
  throwIfFailed,
  transferOnLeg,
  type ChangeableMirror,
  type ChangeSteps,
} from './change.ts';
import { CHECKSUM_BLOCK_SECTORS } from './checksums/block-checksum.ts';
import { getChecksumArea } from './checksums/io.ts';
import { CHECKSUMS_PER_UNIT, SECTORS_PER_UNIT } from './checksums/table.ts';
import type { Leg } from './legs/leg.ts';

export interface ShrinkRequest {
  /** The new size. The caller must have stopped using the sectors beyond it. */
  readonly sectors: number;
  /** The start of the snapshot store, or 0 for none, which takes effect together with the new size. */
  readonly originSectors: number;
  /** Called when the mirror has the new size, while the clients are still held back. */
  readonly onShrunk: () => void;
}

/** One reduction of a paused mirror. It fails with a `ChangeError` if a leg changes state meanwhile. */
export class Shrink {
  private readonly mirror: ChangeableMirror;
  private readonly steps: ChangeSteps;
  private readonly request: ShrinkRequest;
  private readonly transitionCounts = new Map<Leg, number>();

  constructor(mirror: ChangeableMirror, steps: ChangeSteps, request: ShrinkRequest) {
    assert(request.sectors < mirror.sectors, 'the new size must be below the current size');
    this.mirror = mirror;
    this.steps = steps;
    this.request = request;
  }

  *run(): Task {
    const { mirror, steps, request } = this;
    throwIfFailed(yield* steps.flushAndCommit(), null);
    for (const leg of mirror.legs) this.transitionCounts.set(leg, leg.transitionCount);
    for (const leg of this.transitionCounts.keys()) yield* this.eraseCutChecksums(leg);
    throwIfFailed(yield* steps.flushAndCommit(), null);
    this.checkUnchanged();
    try {
      yield* this.writeBitmap();
      this.checkUnchanged();
    } catch (error) {
      yield* awaitCallback<number>(mirror.loop, (done) => mirror.dirtyLog.rewriteAll(done));
      throw error;
    }
    mirror.switchToSmallerSize(request.sectors, request.originSectors);
    request.onShrunk();
    throwIfFailed(yield* steps.waitForCommit(), null);
  }

  /** Throws if a leg has come or gone, because that can write the old bitmap over the new one. */
  private checkUnchanged(): void {
    const { legs, removingLegs, checksums } = this.mirror;
    if (this.steps.isStopping) throw new ChangeError({ code: 'stopping' });
    const changed =
      removingLegs[0] ??
      [...this.transitionCounts.keys(), ...legs].find(
        (leg) => leg.transitionCount !== this.transitionCounts.get(leg),
      );
    if (changed !== undefined) throw new ChangeError({ code: 'leg-changed', leg: changed.name });
    if (checksums?.hasPending === true) throwIfFailed(ERRNO.EIO, null);
  }

  /**
   * Erases the checksums beyond the new end in the last unit that stays in use. A later growth erases only
   * the units that it adds, so its zeroed blocks would otherwise count as corrupt.
   */
  private *eraseCutChecksums(leg: Leg): Task {
    const { mirror } = this;
    const blocks = Math.floor(this.request.sectors / CHECKSUM_BLOCK_SECTORS);
    const area = getChecksumArea(mirror, leg);
    if (mirror.checksums === null || area === null || !leg.storesMetadata) return;
    const firstSector =
      area.firstSector + Math.floor(blocks / CHECKSUMS_PER_UNIT) * SECTORS_PER_UNIT;
    const unit = { firstSector, sectors: SECTORS_PER_UNIT };
    const bytes = mirror.allocate(sectorsToBytes(SECTORS_PER_UNIT));
    throwIfFailed(yield* transferOnLeg(mirror, leg, REQ_OP.READ, unit, bytes), leg);
    bytes.fill(0, (blocks % CHECKSUMS_PER_UNIT) * Int32Array.BYTES_PER_ELEMENT);
    this.checkUnchanged();
    throwIfFailed(yield* transferOnLeg(mirror, leg, REQ_OP.WRITE, unit, bytes), leg);
  }

  private *writeBitmap(): Task {
    const { dirtyLog, legs, regionSectors } = this.mirror;
    const regions = Math.ceil(this.request.sectors / regionSectors);
    if (regions === this.mirror.regions) return;
    const active = legs.filter((leg) => leg.storesMetadata);
    const ends = new Map(active.map((leg) => [leg, leg.deviceSectors]));
    const { errno, leg } = yield* dirtyLog.writableStore.writeCopy(regions, dirtyLog, ends);
    throwIfFailed(errno, leg);
  }
}
