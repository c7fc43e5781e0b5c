/*
 * Computes the initial state of a RAID 1 mirror that uses the disk log, which is a write-intent
 * bitmap on a separate device in the format of the kernel's dm-mirror (../disk-log.md).
 *
 * There are two sources of information. The mirror state file is a file that the dmiod daemon keeps
 * apart from the legs (the copies of the data). If that file exists, it says which legs are in sync
 * and therefore hold every acknowledged write. The log has one bit per fixed-size region, and says
 * only where the legs may differ. Where the two disagree, the state file takes precedence.
 *
 * `sync` and `nosync` are the optional arguments of a dm-mirror table line. `sync` forces a resync
 * of all regions, and `nosync` declares the legs identical.
 */

import { assert } from '../../base/assert.ts';
import type { BlockDevice } from '../../block/device.ts';
import { decodeDiskLog, type DiskLogSyncMode } from './dm-log-format.ts';
import { DmLogStore } from './dm-log-store.ts';
import type { MirrorLegOptions, MirrorOptions } from '../options.ts';
import { RegionBitset } from './bitset.ts';
import { REGION_STATE } from '../format/bitmap-format.ts';

/**
 * The log device and its content, and what the caller knows about the mirror from other sources.
 */
export interface DiskLogLoadOptions {
  readonly device: BlockDevice;
  readonly regions: number;
  /** The content of the log device, or null for a new log on a device that holds zeros. */
  readonly existingLog: Uint8Array | null;
  readonly sync: DiskLogSyncMode;
  /**
   * True if the states in `legs` come from a mirror state file. False if dmiod has not run this
   * mirror before.
   */
  readonly hasSavedState: boolean;
  readonly legs: readonly MirrorLegOptions[];
  /**
   * True if the state file records a clean stop, or if the user has declared the legs of a new
   * mirror identical.
   */
  readonly isClean: boolean;
}

export type DiskLogMirrorOptions = Pick<MirrorOptions, 'legs' | 'isClean' | 'dirtyLog'>;

/**
 * Returns the initial leg states and bitmap of the mirror, and the store that writes the log.
 * Performs no I/O. The returned `isClean` is true only if `options.isClean` is true and no region
 * needs a resync according to the rules below.
 *
 * If there is a state file, the legs keep their saved states. A leg that is not in sync needs a
 * full resync whatever the log says. The following regions start as dirty, and are resynced between
 * the in-sync legs:
 *
 * - With an existing log, the regions that are not clean in the log. `sync` makes all regions
 *   dirty. `nosync` is ignored, because it applies only to the first start.
 * - With a new log, all regions. The exception is a mirror that was stopped cleanly and has no
 *   `sync` argument, in which no region is dirty.
 *
 * If there is no state file, no region starts as dirty. The caller has already set the leg states
 * in `options.legs` as listed below. This function changes only the second case, in which it limits
 * the resync to part of the mirror:
 *
 * - If the legs were declared identical, as with `nosync`, all legs are in sync.
 * - With an existing log and without `sync`, the kernel's rule applies: the first leg is the
 *   source, and the other legs resync the regions that are not clean in the log.
 * - Otherwise the first leg is the source, and the other legs need a full resync.
 */
export function loadDiskLog(options: DiskLogLoadOptions): DiskLogMirrorOptions {
  const { device, regions, existingLog, hasSavedState, sync, isClean } = options;
  const needsDirtyBits = hasSavedState || !isClean;
  const dirty = needsDirtyBits ? loadDirtyRegions(options) : new RegionBitset(regions);
  const states = new Uint8Array(regions).fill(REGION_STATE.CLEAN);
  // Start the regions in `dirty` as dirty only if there is a state file. Without one, no region
  // needs to start as dirty, because DmLogStore keeps a region from being clean in the log for as
  // long as the region is out of sync on some leg.
  for (
    let region = hasSavedState ? dirty.next(0) : -1;
    region >= 0;
    region = dirty.next(region + 1)
  ) {
    states[region] = REGION_STATE.DIRTY;
  }
  const usesKernelRule = !hasSavedState && !isClean && existingLog !== null && sync !== 'sync';
  return {
    legs: usesKernelRule ? options.legs.map((leg) => withOutOfSync(leg, dirty)) : options.legs,
    isClean: isClean && dirty.count === 0,
    dirtyLog: { store: new DmLogStore(device, dirty, existingLog), states },
  };
}

/**
 * Returns the regions in which the legs may differ. With an existing log, these are the regions
 * that are not clean in the log, or all regions with `sync`. With a new log, the result is all
 * regions, except that it is empty if the state file records a clean stop and `sync` is not given.
 */
function loadDirtyRegions({
  existingLog,
  regions,
  sync,
  hasSavedState,
  isClean,
}: DiskLogLoadOptions): RegionBitset {
  if (existingLog !== null) {
    const decoded = decodeDiskLog(existingLog, regions, sync === 'nosync' ? undefined : sync);
    assert(decoded.kind === 'read', 'started from an invalid dirty log');
    return decoded.dirty;
  }
  const dirty = new RegionBitset(regions);
  if (!hasSavedState || !isClean || sync === 'sync') dirty.setAll();
  return dirty;
}

/**
 * Returns the leg's options, with the resync of a resyncing leg limited to the `dirty` regions. A
 * leg in any other state is returned unchanged.
 */
function withOutOfSync(leg: MirrorLegOptions, dirty: RegionBitset): MirrorLegOptions {
  if (leg.state !== 'resyncing') return leg;
  const outOfSync = new RegionBitset(dirty.total);
  outOfSync.addAll(dirty);
  return { ...leg, outOfSync, canResyncFromBitmap: true };
}
