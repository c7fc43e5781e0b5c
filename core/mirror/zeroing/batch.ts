// Zeroes several ranges of a mirror, and then records all of them as zeroed with one flush (README.md).

import { getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { awaitCallback, type Task } from '../../block/task.ts';
import type { SectorRange } from '../format/layout.ts';
import type { Leg } from '../legs/leg.ts';
import type { ZeroingContext } from '../state.ts';
import type { ZeroWriter } from './zero-writer.ts';

/** One attempt. A batch that is dropped has no effect, because unzeroed space may hold anything. */
export class ZeroingBatch {
  /** The new code (../bitmap/unzeroed-map.ts) of each region that the batch touches. */
  readonly codes = new Map<number, number>();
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

  /** Writes zeros so that [from, end) becomes zeroed. Returns 0, or an errno if no in-sync leg has stored them. */
  *add(from: number, end: number): Task<number> {
    for (const range of this.mirror.dirtyLog.unzeroed.plan(from, end, this.codes)) {
      const rangeEnd = range.firstSector + range.sectors;
      for (let { firstSector } = range; firstSector < rangeEnd && !this.isOutdated;) {
        const sectors = Math.min(this.writer.stepSectors, rangeEnd - firstSector);
        const errno = yield* this.write({ firstSector, sectors });
        if (errno !== ERRNO.OK) return errno;
        firstSector += sectors;
      }
    }
    return ERRNO.OK;
  }

  /** Flushes the zeros and records them, unless the batch is outdated. Returns 0 or an errno. */
  *commit(): Task<number> {
    const { mirror } = this;
    if (this.codes.size === 0 || this.isOutdated) return ERRNO.OK;
    const errno = yield* awaitCallback<number>(mirror.loop, (done) => mirror.flush(done));
    if (errno === ERRNO.OK) this.record();
    return errno;
  }

  /** True if an in-sync leg may lack some of the zeros, so that the work has to start again. */
  get isOutdated(): boolean {
    const { legs, writebackErrors } = this.mirror;
    if (writebackErrors.serial !== this.errorSerial) return true;
    return legs.some((leg) => leg.state === 'in-sync' && !this.hasAllZeros(leg));
  }

  private hasAllZeros(leg: Leg): boolean {
    return leg.isActive && this.setbacks.get(leg) === countSetbacks(leg);
  }

  /** As for a client's write, a leg fails only if another in-sync leg has succeeded. */
  private *write(range: SectorRange): Task<number> {
    const { mirror } = this;
    const legs = mirror.legs.filter((leg) => this.hasAllZeros(leg));
    const errnos = yield* this.writer.write(legs, range);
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
    const { legs, regionStates, dirtyLog } = this.mirror;
    if (this.isOutdated) return;
    const missing = legs.filter((leg) => !this.hasAllZeros(leg));
    for (const [region, code] of this.codes) {
      for (const leg of missing) regionStates.onWriteMissed(leg, region, region);
      dirtyLog.markZeroed(region, code);
    }
  }
}

/** Returns a number that increases whenever the leg may have missed or lost a write. */
function countSetbacks({ transitionCount, health: { errors } }: Leg): number {
  return transitionCount + errors.write + errors.flush + errors.resync;
}
