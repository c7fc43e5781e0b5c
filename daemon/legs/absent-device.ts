/*
 * A placeholder block device, which lets a device-mapper table be built or validated although one
 * of its legs (backing devices) cannot be accessed.
 */

import { ERRNO } from '../../core/base/errno.ts';
import { MAX_SECTORS } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { DEFAULT_LIMITS, type QueueLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';

/**
 * Represents a missing leg. Callers should send no I/O to this device, and every bio fails with
 * ENXIO.
 */
export class AbsentDevice implements BlockDevice {
  readonly name: string;
  readonly sectors: number;
  readonly limits: QueueLimits;
  readonly loop: Loop;

  /**
   * Creates the placeholder. By default it has the maximum size, so that any table fits. To
   * validate a table against a device that runs in another thread, pass the real size and queue
   * limits of that device.
   */
  constructor(name: string, loop: Loop, sectors = MAX_SECTORS, limits = DEFAULT_LIMITS) {
    this.sectors = sectors;
    this.limits = limits;
    this.name = name;
    this.loop = loop;
  }

  submit(bio: Bio): void {
    bio.error = ERRNO.ENXIO;
    this.loop.defer(bio);
  }
}
