// Typed details of the errors with which the dmiod daemon refuses a command.

import type { SnapshotFailure } from '../base/snapshots.ts';

/** The parts of an error message that ends with a command, as in `Advice` (status.ts). */
interface CommandAdvice {
  readonly message: string;
  readonly action: string | null;
  readonly command: string | null;
}

/**
 * Distinguishes errors that share an error code, where a program has to react differently. For
 * example, a split brain and an attempt to assemble only stale legs are both `would-lose-data`.
 * `dmio --json` shows this value as `error.refusal`.
 */
export type Refusal =
  /**
   * The mirror was run separately from different legs, so each may hold writes that the others do
   * not.
   */
  | { readonly code: 'split-brain'; readonly legs: readonly string[] }
  /** This host has no record of the mirror, and these in-sync legs are absent. The command needs `--degraded`. */
  | { readonly code: 'absent-legs'; readonly legs: readonly string[] }
  /** None of the available legs is in sync. */
  | { readonly code: 'only-stale-legs'; readonly legs: readonly string[] }
  /**
   * Even `leg`, the freshest available leg, is missing writes that this host has acknowledged, so
   * starting the mirror would lose them. `inSyncLegs` are the legs that this host last knew to be
   * in sync. If all of them are available, `advice` has the command that adopts one.
   */
  | {
      readonly code: 'rollback';
      readonly leg: string;
      readonly inSyncLegs: readonly string[];
      readonly advice?: CommandAdvice;
    }
  /** Every in-sync leg was changed outside dmiod. `advice` has the command that adopts one of `legs`. */
  | {
      readonly code: 'all-legs-modified';
      readonly legs: readonly string[];
      readonly advice: CommandAdvice;
    }
  /** The superblocks list `legs` as in sync, but those legs are missing from the device record. */
  | { readonly code: 'unrecorded-legs'; readonly legs: readonly string[] }
  /** The leg contains data, and the command needs `--force`. */
  | { readonly code: 'leg-has-data'; readonly leg: string }
  /** Another mirror can be assembled from the leg, so not even `--force` overwrites it. */
  | { readonly code: 'current-leg'; readonly leg: string }
  /** A leg cannot be re-added, as `decideLeg` has determined. */
  | { readonly code: 're-add-refused'; readonly leg: string; readonly reason: LegRefusalReason }
  /** A leg has returned as `disk`, which must not be overwritten. `link` is the disk's stable name. */
  | { readonly code: 'leg-moved'; readonly disk: string; readonly link: string }
  /** The leg was removed from its mirror, so its data is outdated. */
  | { readonly code: 'removed-leg'; readonly leg: string }
  /**
   * The new mirror would be smaller than the ext2, ext3 or ext4 filesystem on `leg`. It fits once
   * the filesystem has been shrunk to `sizeBytes`.
   */
  | { readonly code: 'filesystem-too-large'; readonly leg: string; readonly sizeBytes: number }
  /** The new mirror would cut off data on `leg`, and `--shrink` cannot make that data fit. */
  | { readonly code: 'data-too-large'; readonly leg: string }
  /** The leg still has I/O in flight or is not responding. The same command may succeed later. */
  | { readonly code: 'leg-not-ready' }
  /** The token given to `dmio confirm-fenced` is no longer the mirror's `legStatesToken`. */
  | { readonly code: 'leg-states-changed' }
  /** The legs have no space for the size that `dmio resize` requested. */
  | { readonly code: 'legs-too-small' }
  /** The leg cannot be extended, and has no space for a snapshot store. */
  | { readonly code: 'no-spare-space'; readonly leg: string }
  /** The snapshot layer has refused the operation. */
  | { readonly code: 'snapshot'; readonly failure: SnapshotFailure }
  /** The device exists, but has no such leg. */
  | { readonly code: 'unknown-leg'; readonly leg: string }
  /** The configuration file has an error at this line. */
  | { readonly code: 'config-line'; readonly line: number };

/** Why a leg is neither trusted nor overwritten. daemon/legs/inspect/decide.ts has the rules. */
export type LegRefusalReason =
  // The leg cannot be read or probed.
  | 'unreachable'
  | 'unchecked'
  // A resync would destroy what the leg holds.
  | 'current-leg'
  | 'foreign-superblock'
  | 'has-data'
  | 'not-the-leg'
  | 'modified'
  | 'older-copy'
  // A new disk has the leg's name. Only an operator can say that it is meant for the mirror.
  | 'blank'
  // The leg cannot be part of a new mirror.
  | 'too-large'
  | 'not-identical'
  // A mirror cannot start from the leg.
  | 'in-use'
  | 'stale'
  | 'modified-source';
