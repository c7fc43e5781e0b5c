/*
 * The interface between the write-intent bitmap of a RAID 1 mirror (`DirtyLog` in write-intent.ts)
 * and its persistent storage. leg-store.ts implements the on-disk format.
 *
 * A block is the unit in which a store writes these bitmaps.
 */

import type { BlockDevice } from '../../block/device.ts';
import type { Task } from '../../block/task.ts';
import type { Leg } from '../legs/leg.ts';
import type { RegionBitset } from '../bitset.ts';
import type { BitmapStoreContext } from '../state.ts';

export interface RegionStateSource {
  /** Returns the region's state byte: its REGION_STATE, and the part that is not zeroed yet. */
  getRegionState(region: number): number;
}

/** Persistent storage for the region states and the out-of-sync bits. */
export interface BitmapStore {
  readonly blockCount: number;
  regionToBlock(region: number): number;
  /**
   * Returns the inclusive range of regions whose states the block holds, or null if the block holds
   * none.
   */
  getBlockRegions(block: number): { readonly first: number; readonly last: number } | null;
  addUsedBlocks(used: RegionBitset): void;
  addChangedOutOfSyncBlocks(result: RegionBitset): void;
  addOutOfSyncBlocks(slot: number, result: RegionBitset): void;
  /**
   * Durably writes the given blocks, with the current states from `source`. Out-of-sync bits that
   * are set on disk are cleared only if `mayClear` is true.
   *
   * `done` is called once, asynchronously. `done` receives 0 if the blocks are stored, or an errno
   * if their content on disk is unknown. The write also succeeds if only some in-sync
   * legs stored the blocks, and then marks the legs with errors as failed.
   */
  write(
    blocks: readonly number[],
    source: RegionStateSource,
    mayClear: boolean,
    done: (errno: number) => void,
  ): void;
  /**
   * Returns a message that explains why the device cannot hold both `dataSectors` of data and the
   * bitmaps, or null if it can.
   */
  validateLegDevice(
    device: Pick<BlockDevice, 'sectors' | 'limits'>,
    dataSectors: number,
  ): string | null;
  /**
   * Durably writes the bitmaps for `regions` regions and legs that are all in sync, without using
   * them yet. `ends` has the legs to write to, and the device size that locates the bitmap on each.
   * Returns the first error and its leg.
   */
  writeCopy(
    regions: number,
    source: RegionStateSource,
    ends: ReadonlyMap<Leg, number>,
  ): Task<{ readonly errno: number; readonly leg: Leg | null }>;
  /** Switches to the bitmaps for `regions` regions that `writeCopy` has written. */
  resize(regions: number): void;
  /** Called once, before the first write, with the mirror that the store belongs to. */
  attach(mirror: BitmapStoreContext): void;
}

export interface DirtyLogOptions {
  /** Null for a read-only mirror, which needs the states only to know where its checksums are current. */
  readonly store: BitmapStore | null;
  readonly states: Uint8Array;
  /**
   * True if regions that are marked as never written read as zeros on every leg, except on a
   * leg that has never been in sync.
   */
  readonly zeroed?: boolean;
  /** `MergedBitmap.unzeroed`, if the superblock has the flag `isZeroing`. */
  readonly unzeroed?: Uint8Array | undefined;
  /**
   * How long a region must go without writes before it is marked as clean, under a light load. The
   * default is 5 seconds.
   */
  readonly cleanAfterMs?: number;
  /** The number of misses per tick that enlarges the areas (area-policy.ts). The default is 16. */
  readonly frequentMisses?: number;
}
