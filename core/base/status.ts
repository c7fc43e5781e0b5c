/**
 * The parts of the status that a mirror produces. The control protocol passes them on, so the keys
 * are a stable interface, like those in core/control/status.ts.
 */
import type { LegReason, ScrubFailure } from './reasons.ts';
import type { StorePlace } from './snapshots.ts';

/** The state of a leg as the superblock records it, independent of the per-region bitmaps. */
export type LegState =
  /** The leg holds every acknowledged write and can be the source of a resync. */
  | 'in-sync'
  /** The leg receives every write, but the resync is still copying older data. */
  | 'resyncing'
  /** The leg had an error or was failed manually, and receives no writes until it is re-added. */
  | 'failed'
  /** The leg's device was absent at assembly. */
  | 'missing'
  /** The leg was present at assembly, but the metadata shows that it has missed writes. */
  | 'stale';

export interface LegErrors {
  readonly read: number;
  readonly write: number;
  readonly flush: number;
  /** Errors that occurred while the leg was being resynced or repaired. */
  readonly resync: number;
  /** The number of requests that timed out. Not persisted, and omitted if there were none. */
  readonly timeout?: number;
}

export interface MirrorLegStatus {
  /** The leg's slot, which does not change when other legs are removed. */
  readonly index: number;
  /** The path or URI of the leg, as the user gave it. */
  readonly leg: string;
  readonly state: LegState;
  /** Set if the superblocks list the leg as in sync, and `state` only shows a repair of some regions. */
  readonly repairing?: true;
  readonly errors: LegErrors;
  /** The amount of data that must be resynced to this leg. */
  readonly outOfSyncBytes: number;
  /** True if the leg is read only when no other leg can serve the read. */
  readonly writeMostly: boolean;
  /** True if an operator failed the leg, which prevents an automatic re-add. */
  readonly failedByHand: boolean;
  /** The leg that will be removed once this leg is in sync. */
  readonly replaces: string | null;
  readonly reason: LegReason | null;
  /** The recent read latency in microseconds, or null if unknown. */
  readonly readLatencyUs: number | null;
  /**
   * True if other legs are much faster. Reads then go to the other legs, but writes still wait for
   * this leg.
   */
  readonly slow: boolean;
  /** The number of 4 KiB blocks on this leg that failed checksum verification and were repaired. */
  readonly healedBlocks: number;
  /**
   * Set if the leg may hold undetected corruption, normally because it has returned corrupt data
   * repeatedly. A complete scrub removes the key.
   */
  readonly needsScrub?: true;
  /**
   * Set if the leg gets no discards. `unsupported` means that the leg cannot discard, or does not read
   * zeros afterward. `other-leg` means that this is true of another leg (invariant I17).
   */
  readonly noDiscards?: 'unsupported' | 'other-leg';
}

/** What the write-intent bitmap currently costs, and would cost after a crash. */
export interface BitmapStatus {
  /** The amount of data that would be resynced if the daemon crashed now. */
  readonly dirtyBytes: number;
  /** The size of the area that a write to a clean region marks as dirty. */
  readonly areaBytes: number;
  /** The number of writes that have waited for a bitmap write since the mirror started. */
  readonly misses: number;
}

export interface RegionsStatus {
  readonly sizeBytes: number;
  readonly total: number;
  /** The number of regions with a write in flight. */
  readonly dirty: number;
  /** The number of regions that are inconsistent, or out of sync on at least one leg. */
  readonly outOfSync: number;
}

export interface ResyncStatus {
  readonly doneBytes: number;
  readonly totalBytes: number;
  /** The speed over the last few seconds, or null if it is unknown or the resync is paused. */
  readonly bytesPerSecond: number | null;
  readonly etaSeconds: number | null;
  /**
   * True after `dmio resync --pause`. Only the regions that client I/O depends on are then copied.
   */
  readonly paused: boolean;
}

/** The zeroing of new space. It is paused while a leg is not in sync. */
export interface ZeroingStatus extends ResyncStatus {
  /** The name of the errno with which the latest attempt has failed on all legs, such as ENOSPC. */
  readonly error?: string;
}

/** The running scrub, or the last scrub since the device was started. */
export interface MirrorScrubStatus {
  readonly state: 'running' | 'stopped' | 'done' | 'failed';
  /** Why the scrub failed. Null in any other state. */
  readonly reason: ScrubFailure | null;
  /** Present if the scrub leaves out some data of some leg. */
  readonly incomplete?: true;
  /** When such a scrub reached the last region. Not persisted. */
  readonly incompleteAtMs?: number;
  readonly repair: 'none' | 'checksums' | 'majority' | 'from-leg';
  /** The index of the leg that a `from-leg` repair copies from, and otherwise null. */
  readonly fromLeg: number | null;
  readonly doneBytes: number;
  readonly totalBytes: number;
  readonly bytesPerSecond: number | null;
  readonly etaSeconds: number | null;
  /**
   * When the last scrub finished that read all legs, or at least two, in milliseconds since the Unix
   * epoch. Null if there has been none.
   */
  readonly atMs: number | null;
  /**
   * The number of bytes in which the legs are known to differ or are all corrupt: mismatches that
   * were found and not repaired.
   */
  readonly mismatchedBytes: number;
  /**
   * The indexes of the legs that count when a repair keeps the data that most legs have. A leg that
   * was resynced from another leg is not an independent copy, so it does not count until all legs
   * are found identical.
   */
  readonly voters: readonly number[];
  /**
   * The sectors within `doneBytes` that were not read, because they are unallocated on all legs.
   */
  readonly holeSectors: number;
  /**
   * The sectors within `doneBytes` that were not compared, because only one leg has their current
   * data.
   */
  readonly outOfSyncSectors: number;
  readonly mismatchedSectors: number;
  readonly repairedSectors: number;
  readonly unreadableSectors: number;
  /** The unreadable sectors that were repaired. Not persisted, and omitted if there were none. */
  readonly rewrittenSectors?: number;
  /** The number of mismatched ranges. `mismatches` lists only the first 1000. */
  readonly mismatchedRanges: number;
  readonly mismatches: readonly ScrubMismatch[];
  readonly unreadable: readonly UnreadableRange[];
}

/** A range that the leg with the index `leg` could not read. */
export interface UnreadableRange {
  readonly sector: number;
  readonly sectors: number;
  readonly leg: number;
}

/** A range of sectors in which the legs differ, or in which no leg matches the checksums. */
export interface ScrubMismatch {
  readonly sector: number;
  readonly sectors: number;
  /** The leg indexes, grouped by identical content, largest first. Empty if no leg is readable. */
  readonly groups: readonly (readonly number[])[];
  /** The index of the leg whose data matches the checksums. Omitted if unknown. */
  readonly right?: number;
  /** Set if no readable leg matches the checksums. The legs may all hold the same data. */
  readonly noCorrectCopy?: true;
  /** Set if the legs hold conflicting versions, which are unreadable until the operator chooses one. */
  readonly isConflict?: true;
  /** With `noCorrectCopy`, what the first sector holds if it lies in the snapshot store. */
  readonly store?: StorePlace;
  readonly repaired: boolean;
}

/**
 * The counters for one kind of operation. Latencies are in microseconds. The mean, percentiles and
 * maximum are null if no request was counted.
 */
export interface OpCounts {
  readonly requests: number;
  readonly errors: number;
  readonly bytes: number;
  readonly totalUs: number;
  readonly meanUs: number | null;
  readonly p50Us: number | null;
  readonly p99Us: number | null;
  readonly p999Us: number | null;
  readonly maxUs: number | null;
  /**
   * The latency histogram, included only on request: each bucket's upper bound and request count,
   * in ascending order. Subtracting the histograms of two reports gives the percentiles for the
   * time between them.
   */
  readonly latencies?: readonly (readonly [us: number, count: number])[];
}

export type IoCounts = Readonly<
  Record<'read' | 'write' | 'flush' | 'discard' | 'zeroes', OpCounts>
>;

/** Counts the verified reads of clients by whether their checksums were in memory. */
export interface CacheCounts {
  hits: number;
  misses: number;
}
