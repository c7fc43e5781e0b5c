import { ERRNO } from '../../base/errno.ts';
import { REQ_OP } from '../../block/op.ts';
import type { Mirror } from '../state.ts';
import { SUM } from './block-checksum.ts';
import { SECTORS_OF_UNIT, SUMS_OF_UNIT, type SumTable } from './table.ts';
import { SumTransfer } from './io.ts';

/** 16 MiB of sums, for 16 GiB of data. */
const MOST_UNITS = 4096;

/** What the legs have for one unit: once where they have the same, so there is more than one only where a sum rots. */
type Unit = readonly Uint32Array[];

const NOTHING: Unit = [];
/** No sum is that: what the legs have counts. */
const ON_LEGS = -1;

/**
 * The sums that are known of the data: those in memory, and for the rest those on the legs, which are read when
 * somebody asks. Whoever asks holds a claim on the data, so neither it nor its sums change meanwhile.
 */
export class KnownSums {
  private readonly set: Mirror;
  private readonly table: SumTable;
  /** The oldest first. */
  private readonly units = new Map<number, Unit>();
  private readonly waiting = new Map<number, (() => void)[]>();

  constructor(set: Mirror, table: SumTable) {
    this.set = set;
    this.table = table;
  }

  /** One that memory, or else some leg, has for the block; UNKNOWN: there is none. */
  of(block: number): number {
    const sum = this.table.sumOf(block, ON_LEGS);
    if (sum !== ON_LEGS) return sum;
    for (const sums of this.units.get(unitOf(block)) ?? NOTHING) {
      const onLeg = sums[block % SUMS_OF_UNIT] ?? SUM.UNKNOWN;
      if (onLeg !== SUM.UNKNOWN) return onLeg;
    }
    return SUM.UNKNOWN;
  }

  /** Memory has one for the block, or all legs have the same. */
  isSettled(block: number): boolean {
    if (this.table.sumOf(block, ON_LEGS) !== ON_LEGS) return this.of(block) !== SUM.UNKNOWN;
    const unit = this.units.get(unitOf(block)) ?? NOTHING;
    const place = block % SUMS_OF_UNIT;
    const first = unit[0]?.[place] ?? SUM.UNKNOWN;
    return first !== SUM.UNKNOWN && unit.every((sums) => sums[place] === first);
  }

  /** The block has this sum, or some leg says so. */
  has(block: number, wanted: number): boolean {
    const sum = this.table.sumOf(block, ON_LEGS);
    if (sum !== ON_LEGS) return sum === wanted;
    for (const sums of this.units.get(unitOf(block)) ?? NOTHING) {
      if (sums[block % SUMS_OF_UNIT] === wanted) return true;
    }
    return false;
  }

  /** What the legs have for blocks first..last is in memory. */
  areHere(first: number, last: number): boolean {
    for (let unit = unitOf(first); unit <= unitOf(last); unit += 1) {
      if (!this.units.has(unit)) return false;
    }
    return true;
  }

  /** As `load`, but what was read before does not count: sums rot, too. */
  loadAgain(first: number, last: number, done: () => void): void {
    for (let unit = unitOf(first); unit <= unitOf(last); unit += 1) this.units.delete(unit);
    this.load(first, last, done);
  }

  /** Reads what is missing for blocks first..last. `done` is called when all is here: at once, or from the loop. */
  load(first: number, last: number, done: () => void): void {
    for (let unit = unitOf(first); unit <= unitOf(last); unit += 1) {
      if (this.units.has(unit)) continue;
      this.loadUnit(unit, () => this.load(first, last, done));
      return;
    }
    done();
  }

  /** The legs have been given other sums there. */
  drop(unit: number): void {
    this.units.delete(unit);
  }

  /** Sums of one more leg count, or of one less. */
  dropAll(): void {
    this.units.clear();
  }

  private loadUnit(unit: number, done: () => void): void {
    const waiting = this.waiting.get(unit);
    if (waiting !== undefined) {
      waiting.push(done);
      return;
    }
    this.waiting.set(unit, [done]);
    this.readUnit(unit);
  }

  private readUnit(unit: number): void {
    const legs = this.set.legs.filter(({ hasSums }) => hasSums);
    const { settled } = this.table;
    const found: Uint32Array[] = [];
    let left = legs.length;
    const ended = (): void => {
      left -= 1;
      if (left > 0) return;
      // What has left memory meanwhile may have come to the legs after they were read.
      if (this.table.settled === settled) this.keep(unit, found);
      else this.readUnit(unit);
    };
    for (const leg of legs) {
      const transfer = new SumTransfer(this.set);
      const range = { firstSector: unit * SECTORS_OF_UNIT, sectors: SECTORS_OF_UNIT };
      transfer.start(leg, REQ_OP.READ, range, (errno) => {
        if (errno === ERRNO.OK && leg.hasSums) {
          const sums = wordsOf(transfer.bytes);
          if (!found.some((other) => isSame(other, sums))) found.push(sums);
        }
        ended();
      });
    }
    if (left === 0) this.set.loop.defer({ complete: () => this.keep(unit, found) });
  }

  private keep(unit: number, found: Unit): void {
    if (this.units.size >= MOST_UNITS) {
      const [oldest] = this.units.keys();
      if (oldest !== undefined) this.units.delete(oldest);
    }
    this.units.set(unit, found);
    const waiting = this.waiting.get(unit) ?? [];
    this.waiting.delete(unit);
    for (const done of waiting) done();
  }
}

function unitOf(block: number): number {
  return Math.floor(block / SUMS_OF_UNIT);
}

function wordsOf(bytes: Uint8Array): Uint32Array {
  const view = new DataView(bytes.buffer, bytes.byteOffset);
  return Uint32Array.from({ length: SUMS_OF_UNIT }, (_, i) => view.getUint32(i * 4, true));
}

function isSame(a: Uint32Array, b: Uint32Array): boolean {
  return a.every((sum, i) => sum === b[i]);
}
