import { assert } from '../../base/assert.ts';
import type { BlockDevice } from '../../block/device.ts';
import { readDiskLog, type LogSync } from './dm-log-format.ts';
import { KernelLogMap } from './dm-log-store.ts';
import type { MirrorLegOptions, MirrorOptions } from '../options.ts';
import { RegionBits } from './bitset.ts';
import { REGION_STATE } from '../format/bitmap-format.ts';

/** What is known before the log is looked at. */
export interface DiskLogStartOptions {
  readonly device: BlockDevice;
  readonly regions: number;
  /** The log as it was read; null: it is begun anew, and its device holds zeros. */
  readonly found: Uint8Array | null;
  readonly sync: LogSync;
  /** The legs stand as a record says. False: the set is new, to us. */
  readonly isRecorded: boolean;
  readonly legs: readonly MirrorLegOptions[];
  /** By the record, or by the user's word for a new set. */
  readonly membersEqual: boolean;
}

export type DiskLogParts = Pick<MirrorOptions, 'legs' | 'membersEqual' | 'dirtyLog'>;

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
export function diskLogParts(options: DiskLogStartOptions): DiskLogParts {
  const { device, regions, found, isRecorded, sync, membersEqual } = options;
  const isNoted = isRecorded || !membersEqual;
  const dirty = isNoted ? dirtyOf(options) : new RegionBits(regions);
  const states = new Uint8Array(regions).fill(REGION_STATE.CLEAN);
  // Of a new set: what a leg lacks is not clean in the log for as long as it does.
  for (let r = isRecorded ? dirty.next(0) : -1; r >= 0; r = dirty.next(r + 1)) {
    states[r] = REGION_STATE.DIRTY;
  }
  const isByWord = !isRecorded && !membersEqual && found !== null && sync !== 'sync';
  return {
    legs: isByWord ? options.legs.map((leg) => lacking(leg, dirty)) : options.legs,
    membersEqual: membersEqual && dirty.count === 0,
    dirtyLog: { store: new KernelLogMap(device, dirty, found), states },
  };
}

function dirtyOf({
  found,
  regions,
  sync,
  isRecorded,
  membersEqual,
}: DiskLogStartOptions): RegionBits {
  if (found !== null) {
    const read = readDiskLog(found, regions, sync === 'nosync' ? undefined : sync);
    assert(read.kind === 'read', 'started from an invalid dirty log');
    return read.dirty;
  }
  const dirty = new RegionBits(regions);
  if (!isRecorded || !membersEqual || sync === 'sync') dirty.setAll();
  return dirty;
}

function lacking(leg: MirrorLegOptions, dirty: RegionBits): MirrorLegOptions {
  if (leg.state !== 'resyncing') return leg;
  const lacks = new RegionBits(dirty.total);
  lacks.addAll(dirty);
  return { ...leg, lacks, deltaPossible: true };
}
