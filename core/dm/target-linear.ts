/*
 * The device-mapper `linear` target, which maps a range of the mapped device onto a contiguous
 * range of one underlying device.
 */

import { assert } from '../base/assert.ts';
import type { Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import { stackLimits } from '../block/limits.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import { EXTENT_FLAG, type Extent } from '../block/extent.ts';
import { escapeWord, parseSectors } from './args.ts';
import { LinearRoute, Remapper } from './remap.ts';
import { TableError } from './target.ts';
import type { DeviceReference, Target, TargetType } from './target.ts';

/** Parses `linear DEV OFFSET`, which maps the target's first sector to sector OFFSET of DEV. */
export const linearTargetType: TargetType = {
  name: 'linear',
  version: [1, 4, 0],
  parse(startSector, sectors, args) {
    const [path, offsetWord] = args;
    if (path === undefined || offsetWord === undefined || args.length > 2) {
      throw new TableError(`linear takes 2 arguments (DEV OFFSET), got ${args.length}`);
    }
    const offset = parseSectors(offsetWord, `the offset on ${path}`);
    const reference = { path, startSector: offset, sectors, writable: true };
    return {
      type: linearTargetType,
      devices: [reference],
      build: ([device], environment) => {
        assert(device !== undefined, 'linear requires one device');
        return new LinearTarget(startSector, reference, device, environment.loop);
      },
    };
  },
};

/** Forwards bios and allocation queries to the underlying device at a constant sector offset. */
class LinearTarget implements Target {
  readonly type = linearTargetType;
  readonly limits: QueueLimits;
  private readonly reference: DeviceReference;
  private readonly remapper: Remapper;
  private readonly device: BlockDevice;
  /**
   * The value to add to a sector of the mapped device to get the sector on the underlying device.
   */
  private readonly sectorDelta: number;

  constructor(startSector: number, reference: DeviceReference, device: BlockDevice, loop: Loop) {
    this.limits = stackLimits([device.limits]);
    this.reference = reference;
    this.device = device;
    this.sectorDelta = reference.startSector - startSector;
    const route = new LinearRoute(device, this.sectorDelta);
    this.remapper = new Remapper(loop, route);
  }

  map(bio: Bio): void {
    this.remapper.map(bio);
  }

  /**
   * Reports the allocation state of the underlying device at the mapped sector, or data if that
   * device cannot tell.
   */
  getAllocation(sector: number, sectors: number, extent: Extent): void {
    if (this.device.getAllocation === undefined) extent.set(sectors, EXTENT_FLAG.DATA);
    else this.device.getAllocation(sector + this.sectorDelta, sectors, extent);
  }

  /** Returns the underlying device's counter of writeback progress, or 0 if the device has none. */
  progress(): number {
    return this.device.progress?.() ?? 0;
  }

  /** Returns the arguments of the table line, `DEV OFFSET`. */
  table(): string {
    return `${escapeWord(this.reference.path)} ${this.reference.startSector}`;
  }

  status(): string {
    return '';
  }
}
