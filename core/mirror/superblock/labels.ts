/*
 * Keeps the labels of the active legs up to date (../format/label.ts).
 *
 * A label is checked, and rewritten if necessary, with the first update that a device receives and whenever
 * its metadata moves. That covers a damaged label and a growth. A leg with an overwritten label
 * becomes active only if the operator has asked for that.
 *
 * A label lists a new place of the metadata before a superblock is stored there. An old superblock, however,
 * is replaced before the label is, because a new label would make a reused disk pass for the leg it once was.
 */

import { ERRNO, errnoName } from '../../base/errno.ts';
import type { BlockDevice } from '../../block/device.ts';
import type { Task } from '../../block/task.ts';
import { writeLabel } from '../format/label.ts';
import type { Leg } from '../legs/leg.ts';
import type { SuperblockContext } from '../state.ts';

/** Writes the labels of one mirror's legs during its superblock updates. */
export class LabelWriter {
  /** For each device, the size of the disk for which its label was last written. */
  private readonly listedSectors = new WeakMap<BlockDevice, number>();

  /** Updates the labels of those `legs` whose next superblock goes to a new or an erased place. */
  prepare(mirror: SuperblockContext, legs: readonly Leg[], wiped: readonly Leg[]): Task {
    const isKnown = (leg: Leg): boolean => this.listedSectors.has(leg.attachedDevice);
    return this.update(
      mirror,
      legs.filter((leg) => wiped.includes(leg) || isKnown(leg)),
    );
  }

  /** Updates the labels of `legs`. An in-sync leg stays in sync if that fails, because its data is good. */
  *update(mirror: SuperblockContext, legs: readonly Leg[]): Task {
    for (const leg of legs) {
      if (!leg.storesMetadata || leg.dataOffsetSectors === 0) continue;
      const { attachedDevice: device, diskSectors } = leg;
      const previous = this.listedSectors.get(device);
      if (previous === diskSectors) continue;
      // The superblocks in the previous place stay the valid ones until the update is stored.
      const sizes = previous === undefined ? [diskSectors] : [diskSectors, previous];
      leg.beginIo();
      const errno = yield* writeLabel(mirror.ioClient, device, sizes);
      leg.finishIo();
      this.listedSectors.set(device, diskSectors);
      if (errno === ERRNO.OK) continue;
      const fields = { device: mirror.name, leg: leg.name, errno: errnoName(errno) };
      mirror.log.warn(fields, 'cannot write the label of the leg');
      if (leg.state === 'resyncing') mirror.legErrors.handleMetadataError(leg, errno);
    }
  }
}
