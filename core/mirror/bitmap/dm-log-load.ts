import { assert } from '../../base/assert.ts';
import type { BlockDevice } from '../../block/device.ts';
import { decodeDiskLog, type DiskLogSyncMode } from './dm-log-format.ts';
import { DmLogStore } from './dm-log-store.ts';
import type { MirrorLegOptions, MirrorOptions } from '../options.ts';
import { RegionBitset } from './bitset.ts';
import { REGION_STATE } from '../format/bitmap-format.ts';

/** What is known before the log is looked at. */
export interface DiskLogLoadOptions {
  readonly device: BlockDevice;
  readonly regions: number;
  /** The log as it was read; null: it is begun anew, and its device holds zeros. */
  readonly existingLog: Uint8Array | null;
  readonly sync: DiskLogSyncMode;
  /** The legs stand as a record says. False: the set is new, to us. */
  readonly hasSavedState: boolean;
  readonly legs: readonly MirrorLegOptions[];
  /** By the record, or by the user's word for a new set. */
  readonly isClean: boolean;
}

export type DiskLogMirrorOptions = Pick<MirrorOptions, 'legs' | 'isClean' | 'dirtyLog'>;

/**
 * The decision table. The record says who holds every acknowledged write, the log only where legs may
 * differ; where both speak the record goes first.
 *
 * | the set        | the log  | legs                                  | in doubt                         |
 * |----------------|----------|---------------------------------------|----------------------------------|
 * | on record      | read     | as on record; one that is not in sync | regions that are not clean; with |
 * |                |          | lacks everything, whatever is clean   | `sync` all. `nosync` was said of |
 * |                |          |                                       | the first start only             |
 * | on record      | new      | as on record                          | none after a clean stop, or all  |
 * | new, `nosync`, | any      | all in sync                           | none                             |
 * |   equal        |          |                                       |                                  |
 * | new            | read     | the kernel's word: the first is the   | none                             |
 * |                |          | truth, the others lack what is not    |                                  |
 * |                |          | clean                                 |                                  |
 * | new, or `sync` | new      | the first is the truth, the others    | none                             |
 * |                |          | lack everything                       |                                  |
 */
export function loadDiskLog(options: DiskLogLoadOptions): DiskLogMirrorOptions {
  const { device, regions, existingLog, hasSavedState, sync, isClean } = options;
  const needsDirtyBits = hasSavedState || !isClean;
  const dirty = needsDirtyBits ? loadDirtyRegions(options) : new RegionBitset(regions);
  const states = new Uint8Array(regions).fill(REGION_STATE.CLEAN);
  // Of a new set: what a leg lacks is not clean in the log for as long as it does.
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

function withOutOfSync(leg: MirrorLegOptions, dirty: RegionBitset): MirrorLegOptions {
  if (leg.state !== 'resyncing') return leg;
  const outOfSync = new RegionBitset(dirty.total);
  outOfSync.addAll(dirty);
  return { ...leg, outOfSync, canResyncFromBitmap: true };
}
