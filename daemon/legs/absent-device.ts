// A placeholder block device, which lets a mirror be built although one of its legs is missing.

import { ERRNO } from '../../core/base/errno.ts';
import { MAX_SECTORS } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';

/**
 * Represents a missing leg. Callers should send no I/O to this device, and every bio fails with
 * SECTORS_MISSING.
 */
export class AbsentDevice implements BlockDevice {
  readonly name: string;
  /** The maximum size, so that any mirror fits. */
  readonly sectors = MAX_SECTORS;
  readonly limits = DEFAULT_LIMITS;
  readonly loop: Loop;

  constructor(name: string, loop: Loop) {
    this.name = name;
    this.loop = loop;
  }

  submit(bio: Bio): void {
    bio.error = ERRNO.SECTORS_MISSING;
    this.loop.defer(bio);
  }
}
