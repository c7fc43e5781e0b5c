import { ERRNO, errnoName } from '../../base/errno.ts';
import { bytesOfSectors } from '../../base/units.ts';
import { REQ_OP } from '../../block/op.ts';
import type { Leg } from '../legs/leg.ts';
import type { SectorRange } from '../format/layout.ts';
import { RegionBits } from '../bitmap/bitset.ts';
import { isZero } from '../resync/compare-bytes.ts';
import type { Mirror } from '../state.ts';
import { SECTORS_OF_UNIT, SUMS_OF_UNIT, type SumTable } from './table.ts';
import type { KnownSums } from './cache.ts';
import { areaOf, SumTransfer } from './io.ts';

/** What a leg without sums is given at once: 1 MiB, the sums of 1 GiB; and so many times between two flushes. */
const STEP_SECTORS = 2048;
const STEPS = 16;

/** A leg that is given its sums. It gets what changes before `next`, too. */
interface Filling {
  readonly leg: Leg;
  readonly life: number;
  /** Sectors of sums that it has. */
  next: number;
}

/**
 * Brings sums to the legs, for the cleaner, which flushes after it. An error costs a leg its sums and never its
 * place: its next superblock says that they do not count, and no region is cleaned before that.
 */
export class SumWriter {
  private readonly set: Mirror;
  private readonly table: SumTable;
  private readonly known: KnownSums;
  private readonly sectors: number;
  private readonly transfers: SumTransfer[] = [];
  private filling: Filling | null = null;
  /** Legs that have failed to take them, and in which life. */
  private readonly refused = new Map<Leg, number>();
  /** Checksum sectors that were written to the legs since the cleaner's last successful flush. */
  private readonly unflushed: RegionBits;
  /** A failed sync may have dropped some of the `unflushed` sectors. */
  private mayHaveDropped = false;

  /** `sectors`: of sums, for all the data. */
  constructor(set: Mirror, table: SumTable, known: KnownSums, sectors: number) {
    this.set = set;
    this.table = table;
    this.known = known;
    this.sectors = Math.ceil(sectors / SECTORS_OF_UNIT) * SECTORS_OF_UNIT;
    this.unflushed = new RegionBits(sectors);
  }

  /** Returns true if the cleaner has to replace checksums that a failed sync may have dropped. */
  get hasToRewrite(): boolean {
    return this.mayHaveDropped;
  }

  /**
   * Marks all unflushed checksums as unknown, so that their regions stay dirty until the sectors are written again.
   * Otherwise the next flush would succeed, the regions would become clean, and the old checksums on the legs would
   * reject good data.
   */
  handleFailedSync(): void {
    const { unflushed } = this;
    for (let sector = unflushed.next(0); sector >= 0; sector = unflushed.next(sector + 1)) {
      this.table.forget(sector, sector);
      this.mayHaveDropped = true;
    }
    this.filling = null;
    // The outage affected all legs, so a checksum write that failed during it says nothing about one leg.
    this.refused.clear();
  }

  /** Some member is to be given sums. */
  get hasToFill(): boolean {
    return this.set.legs.some((leg) => this.isToBeFilled(leg));
  }

  /** Writes what has changed in sectors of sums that are `due`. */
  save(isDue: (sector: number) => boolean, done: () => void): void {
    const { table } = this;
    let sector = table.nextPending(0);
    const next = (): void => {
      while (sector >= 0) {
        const unit = Math.floor(sector / SECTORS_OF_UNIT);
        const isWanted = isDue(sector);
        sector = table.nextPending(isWanted ? (unit + 1) * SECTORS_OF_UNIT : sector + 1);
        if (isWanted && this.saveUnit(unit, next)) return;
      }
      done();
    };
    next();
  }

  /** False: no leg keeps sums there, and `done` is not called. */
  private saveUnit(unit: number, done: () => void): boolean {
    const first = unit * SECTORS_OF_UNIT;
    const legs = this.set.legs.filter((leg) => this.keeps(leg, first));
    const end = Math.min(first + SECTORS_OF_UNIT, this.unflushed.total);
    for (let sector = first; sector < end; sector += 1) {
      if (this.table.isPending(sector, sector)) this.unflushed.setRange(sector, sector);
    }
    this.table.beginSend(unit);
    let left = legs.length;
    const ended = (): void => {
      left -= 1;
      if (left > 0) return;
      this.sent(unit);
      done();
    };
    for (const [i, leg] of legs.entries()) this.update(this.transfer(i), leg, unit, ended);
    if (left === 0) this.sent(unit);
    return left > 0;
  }

  private sent(unit: number): void {
    this.table.sent(unit);
    this.known.drop(unit);
  }

  private keeps(leg: Leg, sector: number): boolean {
    if (!leg.isActive || leg.device === null) return false;
    return leg.hasSums || (this.filling?.leg === leg && sector < this.filling.next);
  }

  /** What the leg has of the unit stays, but for what memory knows better. */
  private update(transfer: SumTransfer, leg: Leg, unit: number, done: () => void): void {
    const range = { firstSector: unit * SECTORS_OF_UNIT, sectors: SECTORS_OF_UNIT };
    const ended = (errno: number): void => {
      if (errno !== ERRNO.OK) this.refuse(leg, errno);
      done();
    };
    transfer.start(leg, REQ_OP.READ, range, (errno) => {
      if (errno !== ERRNO.OK) {
        ended(errno);
        return;
      }
      const { buffer, byteOffset } = transfer.bytes;
      const sums = new DataView(buffer, byteOffset, bytesOfSectors(SECTORS_OF_UNIT));
      for (let i = 0; i < SUMS_OF_UNIT; i += 1) {
        const sum = this.table.sumOf(unit * SUMS_OF_UNIT + i, sums.getUint32(i * 4, true));
        sums.setUint32(i * 4, sum, true);
      }
      transfer.start(leg, REQ_OP.WRITE, range, ended);
    });
  }

  /** Gives sums to a member that has none: what another one has, else zeros, which say that nothing is known. */
  fill(done: () => void): void {
    let steps = 0;
    const next = (): void => {
      steps += 1;
      const filling = this.whoIsFilled();
      if (filling === null || filling.next >= this.sectors || steps > STEPS) done();
      else this.fillStep(filling, next);
    };
    next();
  }

  private whoIsFilled(): Filling | null {
    const { filling } = this;
    const isHere = filling !== null && filling.leg.joins === filling.life;
    if (isHere && this.isToBeFilled(filling.leg)) return filling;
    const leg = this.set.legs.find((each) => this.isToBeFilled(each));
    this.filling = leg === undefined ? null : { leg, life: leg.joins, next: 0 };
    return this.filling;
  }

  private isToBeFilled(leg: Leg): boolean {
    if (leg.hasSums || leg.state !== 'in-sync' || this.refused.get(leg) === leg.joins) return false;
    return areaOf(this.set, leg) !== null;
  }

  private fillStep(filling: Filling, done: () => void): void {
    const sectors = Math.min(STEP_SECTORS, this.sectors - filling.next);
    const range = { firstSector: filling.next, sectors };
    const transfer = this.transfer(0);
    const source = this.set.legs.find((leg) => leg.hasSums && leg.isActive);
    if (source === undefined) {
      transfer.reserve(bytesOfSectors(sectors)).fill(0);
      this.give(filling, range, done);
      return;
    }
    transfer.start(source, REQ_OP.READ, range, (errno) => {
      if (errno === ERRNO.OK) {
        this.give(filling, range, done);
        return;
      }
      this.refuse(source, errno);
      done();
    });
  }

  /** Holes stay holes, where the leg can make them. */
  private give(filling: Filling, range: SectorRange, done: () => void): void {
    const { leg } = filling;
    const transfer = this.transfer(0);
    const ended = (errno: number): void => {
      if (errno === ERRNO.OK) filling.next += range.sectors;
      else this.refuse(leg, errno);
      done();
    };
    const canZero = (leg.device?.limits.maxWriteZeroesSectors ?? 0) > 0;
    if (!canZero || !isZero(transfer.bytes, bytesOfSectors(range.sectors))) {
      transfer.start(leg, REQ_OP.WRITE, range, ended);
      return;
    }
    transfer.start(leg, REQ_OP.WRITE_ZEROES, range, (errno) => {
      if (errno === ERRNO.EOPNOTSUPP) transfer.start(leg, REQ_OP.WRITE, range, ended);
      else ended(errno);
    });
  }

  /** All legs have been flushed since the last `fill`. True: sums of one more count, which is to be recorded. */
  flushed(): boolean {
    this.unflushed.clearAll();
    this.mayHaveDropped = false;
    const { filling } = this;
    if (filling === null || filling.next < this.sectors) return false;
    this.filling = null;
    const { leg, life } = filling;
    if (leg.joins !== life || !this.isToBeFilled(leg)) return false;
    leg.hasSums = true;
    this.known.dropAll();
    return true;
  }

  private refuse(leg: Leg, errno: number): void {
    leg.hasSums = false;
    this.known.dropAll();
    this.refused.set(leg, leg.joins);
    if (this.filling?.leg === leg) this.filling = null;
    const facts = { device: this.set.name, leg: leg.name, error: errnoName(errno) };
    this.set.log.warn(
      facts,
      'cannot write checksums to this leg; checksums are now disabled on it',
    );
  }

  private transfer(i: number): SumTransfer {
    return (this.transfers[i] ??= new SumTransfer(this.set));
  }
}
