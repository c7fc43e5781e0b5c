// Zeroes several ranges of a mirror, and then records all of them as zeroed with one flush (README.md).

import { assert, getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { Bio } from '../../block/bio.ts';
import { awaitCallback, runParallel, type Task } from '../../block/task.ts';
import type { SectorRange } from '../format/layout.ts';
import type { Leg } from '../legs/leg.ts';
import type { StoredPayload, ZeroingContext } from '../state.ts';
import type { ZeroWriter } from './zero-writer.ts';

/** One attempt. A batch that is dropped has no effect, because unzeroed space may hold anything. */
export class ZeroingBatch implements StoredPayload {
  /** The new code (../bitmap/unzeroed-map.ts) of each region that the batch touches. */
  readonly codes = new Map<number, number>();
  /** True once the map shows the result. */
  isRecorded = false;
  private readonly mirror: ZeroingContext;
  private readonly writer: ZeroWriter;
  /** The `countSetbacks` of each leg that has been active from the start. */
  private readonly setbacks: Map<Leg, number>;
  private readonly errorSerial: number;

  constructor(mirror: ZeroingContext, writer: ZeroWriter) {
    const legs = mirror.legs.filter(({ isActive }) => isActive);
    this.mirror = mirror;
    this.writer = writer;
    this.setbacks = new Map(legs.map((leg) => [leg, countSetbacks(leg)]));
    this.errorSerial = mirror.writebackErrors.serial;
  }

  /**
   * Writes zeros so that [from, end) becomes zeroed. Returns 0, or an errno if no in-sync leg has stored them.
   * @param payloads writes in ascending order, whose ranges are left to `addPayloads`
   */
  *add(from: number, end: number, payloads: readonly Bio[] = []): Task<number> {
    const planned = this.mirror.dirtyLog.unzeroed.plan(from, end, this.codes);
    for (const range of planned.flatMap((whole) => subtractPayloads(whole, payloads))) {
      const rangeEnd = range.firstSector + range.sectors;
      for (let { firstSector } = range; firstSector < rangeEnd && !this.isOutdated;) {
        const step = {
          firstSector,
          sectors: Math.min(this.writer.stepSectors, rangeEnd - firstSector),
        };
        const errno = yield* this.write(step, (legs) => this.writer.write(legs, step));
        if (errno !== ERRNO.OK) return errno;
        firstSector += step.sectors;
      }
    }
    return ERRNO.OK;
  }

  /** Stores the data of writes that lie wholly in unzeroed space. Returns 0 or an errno, as `add` does. */
  *addPayloads(payloads: readonly Bio[]): Task<number> {
    if (this.isOutdated) return ERRNO.OK;
    const errnos = yield* runParallel(
      payloads.map((bio) =>
        this.write({ firstSector: bio.sector, sectors: bio.sectors }, (legs) =>
          this.writer.writePayload(legs, bio),
        ),
      ),
    );
    return errnos.find((errno) => errno !== ERRNO.OK) ?? ERRNO.OK;
  }

  /** Flushes the zeros and records them, unless the batch is outdated. Returns 0 or an errno. */
  *commit(): Task<number> {
    if (this.codes.size === 0 || this.isOutdated) return ERRNO.OK;
    const errno = yield* this.flush();
    if (errno === ERRNO.OK) this.record();
    return errno;
  }

  /** Flushes the legs. Returns 0 or an errno. */
  *flush(): Task<number> {
    const { mirror } = this;
    return yield* awaitCallback<number>(mirror.loop, (done) => mirror.flush(done));
  }

  /** True if an in-sync leg may lack some of the zeros, so that the work has to start again. */
  get isOutdated(): boolean {
    const { legs, writebackErrors } = this.mirror;
    if (writebackErrors.serial !== this.errorSerial) return true;
    return legs.some((leg) => leg.state === 'in-sync' && !this.hasAllZeros(leg));
  }

  get isOnActiveLegs(): boolean {
    return this.mirror.legs.every((leg) => !leg.isActive || this.hasAllZeros(leg));
  }

  private hasAllZeros(leg: Leg): boolean {
    return leg.isActive && this.setbacks.get(leg) === countSetbacks(leg);
  }

  /** As for a client's write, a leg fails only if another in-sync leg has succeeded. */
  private *write(
    range: SectorRange,
    writeTo: (legs: readonly Leg[]) => Task<readonly number[]>,
  ): Task<number> {
    const { mirror } = this;
    assert(
      mirror.dirtyLog.unzeroed.countMasked(range.firstSector, range.sectors) === range.sectors,
      'zeroing rule 2: a batch overwrites space that clients can read',
    );
    const legs = mirror.legs.filter((leg) => this.hasAllZeros(leg));
    if (legs.length === 0) return ERRNO.OK;
    const errnos = yield* writeTo(legs);
    const inSyncErrnos = errnos.filter((_, i) => getItem(legs, i).state === 'in-sync');
    const isStored = inSyncErrnos.includes(ERRNO.OK);
    const first = mirror.sectorToRegion(range.firstSector);
    const regions = { first, last: mirror.sectorToRegion(range.firstSector + range.sectors - 1) };
    for (const [i, leg] of legs.entries()) {
      const errno = getItem(errnos, i);
      if (errno === ERRNO.OK) continue;
      this.setbacks.delete(leg);
      if (!leg.isActive) continue;
      const fault = { kind: 'write', errno, mayBeFlushError: false, regions } as const;
      if (isStored) mirror.legErrors.handleWriteError(leg, fault);
      else leg.health.recordError('write', errno);
    }
    return isStored ? ERRNO.OK : (inSyncErrnos[0] ?? ERRNO.OK);
  }

  private record(): void {
    const { legs, regionStates, dirtyLog, updateQueue } = this.mirror;
    if (this.isOutdated) return;
    assert(
      !updateQueue.isClean,
      'zeroing rule 3: the map changes while the mirror is marked as clean',
    );
    this.isRecorded = true;
    const missing = legs.filter((leg) => !this.hasAllZeros(leg));
    for (const [region, code] of this.codes) {
      for (const leg of missing) regionStates.onWriteMissed(leg, region, region);
      dirtyLog.markZeroed(region, code);
      assert(
        dirtyLog.dirtyState.isBeingMarked(region),
        'zeroing rules 2 and 3: a region accepts writes before its new map is stored',
      );
    }
  }
}

/** Returns the parts of the range that none of the writes covers. The writes are in ascending order. */
function subtractPayloads(range: SectorRange, payloads: readonly Bio[]): SectorRange[] {
  const end = range.firstSector + range.sectors;
  const parts: SectorRange[] = [];
  let { firstSector } = range;
  for (const { sector, sectors } of payloads) {
    if (sector >= end) break;
    if (sector > firstSector) parts.push({ firstSector, sectors: sector - firstSector });
    firstSector = Math.max(firstSector, sector + sectors);
  }
  if (firstSector < end) parts.push({ firstSector, sectors: end - firstSector });
  return parts;
}

/** Returns a number that increases whenever the leg may have missed or lost a write. */
function countSetbacks({ transitionCount, health: { errors } }: Leg): number {
  return transitionCount + errors.write + errors.flush + errors.resync;
}
