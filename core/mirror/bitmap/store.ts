import type { BlockDevice } from '../../block/device.ts';
import type { RegionBitset } from './bitset.ts';
import type { Mirror } from '../state.ts';

/** What the log says of each region now. */
export interface RegionStateSource {
  /** One of REGION_STATE. */
  getRegionState(region: number): number;
}

/** Where dirty marks and lack bits are kept: law D3. */
export interface BitmapStore {
  /** Blocks of the log: what is written at once. */
  readonly blockCount: number;
  /** True: it keeps lack bits too, so a leg that is out comes back by a delta after a restart. */
  readonly keepsLacks: boolean;
  /** True: it is on each leg, and a restart may believe any of them. */
  readonly isOnLegs: boolean;
  /** The log's part of the kernel's status line; left out: that of a `core` log. */
  readonly kernelStatusArgs?: string;
  /** The block that holds the region's mark. */
  regionToBlock(region: number): number;
  /** Regions first..last whose marks the block holds; null: it holds none. */
  getBlockRegions(block: number): { readonly first: number; readonly last: number } | null;
  /** Blocks that say something: marks, and lack bits of the legs there are. */
  addUsedBlocks(used: RegionBitset): void;
  /** Blocks whose lack bits on disk are not those of memory. */
  addChangedOutOfSyncBlocks(result: RegionBitset): void;
  /** Blocks with the lack bits of the leg in this slot. */
  addOutOfSyncBlocks(slot: number, result: RegionBitset): void;
  /**
   * Writes the blocks as `log` has them now, durably. `done` is called once, never from inside:
   * 0: all legs that stay have them; else nobody does for certain. `mayClear`: lack bits that are
   * gone in memory go on disk too.
   */
  write(
    blocks: readonly number[],
    source: RegionStateSource,
    mayClear: boolean,
    done: (errno: number) => void,
  ): void;
  /** Why a device has no place for the log, as a sentence; left out: the log is elsewhere. */
  legProblem?(device: Pick<BlockDevice, 'sectors' | 'limits'>, dataSectors: number): string | null;
  /** Told once whose log it keeps, if it wants to know. */
  attach?(mirror: Mirror): void;
}

/** How the log of an existing set begins. */
export interface DirtyLogOptions {
  readonly store: BitmapStore;
  /** REGION_STATE of each region, as found. */
  readonly states: Uint8Array;
  /** Every leg that is, or was, in sync reads zeros in a region that was never written. */
  readonly zeroed?: boolean;
  /** A region is cleaned when it has not been written for so long; left out: 5 s. */
  readonly cleanAfterMs?: number;
}
