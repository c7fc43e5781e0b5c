/*
 * Rewrites the units of checksums (table.ts) that a leg has failed to read, from another leg
 * (invariant I20). The writeback runs the repairs between its own writes, so a unit cannot change
 * while it is being copied.
 */

import { ERRNO } from '../../base/errno.ts';
import { REQ_OP } from '../../block/op.ts';
import { awaitCallbackNow, type Task } from '../../block/task.ts';
import type { SectorRange } from '../format/layout.ts';
import type { Leg } from '../legs/leg.ts';
import type { ChecksumContext } from '../state.ts';
import type { ChecksumBackfill } from './backfill.ts';
import { ChecksumIo } from './io.ts';
import { SECTORS_PER_UNIT } from './table.ts';

/** The minimum time between two `leg-repaired` events for a leg whose reads keep failing. */
const REPORT_INTERVAL_MS = 60_000;

/** The pending repairs of one mirror. */
export class ChecksumUnitRepair {
  private readonly mirror: ChecksumContext;
  private readonly backfill: ChecksumBackfill;
  private readonly io: ChecksumIo;
  /** The first sector of each unreadable unit, within the checksum area. */
  private readonly unreadable = new Map<Leg, Set<number>>();
  private readonly lastReportMs = new WeakMap<Leg, number>();

  constructor(mirror: ChecksumContext, backfill: ChecksumBackfill) {
    this.mirror = mirror;
    this.backfill = backfill;
    // Two legs that cannot read the same unit would otherwise request each other's repair forever.
    this.io = new ChecksumIo(mirror, { reportsReadErrors: false });
  }

  get hasWork(): boolean {
    return this.unreadable.size > 0;
  }

  /** Queues the repair of a range of whole units, unless no other leg has checksums. */
  add(leg: Leg, { firstSector, sectors }: SectorRange): void {
    if (this.listSources(leg).length === 0) return;
    const units = this.unreadable.get(leg) ?? new Set();
    for (let offset = 0; offset < sectors; offset += SECTORS_PER_UNIT)
      units.add(firstSector + offset);
    this.unreadable.set(leg, units);
  }

  /** Attempts each queued repair once. */
  *run(): Task {
    const queued = [...this.unreadable];
    this.unreadable.clear();
    for (const [leg, units] of queued) {
      for (const firstSector of units)
        yield* this.repair(leg, { firstSector, sectors: SECTORS_PER_UNIT });
    }
  }

  /** Reads the range into `io` from a leg other than `leg`. Returns false if no leg can supply it. */
  *readElsewhere(io: ChecksumIo, leg: Leg, range: SectorRange): Task<boolean> {
    for (const source of this.listSources(leg)) {
      const errno = yield* awaitCallbackNow<number>((done) =>
        io.start(source, REQ_OP.READ, range, done),
      );
      if (errno === ERRNO.OK && source.hasChecksums) return true;
    }
    return false;
  }

  private *repair(leg: Leg, unit: SectorRange): Task {
    const { io, mirror } = this;
    if (!(yield* this.readElsewhere(io, leg, unit)) || !leg.hasChecksums) return;
    const errno = yield* awaitCallbackNow<number>((done) =>
      io.start(leg, REQ_OP.WRITE, unit, done),
    );
    if (errno !== ERRNO.OK) {
      if (this.listSources(leg).length > 0) this.backfill.disable(leg, errno);
      return;
    }
    const nowMs = mirror.clock.nowMs();
    if (nowMs - (this.lastReportMs.get(leg) ?? -Infinity) < REPORT_INTERVAL_MS) return;
    this.lastReportMs.set(leg, nowMs);
    mirror.emit({ kind: 'leg-repaired', leg: leg.name });
  }

  private listSources(leg: Leg): readonly Leg[] {
    return this.mirror.legs.filter((other) => other !== leg && other.hasChecksums);
  }
}
