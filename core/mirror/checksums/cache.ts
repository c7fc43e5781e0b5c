import { ERRNO } from '../../base/errno.ts';
import { REQ_OP } from '../../block/op.ts';
import type { Mirror } from '../state.ts';
import { CHECKSUM } from './block-checksum.ts';
import { SECTORS_PER_UNIT, CHECKSUMS_PER_UNIT, type ChecksumTable } from './table.ts';
import { ChecksumIo } from './io.ts';

/** 16 MiB of sums, for 16 GiB of data. */
const MAX_CACHED_UNITS = 4096;

/** What the legs have for one unit: once where they have the same, so there is more than one only where a sum rots. */
type UnitVersions = readonly Uint32Array[];

const NO_VERSIONS: UnitVersions = [];
/** No sum is that: what the legs have counts. */
const NOT_IN_TABLE = -1;

/**
 * The sums that are known of the data: those in memory, and for the rest those on the legs, which are read when
 * somebody asks. Whoever asks holds a claim on the data, so neither it nor its sums change meanwhile.
 */
export class ChecksumCache {
  private readonly mirror: Mirror;
  private readonly table: ChecksumTable;
  /** The oldest first. */
  private readonly units = new Map<number, UnitVersions>();
  private readonly loadWaiters = new Map<number, (() => void)[]>();

  constructor(mirror: Mirror, table: ChecksumTable) {
    this.mirror = mirror;
    this.table = table;
  }

  /** One that memory, or else some leg, has for the block; UNKNOWN: there is none. */
  get(block: number): number {
    const checksum = this.table.get(block, NOT_IN_TABLE);
    if (checksum !== NOT_IN_TABLE) return checksum;
    for (const checksums of this.units.get(blockToUnit(block)) ?? NO_VERSIONS) {
      const onLeg = checksums[block % CHECKSUMS_PER_UNIT] ?? CHECKSUM.UNKNOWN;
      if (onLeg !== CHECKSUM.UNKNOWN) return onLeg;
    }
    return CHECKSUM.UNKNOWN;
  }

  /** Memory has one for the block, or all legs have the same. */
  isUnambiguous(block: number): boolean {
    if (this.table.get(block, NOT_IN_TABLE) !== NOT_IN_TABLE)
      return this.get(block) !== CHECKSUM.UNKNOWN;
    const unit = this.units.get(blockToUnit(block)) ?? NO_VERSIONS;
    const index = block % CHECKSUMS_PER_UNIT;
    const first = unit[0]?.[index] ?? CHECKSUM.UNKNOWN;
    return first !== CHECKSUM.UNKNOWN && unit.every((checksums) => checksums[index] === first);
  }

  /** The block has this sum, or some leg says so. */
  matches(block: number, expected: number): boolean {
    const checksum = this.table.get(block, NOT_IN_TABLE);
    if (checksum !== NOT_IN_TABLE) return checksum === expected;
    for (const checksums of this.units.get(blockToUnit(block)) ?? NO_VERSIONS) {
      if (checksums[block % CHECKSUMS_PER_UNIT] === expected) return true;
    }
    return false;
  }

  /** What the legs have for blocks first..last is in memory. */
  isLoaded(first: number, last: number): boolean {
    for (let unit = blockToUnit(first); unit <= blockToUnit(last); unit += 1) {
      if (!this.units.has(unit)) return false;
    }
    return true;
  }

  /** As `load`, but what was read before does not count: sums rot, too. */
  reload(first: number, last: number, done: () => void): void {
    for (let unit = blockToUnit(first); unit <= blockToUnit(last); unit += 1)
      this.units.delete(unit);
    this.load(first, last, done);
  }

  /** Reads what is missing for blocks first..last. `done` is called when all is here: at once, or from the loop. */
  load(first: number, last: number, done: () => void): void {
    for (let unit = blockToUnit(first); unit <= blockToUnit(last); unit += 1) {
      if (this.units.has(unit)) continue;
      this.loadUnit(unit, () => this.load(first, last, done));
      return;
    }
    done();
  }

  /** The legs have been given other sums there. */
  evict(unit: number): void {
    this.units.delete(unit);
  }

  /** Sums of one more leg count, or of one less. */
  evictAll(): void {
    this.units.clear();
  }

  private loadUnit(unit: number, done: () => void): void {
    const loadWaiters = this.loadWaiters.get(unit);
    if (loadWaiters !== undefined) {
      loadWaiters.push(done);
      return;
    }
    this.loadWaiters.set(unit, [done]);
    this.readUnit(unit);
  }

  private readUnit(unit: number): void {
    const legs = this.mirror.legs.filter(({ hasChecksums }) => hasChecksums);
    const { writebackCount } = this.table;
    const versions: Uint32Array[] = [];
    let remaining = legs.length;
    const onLegRead = (): void => {
      remaining -= 1;
      if (remaining > 0) return;
      // What has left memory meanwhile may have come to the legs after they were read.
      if (this.table.writebackCount === writebackCount) this.insert(unit, versions);
      else this.readUnit(unit);
    };
    for (const leg of legs) {
      const transfer = new ChecksumIo(this.mirror);
      const range = { firstSector: unit * SECTORS_PER_UNIT, sectors: SECTORS_PER_UNIT };
      transfer.start(leg, REQ_OP.READ, range, (errno) => {
        if (errno === ERRNO.OK && leg.hasChecksums) {
          const checksums = decodeChecksums(transfer.bytes);
          if (!versions.some((other) => areEqual(other, checksums))) versions.push(checksums);
        }
        onLegRead();
      });
    }
    if (remaining === 0) this.mirror.loop.defer({ complete: () => this.insert(unit, versions) });
  }

  private insert(unit: number, versions: UnitVersions): void {
    if (this.units.size >= MAX_CACHED_UNITS) {
      const [oldest] = this.units.keys();
      if (oldest !== undefined) this.units.delete(oldest);
    }
    this.units.set(unit, versions);
    const loadWaiters = this.loadWaiters.get(unit) ?? [];
    this.loadWaiters.delete(unit);
    for (const done of loadWaiters) done();
  }
}

function blockToUnit(block: number): number {
  return Math.floor(block / CHECKSUMS_PER_UNIT);
}

function decodeChecksums(bytes: Uint8Array): Uint32Array {
  const view = new DataView(bytes.buffer, bytes.byteOffset);
  return Uint32Array.from({ length: CHECKSUMS_PER_UNIT }, (_, i) => view.getUint32(i * 4, true));
}

function areEqual(a: Uint32Array, b: Uint32Array): boolean {
  return a.every((checksum, i) => checksum === b[i]);
}
