/**
 * Reads and verifies the data checksums of a single leg, without a running mirror.
 *
 * A leg can store a 4-byte checksum for each 4 KiB block of data. A "unit" is 4 KiB of checksums
 * and covers 4 MiB of data. In this file, a stored checksum is "valid" if it can be compared with
 * the data: it is not the placeholder CHECKSUM.UNKNOWN, and the block's region is not dirty.
 * In a dirty region a checksum may be out
 * of date, so a match verifies the block, but a mismatch proves nothing.
 */
import { computeBlockChecksum } from '../../core/base/nh.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { Extent, EXTENT_FLAG } from '../../core/block/extent.ts';
import type { LegMetadataDump } from '../../core/mirror/format/describe.ts';
import {
  getLayoutSectors,
  locateChecksums,
  type SectorRange,
} from '../../core/mirror/format/layout.ts';
import { REGION_STATE } from '../../core/mirror/format/bitmap-format.ts';
import type { Superblock } from '../../core/mirror/format/superblock.ts';
import {
  CHECKSUM_BLOCK_BYTES,
  CHECKSUM_BLOCK_SECTORS,
  CHECKSUM,
} from '../../core/mirror/checksums/block-checksum.ts';
import { SECTORS_PER_UNIT, CHECKSUMS_PER_UNIT } from '../../core/mirror/checksums/table.ts';
import { isZero } from '../../core/mirror/background/compare-bytes.ts';
import { readRange } from './sector-io.ts';
import { readLegDump } from './metadata-io.ts';
import { viewFrom } from '../../core/block/offset-device.ts';

interface VerifyResult {
  /** The number of bytes that match a checksum, or that are known to be corrupt. */
  readonly checkedBytes: number;
  /** The number of other bytes, except for blocks of zeros without a checksum. */
  readonly uncheckedBytes: number;
  /** The numbers of the blocks whose data does not match a valid checksum, in ascending order. */
  readonly mismatches: readonly number[];
  /** The same for the blocks in dirty regions. These count as unchecked. */
  readonly suspects: readonly number[];
}

/**
 * One unit of checksums, which starts at block `first`, and the numbers of the blocks whose
 * checksums are valid.
 */
interface ChecksumUnit {
  readonly first: number;
  readonly validBlocks: readonly number[];
  readonly checksums: Buffer;
}

/** One read fetches 1 MiB of checksums, which covers 1 GiB of data. */
const UNITS_PER_READ = 256;
const EMPTY_UNIT = Buffer.alloc(CHECKSUMS_PER_UNIT * 4);

type BlockPredicate = (block: number) => boolean;

/** Provides read-only access to the checksum area of one leg. */
export class LegChecksums {
  private readonly device: BlockDevice;
  private readonly area: SectorRange;
  /**
   * Tests whether a block's region is not dirty. Checksums in a dirty region may be out of date.
   */
  private readonly isClean: BlockPredicate;
  private readonly metadata: LegMetadataDump;
  private readonly dataSectors: number;
  /** The number of complete 4 KiB blocks of data. */
  private readonly blocks: number;

  private constructor(
    device: BlockDevice,
    { dataSectors }: Superblock,
    area: SectorRange,
    metadata: LegMetadataDump,
  ) {
    this.device = device;
    this.area = area;
    this.metadata = metadata;
    this.dataSectors = dataSectors;
    this.isClean = createCleanPredicate(metadata);
    this.blocks = Math.floor(dataSectors / CHECKSUM_BLOCK_SECTORS);
  }

  /**
   * Returns a reader for the leg with the given metadata, or null if the leg stores no checksums.
   */
  static open(device: BlockDevice, leg: LegMetadataDump): LegChecksums | null {
    const { superblock } = leg;
    if (superblock?.hasChecksums !== true) return null;
    const area = locateChecksums(getLayoutSectors(superblock), superblock);
    return area === null
      ? null
      : new LegChecksums(viewFrom(device, superblock.dataOffsetSectors), superblock, area, leg);
  }

  /**
   * Returns the number of blocks that have a valid checksum.
   * @throws ControlError with code `io`
   */
  async count(): Promise<number> {
    let count = 0;
    for await (const { validBlocks } of this.iterateUnits(() => undefined))
      count += validBlocks.length;
    return count;
  }

  /**
   * Compares every block that has a checksum with that checksum. A mismatch is reported only if it
   * persists when the block is read a second time. Also counts the data that has no checksum. Only
   * holes are skipped, because even a region that the mirror has never written can be corrupt.
   * @param onProgress receives the number of the next block to be checked
   * @throws ControlError with code `io`
   */
  async verify(onProgress: (block: number) => void): Promise<VerifyResult> {
    let matched = 0;
    let unknown = 0;
    const differing: number[] = [];
    // No content is correct in a bad block without a checksum.
    const undecidable: number[] = [];
    const units = this.iterateUnits(onProgress, (first, end) => this.mayHoldData(first, end));
    for await (const { first, checksums } of units) {
      onProgress(first);
      const end = Math.min(this.blocks, first + CHECKSUMS_PER_UNIT);
      const data = await readRange(
        this.device,
        first * CHECKSUM_BLOCK_SECTORS,
        end * CHECKSUM_BLOCK_SECTORS,
      );
      for (let block = first; block < end; block += 1) {
        const stored = getStoredChecksum(checksums, block);
        const actual = computeChecksum(data, first, block);
        if (stored === CHECKSUM.UNKNOWN && this.isBad(block)) undecidable.push(block);
        else if (stored === CHECKSUM.UNKNOWN) unknown += actual === CHECKSUM.ZEROS ? 0 : 1;
        else if (actual === stored) matched += 1;
        else differing.push(block);
      }
    }
    const { mismatches, suspects } = await this.recheckMismatches(differing);
    const tailBytes = await this.countTailBytes();
    return {
      checkedBytes: (matched + differing.length - suspects.length) * CHECKSUM_BLOCK_BYTES,
      uncheckedBytes: (unknown + suspects.length) * CHECKSUM_BLOCK_BYTES + tailBytes,
      mismatches: [...mismatches, ...undecidable].sort((a, b) => a - b),
      suspects,
    };
  }

  /**
   * Returns the size of the data after the last complete block, which never has a checksum, or 0 if
   * that data is all zeros.
   */
  private async countTailBytes(): Promise<number> {
    const sector = this.blocks * CHECKSUM_BLOCK_SECTORS;
    const bytes = sectorsToBytes(this.dataSectors - sector);
    return isZero(await readRange(this.device, sector, this.dataSectors), bytes) ? 0 : bytes;
  }

  private mayHoldData(first: number, end: number): boolean {
    const blocks = Math.min(end, this.blocks) - first;
    return !this.isHole(first * CHECKSUM_BLOCK_SECTORS, blocks * CHECKSUM_BLOCK_SECTORS);
  }

  private isHole(sector: number, sectors: number): boolean {
    const extent = new Extent();
    extent.set(sectors, EXTENT_FLAG.DATA);
    this.device.getAllocation?.(sector, sectors, extent);
    return (extent.flags & EXTENT_FLAG.ZERO) !== 0 && extent.sectors === sectors;
  }

  private isBad(block: number): boolean {
    const sector = block * CHECKSUM_BLOCK_SECTORS;
    return (this.metadata.superblock?.badBlocks ?? []).some(
      ({ firstSector, sectors }) => firstSector <= sector && sector < firstSector + sectors,
    );
  }

  private hasValidChecksum(checksums: Buffer, block: number): boolean {
    return getStoredChecksum(checksums, block) !== CHECKSUM.UNKNOWN && this.isClean(block);
  }

  /**
   * Reads the given blocks and the bitmap again, and returns the blocks that still mismatch. Those
   * whose region is dirty, or was dirty at the start, are only suspects. This avoids false reports
   * when a running mirror writes to the leg during verification.
   */
  private async recheckMismatches(
    blocks: readonly number[],
  ): Promise<Pick<VerifyResult, 'mismatches' | 'suspects'>> {
    const differing: number[] = [];
    for (const block of blocks) {
      const sector = block * CHECKSUM_BLOCK_SECTORS;
      const data = await readRange(this.device, sector, sector + CHECKSUM_BLOCK_SECTORS);
      const checksums = await this.readUnits(Math.floor(block / CHECKSUMS_PER_UNIT), 1);
      if (computeChecksum(data, block, block) !== getStoredChecksum(checksums, block))
        differing.push(block);
    }
    if (differing.length === 0) return { mismatches: [], suspects: [] };
    const dump = await readLegDump(this.device, this.metadata.deviceSectors);
    const isStillClean = createCleanPredicate(dump);
    const isCorrupt: BlockPredicate = (block) => this.isClean(block) && isStillClean(block);
    return {
      mismatches: differing.filter(isCorrupt),
      suspects: differing.filter((block) => !isCorrupt(block)),
    };
  }

  /**
   * Yields the units that contain a checksum, and the empty units that `isWanted` selects.
   * @param isWanted tests whether any block from `first` up to `end` (exclusive) is of interest
   */
  private async *iterateUnits(
    onProgress: (block: number) => void,
    isWanted: (first: number, end: number) => boolean = () => false,
  ): AsyncGenerator<ChecksumUnit> {
    const units = Math.ceil(this.blocks / CHECKSUMS_PER_UNIT);
    for (let from = 0; from < units; from += UNITS_PER_READ) {
      const count = Math.min(UNITS_PER_READ, units - from);
      onProgress(from * CHECKSUMS_PER_UNIT);
      const sector = this.area.firstSector + from * SECTORS_PER_UNIT;
      const isEmpty = this.isHole(sector, count * SECTORS_PER_UNIT);
      if (isEmpty && !isWanted(from * CHECKSUMS_PER_UNIT, (from + count) * CHECKSUMS_PER_UNIT))
        continue;
      const bytes = await this.readUnits(from, count);
      for (let offset = 0; offset < bytes.length; offset += EMPTY_UNIT.length) {
        const checksums = bytes.subarray(offset, offset + EMPTY_UNIT.length);
        const first = from * CHECKSUMS_PER_UNIT + offset / 4;
        if (checksums.equals(EMPTY_UNIT) && !isWanted(first, first + CHECKSUMS_PER_UNIT)) continue;
        const validBlocks: number[] = [];
        for (
          let block = first;
          block < Math.min(this.blocks, first + CHECKSUMS_PER_UNIT);
          block += 1
        ) {
          if (this.hasValidChecksum(checksums, block)) validBlocks.push(block);
        }
        yield { first, validBlocks, checksums };
      }
    }
  }

  private readUnits(unit: number, units: number): Promise<Buffer> {
    const sector = this.area.firstSector + unit * SECTORS_PER_UNIT;
    return readRange(this.device, sector, sector + units * SECTORS_PER_UNIT);
  }
}

function getStoredChecksum(unit: Buffer, block: number): number {
  return unit.readInt32LE((block % CHECKSUMS_PER_UNIT) * 4);
}

function createCleanPredicate({ superblock, bitmap }: LegMetadataDump): BlockPredicate {
  return (block) => {
    const region = Math.floor((block * CHECKSUM_BLOCK_SECTORS) / (superblock?.regionSectors ?? 1));
    return (bitmap?.states[region] ?? REGION_STATE.DIRTY) !== REGION_STATE.DIRTY;
  };
}

function computeChecksum(data: Uint8Array, first: number, block: number): number {
  return computeBlockChecksum(data, (block - first) * CHECKSUM_BLOCK_BYTES, block);
}
