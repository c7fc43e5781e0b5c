/*
 * Typed details of the errors with which the dmiod daemon refuses a command. A leg is one copy of a
 * RAID 1 mirror's data. Each leg's superblock records the state of all legs. The device record is a
 * file in the daemon's state directory that lists the legs to open.
 */

/**
 * Distinguishes errors that share an error code, where a program has to react differently. For
 * example, a split brain and an attempt to assemble only stale legs are both `would-lose-data`.
 * `dmio --json` shows this value as `error.refusal`.
 */
export type Refusal =
  /** The legs were started separately, and each side may hold writes that the other does not. */
  | { readonly code: 'split-brain'; readonly legs: readonly string[] }
  /** None of the available legs is in sync. */
  | { readonly code: 'only-stale-legs'; readonly legs: readonly string[] }
  /**
   * `leg`, the freshest available leg, does not contain writes that this host acknowledged while
   * `inSyncLegs` were in sync. Starting from `leg` would lose those writes.
   */
  | { readonly code: 'rollback'; readonly leg: string; readonly inSyncLegs: readonly string[] }
  /** The superblocks list in-sync legs that the device record does not. */
  | { readonly code: 'unrecorded-legs'; readonly legs: readonly string[] }
  /**
   * The leg has a known signature, such as a filesystem. `isSource` is true if the leg would be the
   * source of the initial resync, so that `--force` would keep that data.
   */
  | { readonly code: 'leg-has-data'; readonly leg: string; readonly isSource: boolean }
  /** The leg still has I/O in flight or is not responding, so the same command may succeed later without any change. */
  | { readonly code: 'leg-not-ready' }
  /** The legs have no space for the size that `dmio resize` requested. */
  | { readonly code: 'legs-too-small' }
  /** The device exists, but has no such leg. */
  | { readonly code: 'unknown-leg'; readonly leg: string }
  /** The configuration file has an error at this line. */
  | { readonly code: 'config-line'; readonly line: number };
