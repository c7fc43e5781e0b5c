/*
 * Reads checksums ahead of sequential work.
 *
 * The checksum area lies at the end of the leg, and one unit (table.ts) covers only 4 MiB of data. A hard disk
 * transfers that data in 20 ms, but needs over 30 ms to move to the unit and back. Sequential work
 * therefore has to get many units from each such trip.
 *
 * No stream is tracked. A missing unit that follows a run of recently read units is taken as the
 * continuation of that run, so this works for any number of streams, and costs random reads little.
 */

import { ERRNO } from '../../base/errno.ts';
import { REQ_OP } from '../../block/op.ts';
import { isMediaErrno, type Leg } from '../legs/leg.ts';
import type { ChecksumContext } from '../state.ts';
import { CHECKSUM_BLOCK_SECTORS } from './block-checksum.ts';
import { ChecksumIo } from './io.ts';
import { CHECKSUMS_PER_UNIT, SECTORS_PER_UNIT } from './table.ts';

/** The longest read: 512 KiB of checksums, which cover 512 MiB of data. */
export const MAX_READ_UNITS = 128;
/** A single preceding unit is often a coincidence. */
const MIN_RUN_UNITS = 2;
/** A read has this many times the length of the run that it continues. */
const GROWTH_FACTOR = 3;

/** Receives a leg's copy of a unit, which is valid only during the call, or null after an error. */
type OnUnitRead = (unit: number, checksums: Int32Array | null) => void;

/** Reads adjacent units from a leg. */
export class UnitReader {
  private readonly mirror: ChecksumContext;
  /** Long reads have their own pool, so that the buffers of the many short reads stay small. */
  private readonly idleIos = { single: [] as ChecksumIo[], multiple: [] as ChecksumIo[] };

  constructor(mirror: ChecksumContext) {
    this.mirror = mirror;
  }

  get totalUnits(): number {
    return Math.ceil(this.mirror.sectors / (CHECKSUMS_PER_UNIT * CHECKSUM_BLOCK_SECTORS));
  }

  /**
   * Returns the last unit to read for a caller that needs the units `first` to `last`. `wasRead` returns
   * true for a unit that the caller has read without an error, or is reading.
   */
  chooseLastUnit(first: number, last: number, wasRead: (unit: number) => boolean): number {
    let run = 0;
    while (run * GROWTH_FACTOR < MAX_READ_UNITS && wasRead(first - run - 1)) run += 1;
    if (run < MIN_RUN_UNITS) return last;
    const end = Math.min(this.totalUnits, first + Math.min(MAX_READ_UNITS, run * GROWTH_FACTOR));
    let chosen = last;
    while (chosen + 1 < end && !wasRead(chosen + 1)) chosen += 1;
    return chosen;
  }

  /**
   * Reads the units `first` to `last` with one request, and calls `onUnit` once for each, from the
   * event loop. After a media error, the units are read one by one, so that only the unreadable unit
   * is missing and gets rewritten from another leg (unit-repair.ts).
   */
  read(leg: Leg, first: number, last: number, onUnit: OnUnitRead): void {
    const isSingle = first === last;
    const pool = isSingle ? this.idleIos.single : this.idleIos.multiple;
    const io = pool.pop() ?? new ChecksumIo(this.mirror, { reportsReadErrors: isSingle });
    const sectors = (last - first + 1) * SECTORS_PER_UNIT;
    io.start(leg, REQ_OP.READ, { firstSector: first * SECTORS_PER_UNIT, sectors }, (errno) => {
      const { words } = io;
      for (let unit = first; unit <= last; unit += 1) {
        const offset = (unit - first) * CHECKSUMS_PER_UNIT;
        if (!isSingle && isMediaErrno(errno)) this.read(leg, unit, unit, onUnit);
        else if (errno !== ERRNO.OK || !leg.hasChecksums) onUnit(unit, null);
        else onUnit(unit, words.subarray(offset, offset + CHECKSUMS_PER_UNIT));
      }
      pool.push(io);
    });
  }
}
