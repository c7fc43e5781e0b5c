// The interface that the three kinds of device implement: a mirror, a single leg and a forwarder.

import type { AllocateBytes, Clock, CompareBytes, Log } from '../base/ports.ts';
import type { Bio } from '../block/bio.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import type { ExtentSource } from '../block/extent.ts';

export interface TargetEnvironment {
  readonly loop: Loop;
  readonly clock: Clock;
  readonly log: Log;
  /** Allocates aligned buffers for a target's own I/O. */
  readonly allocate?: AllocateBytes;
  readonly compareBytes?: CompareBytes;
}

/** Serves the bios that a `SuspendableDevice` has validated and admitted. */
export interface Target extends ExtentSource {
  readonly limits: QueueLimits;
  /** Starts the bio. The bio completes exactly once, through the loop and never inside this call. */
  map(bio: Bio): void;
  /**
   * Called before the flush of a suspend. The target stops its background I/O until `resume` and then
   * calls `done`, possibly synchronously.
   */
  quiesce?(done: () => void): void;
  /**
   * Called after that flush has succeeded, so that the target can record on disk that it is clean.
   * `done` receives 0 or an errno.
   */
  postsuspend?(done: (errno: number) => void): void;
  /** Called before the device starts submitting bios again. */
  resume?(): void;
  progress?(): number;
}
