/** The checksums of a leg, as it lies there: for whoever has no mirror, only the leg. */
import { sumOfBlock } from '../../core/base/nh.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { ReadLeg } from '../../core/mirror/format/describe.ts';
import { sumsOf, type SectorRange } from '../../core/mirror/format/layout.ts';
import { REGION_STATE } from '../../core/mirror/format/bitmap-format.ts';
import type { Superblock } from '../../core/mirror/format/superblock.ts';
import { BLOCK_BYTES, BLOCK_SECTORS, SUM } from '../../core/mirror/checksums/block-checksum.ts';
import { SECTORS_OF_UNIT, SUMS_OF_UNIT } from '../../core/mirror/checksums/table.ts';
import { readRange } from './sector-io.ts';
import { legAt } from './metadata.ts';

/** Blocks of 4 KiB, by their numbers. */
interface Checked {
  /** How many have a checksum that counts. */
  readonly checked: number;
  readonly wrong: readonly number[];
}

/** The sums of 4 MiB of data, from block `first` on, and the blocks whose sums count. */
interface Unit {
  readonly first: number;
  readonly known: readonly number[];
  readonly sums: Buffer;
}

/** 1 MiB: the sums of 1 GiB. */
const UNITS_AT_ONCE = 256;
const NONE_KNOWN = Buffer.alloc(SUMS_OF_UNIT * 4);

/** 2 MiB: a partition table, and the superblock of a file system on the whole device or in the first partition. */
const HEAD_BLOCKS = 512;

type BlockTest = (block: number) => boolean;

export class LegSums {
  private readonly device: BlockDevice;
  private readonly area: SectorRange;
  /** In a region that is being written sums do not count. */
  private readonly isClean: BlockTest;
  /** Whole ones. */
  private readonly blocks: number;

  private constructor(
    device: BlockDevice,
    { dataSectors }: Superblock,
    area: SectorRange,
    isClean: BlockTest,
  ) {
    this.device = device;
    this.area = area;
    this.isClean = isClean;
    this.blocks = Math.floor(dataSectors / BLOCK_SECTORS);
  }

  /** Null: none are kept on it. */
  static of(device: BlockDevice, leg: ReadLeg): LegSums | null {
    const { superblock } = leg;
    if (superblock?.hasSums !== true) return null;
    const area = sumsOf(superblock.deviceSectors, superblock);
    return area === null ? null : new LegSums(device, superblock, area, cleanIn(leg));
  }

  /** How many blocks have one that counts. @throws ControlError io */
  async count(): Promise<number> {
    let count = 0;
    for await (const { known } of this.units(() => undefined)) count += known.length;
    return count;
  }

  /** `progress` gets the first block of what comes next. @throws ControlError io */
  async check(progress: (block: number) => void): Promise<Checked> {
    let checked = 0;
    const wrong: number[] = [];
    for await (const { first, known, sums } of this.units(progress)) {
      progress(first);
      const end = Math.min(this.blocks, first + SUMS_OF_UNIT);
      const data = await readRange(this.device, first * BLOCK_SECTORS, end * BLOCK_SECTORS);
      checked += known.length;
      wrong.push(...known.filter((block) => sumIn(data, first, block) !== sumAt(sums, block)));
    }
    return { checked, wrong: wrong.length === 0 ? wrong : await this.wrongStill(wrong) };
  }

  /**
   * Its beginning is not what the mirror wrote. Who mounts a file system, or checks it, leaves a mark there.
   * @throws ControlError io
   */
  async hasOtherHead(): Promise<boolean> {
    const sums = await this.read(0, 1);
    const head = Array.from({ length: Math.min(this.blocks, HEAD_BLOCKS) }, (_, block) => block);
    const known = head.filter((block) => this.counts(sums, block));
    const end = (known.at(-1) ?? -1) + 1;
    const data = await readRange(this.device, 0, end * BLOCK_SECTORS);
    return known.some((block) => sumIn(data, 0, block) !== sumAt(sums, block));
  }

  private counts(sums: Buffer, block: number): boolean {
    return sumAt(sums, block) !== SUM.UNKNOWN && this.isClean(block);
  }

  /** A mirror that runs may have written meanwhile: then the region is dirty now. */
  private async wrongStill(blocks: readonly number[]): Promise<readonly number[]> {
    const wrong: number[] = [];
    for (const block of blocks) {
      const sector = block * BLOCK_SECTORS;
      const data = await readRange(this.device, sector, sector + BLOCK_SECTORS);
      const sums = await this.read(Math.floor(block / SUMS_OF_UNIT), 1);
      if (sumIn(data, block, block) !== sumAt(sums, block)) wrong.push(block);
    }
    return wrong.filter(cleanIn(await legAt(this.device)));
  }

  /** Those in which some sum counts. */
  private async *units(progress: (block: number) => void): AsyncGenerator<Unit> {
    const units = Math.ceil(this.blocks / SUMS_OF_UNIT);
    for (let from = 0; from < units; from += UNITS_AT_ONCE) {
      progress(from * SUMS_OF_UNIT);
      const bytes = await this.read(from, Math.min(UNITS_AT_ONCE, units - from));
      for (let at = 0; at < bytes.length; at += NONE_KNOWN.length) {
        const sums = bytes.subarray(at, at + NONE_KNOWN.length);
        if (sums.equals(NONE_KNOWN)) continue;
        const first = from * SUMS_OF_UNIT + at / 4;
        const known: number[] = [];
        for (let one = first; one < Math.min(this.blocks, first + SUMS_OF_UNIT); one += 1) {
          if (this.counts(sums, one)) known.push(one);
        }
        if (known.length > 0) yield { first, known, sums };
      }
    }
  }

  private read(unit: number, units: number): Promise<Buffer> {
    const sector = this.area.firstSector + unit * SECTORS_OF_UNIT;
    return readRange(this.device, sector, sector + units * SECTORS_OF_UNIT);
  }
}

function sumAt(unit: Buffer, block: number): number {
  return unit.readUInt32LE((block % SUMS_OF_UNIT) * 4);
}

function cleanIn({ superblock, map }: ReadLeg): BlockTest {
  return (block) => {
    const region = Math.floor((block * BLOCK_SECTORS) / (superblock?.regionSectors ?? 1));
    return (map?.states[region] ?? REGION_STATE.DIRTY) !== REGION_STATE.DIRTY;
  };
}

/** The sum of what is there; `first`: the block that `data` begins with. */
function sumIn(data: Uint8Array, first: number, block: number): number {
  return sumOfBlock(data, (block - first) * BLOCK_BYTES, block);
}
