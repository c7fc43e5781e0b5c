// A block device that does no work, so that allocation tests measure only the code above it.

import type { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';

/** Completes every bio successfully, without transferring data or allocating memory. */
export class NullDevice implements BlockDevice {
  readonly name = 'null';
  /** The largest possible size: one sector less than 2^53 bytes. */
  readonly sectors = 2 ** 44 - 1;
  readonly limits = DEFAULT_LIMITS;
  readonly loop: Loop;

  constructor(loop: Loop) {
    this.loop = loop;
  }

  submit(bio: Bio): void {
    bio.error = 0;
    this.loop.defer(bio);
  }
}
