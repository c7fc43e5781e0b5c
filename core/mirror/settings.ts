// The options of a RAID 1 mirror that can change while the mirror runs. options.ts has the others.

import type { RateLimits } from './background/throttle.ts';

/** The options that `MirrorDevice.reconfigure` can change while the mirror runs. */
export interface MirrorSettings {
  readonly readPolicy: ReadPolicy;
  /**
   * Returns the I/O timeout of the named leg, where 0 disables the timeout. The default is 30
   * seconds.
   */
  readonly legTimeoutMs?: ((legName: string) => number | undefined) | undefined;
  /** A leg with more new read errors than this within an hour is ejected. */
  readonly maxReadErrors?: number;
  readonly resyncRate?: RateLimits;
  /** The limit on dirty regions (bitmap/area-policy.ts) in bytes. 0, the default, means none. */
  readonly maxDirty?: number;
  /** If true, the resync keeps the space of the ranges that it zeroes allocated. */
  readonly preallocate?: boolean;
  /** If true, client reads are verified against the checksums. Has no effect without checksums. */
  readonly verifyReads?: boolean | undefined;
  /** What to do when a leg that another host can use is lost. Defaults to `continue`. */
  readonly onPeerLoss?: OnPeerLoss | undefined;
  readonly optionCodes?: readonly number[] | undefined;
}

/**
 * What the mirror does when it loses a leg from which another host could assemble the mirror.
 * `continue` keeps serving I/O. `wait-for-fence` suspends client I/O until the leg returns or `dmio
 * confirm-fenced` states that the other host can no longer write (legs/fencing.ts).
 */
export type OnPeerLoss = 'continue' | 'wait-for-fence';

/**
 * Selects the leg for a read when several legs have the data: the leg with the fewest reads in
 * flight, each leg in turn, or the leg whose slot number is `leg`. Under every policy, a
 * write-mostly or slow leg is used only if no other leg has the data. Except under `round-robin`, a
 * sequential reader stays on its leg (legs/read-policy.ts).
 */
export type ReadPolicy =
  | { readonly kind: 'least-pending' }
  | { readonly kind: 'round-robin' }
  | { readonly kind: 'prefer'; readonly leg: number };
