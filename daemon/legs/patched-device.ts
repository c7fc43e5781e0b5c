/**
 * A view for reading a leg that has a few bad sectors.
 *
 * An inspection reads megabytes at a time, and several probes read the same range. One bad sector would
 * make all those reads fail, each after 7 to 120 seconds on a hard disk. The view finds the unreadable
 * block, never reads that block again, and asks its owner for a substitute. Nothing is written.
 */
import { ERRNO } from '../../core/base/errno.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { Extent } from '../../core/block/extent.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import { REQ_OP } from '../../core/block/op.ts';
import { assert } from '../../core/base/assert.ts';
import { UNIT_SECTORS } from '../../core/mirror/format/layout.ts';
import { isMediaErrno } from '../../core/mirror/legs/leg.ts';
import { ProxyBlockDevice, type BlockCommand, type BlockResult } from './proxy-device.ts';
import { submitOneRequest } from './sector-io.ts';

/** A leg with more unreadable blocks is broken as a whole, and a search would take too long. */
const MAX_BAD_BLOCKS = 4;

/** A block of 4 KiB that a leg has failed to read. */
export interface ReadError {
  readonly sector: number;
  readonly errno: number;
}

/** Returns the 4 KiB that stand in for the block at `sector`, or null if the read must fail. */
export type Substitute = (sector: number) => Promise<Uint8Array | null>;

/** Reads `original`, with substitutes for its unreadable blocks. */
export class PatchedDevice implements BlockDevice {
  readonly name: string;
  readonly sectors: number;
  readonly limits: QueueLimits;
  readonly loop: Loop;
  readonly original: BlockDevice;
  /** The errno of each unreadable block, by its first sector. */
  readonly badBlocks: Map<number, number>;
  private readonly substitute: Substitute;
  private readonly proxy: ProxyBlockDevice;

  /** @param badBlocks lets several views of one leg share what they have found */
  constructor(
    original: BlockDevice,
    substitute: Substitute,
    badBlocks = new Map<number, number>(),
  ) {
    this.name = original.name;
    this.sectors = original.sectors;
    this.limits = original.limits;
    this.loop = original.loop;
    this.original = original;
    this.substitute = substitute;
    this.badBlocks = badBlocks;
    this.proxy = new ProxyBlockDevice(original.name, original, (command) => this.read(command));
  }

  submit(bio: Bio): void {
    assert(bio.op === REQ_OP.READ, 'a patched device can only be read');
    this.proxy.submit(bio);
  }

  getAllocation(sector: number, sectors: number, run: Extent): void {
    this.original.getAllocation?.(sector, sectors, run);
  }

  private async read({ sector, sectors }: BlockCommand): Promise<BlockResult> {
    const bytes = new Uint8Array(sectorsToBytes(sectors));
    const end = sector + sectors;
    const firstBlock = sector - (sector % UNIT_SECTORS);
    if (![...this.badBlocks.keys()].some((block) => block >= firstBlock && block < end)) {
      const errno = await submitOneRequest(this.original, REQ_OP.READ, sector, bytes);
      if (!isMediaErrno(errno)) return { errno, bytes };
    }
    for (let block = firstBlock; block < end; block += UNIT_SECTORS) {
      const from = Math.max(sector, block);
      const to = Math.min(end, block + UNIT_SECTORS);
      const part = bytes.subarray(sectorsToBytes(from - sector), sectorsToBytes(to - sector));
      const errno =
        this.badBlocks.get(block) ??
        (await submitOneRequest(this.original, REQ_OP.READ, from, part));
      if (errno === ERRNO.OK) continue;
      const patch = this.recordError(block, errno) ? await this.substitute(block) : null;
      if (patch === null) return { errno, bytes };
      part.set(patch.subarray(sectorsToBytes(from - block), sectorsToBytes(to - block)));
    }
    return { errno: ERRNO.OK, bytes };
  }

  /** Lists the block as bad, and returns true, unless the error concerns more than that block. */
  private recordError(block: number, errno: number): boolean {
    if (isMediaErrno(errno) && this.badBlocks.size < MAX_BAD_BLOCKS)
      this.badBlocks.set(block, errno);
    return this.badBlocks.has(block);
  }
}
