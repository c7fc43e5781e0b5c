/*
 * The plain data types of the snapshot layer (core/snapshot): checkpoints, status, events and
 * failures. They are in core/base so that they can cross threads and appear in control messages.
 * core/snapshot/README.md defines the terms.
 */

/** The export `DEVICE@incoming` receives a transfer, so no snapshot may have this name. */
export const INCOMING_NAME = 'incoming';

/** The share of the capacity at which the store asks for space, and the operator is warned. */
export const NEARLY_FULL = 0.8;

/** Why the layer gave up snapshots without being asked to. */
export type SnapshotDropCause = 'store-full' | 'store-damaged' | 'store-io-error';

/**
 * Why dmiod takes a snapshot itself, in the order in which a full store drops such snapshots: for a
 * retention policy, for a running backup, or to undo a restore or replication.
 */
export const SNAPSHOT_PURPOSES = ['policy', 'backup', 'undo'] as const;
type SnapshotPurpose = (typeof SNAPSHOT_PURPOSES)[number];

export interface CheckpointIdentity {
  /** A lowercase UUID. Checkpoints with the same ID stand for the same content, on any device. */
  readonly id: string;
  /** Unique among the snapshots. A bookmark keeps its name when a newer checkpoint reuses it. */
  readonly name: string;
  /** The group for retention, or the empty string. */
  readonly label: string;
  /** The creation time, in whole milliseconds since 1970. */
  readonly timeMs: number;
}

/** A point in time. A snapshot can be read, whereas a bookmark only tracks changes. */
export interface Checkpoint extends CheckpointIdentity {
  readonly kind: 'snapshot' | 'bookmark';
  /** The era that began with this checkpoint. Later checkpoints have higher eras. */
  readonly era: number;
  /** The size of the origin at the checkpoint. */
  readonly sectors: number;
  /** True for a snapshot that neither a command nor retention may remove. */
  readonly isHeld: boolean;
  /** Absent unless dmiod has taken the snapshot itself. Only such a snapshot is ever dropped. */
  readonly purpose?: SnapshotPurpose | undefined;
  /** True from a mount of a snapshot with a purpose until its unmount, even across a reboot. */
  readonly isMounted?: boolean | undefined;
  /** Set on a bookmark that was a snapshot until the layer had to drop it, until that is acknowledged. */
  readonly dropCause: SnapshotDropCause | null;
}

/** From the previous entry's end up to `endSector`, the origin holds the checkpoint with this ID. */
export interface TransferProgress {
  readonly endSector: number;
  readonly checkpointId: string;
}

/** An unfinished operation that has left the origin between two states and closed to clients. */
export interface SnapshotIntent {
  readonly kind: 'rollback' | 'incoming';
  /** The pinned snapshot: the target of the rollback, or the state before the transfer. */
  readonly snapshotId: string | null;
  /** Empty for a rollback. */
  readonly progress: readonly TransferProgress[];
}

interface CheckpointStatus extends Checkpoint {
  /**
   * The space of the chunks for which this is the newest snapshot that needs them, or 0 for a
   * bookmark. The figures add up to the used space, and removing the oldest snapshot frees its own.
   */
  readonly usedBytes: number;
}

/** A snapshot that is never dropped, with the space for which it is the newest such snapshot. */
export interface KeptSnapshot {
  readonly name: string;
  readonly usedBytes: number;
}

export interface SnapshotStatus {
  readonly originSectors: number;
  /** The size of the store, including its metadata. */
  readonly storeSectors: number;
  /** The size up to which the store may grow automatically. */
  readonly limitSectors: number;
  readonly chunkBytes: number;
  /** The space for copied chunks. */
  readonly capacityBytes: number;
  readonly usedBytes: number;
  /** Oldest first. */
  readonly checkpoints: readonly CheckpointStatus[];
  readonly intent: SnapshotIntent | null;
  /** The number of chunks preserved since the layer was opened. */
  readonly copiedChunks: number;
}

export interface UnreadableRanges {
  /** The first ranges, in ascending order. */
  readonly ranges: readonly { readonly offsetBytes: number; readonly lengthBytes: number }[];
  /** The size of all ranges, including those that are not listed. */
  readonly totalBytes: number;
}

export type StorePlace =
  | { readonly kind: 'metadata' | 'free' }
  /** The content that the named snapshots have at `sector`. */
  | { readonly kind: 'snapshot'; readonly snapshots: readonly string[]; readonly sector: number };

export type SnapshotEvent =
  | {
      /** The snapshot has become a bookmark, and its readers get EIO. */
      readonly kind: 'snapshot-dropped';
      readonly id: string;
      readonly name: string;
      readonly cause: SnapshotDropCause;
    }
  /** All snapshots and all bookmarks are gone, so the next backup cannot be incremental. */
  | { readonly kind: 'checkpoints-dropped'; readonly cause: 'store-damaged' | 'store-io-error' }
  /** The store has reached 80% of its capacity. */
  | {
      readonly kind: 'snapshot-store-nearly-full';
      readonly usedBytes: number;
      readonly capacityBytes: number;
      /** Oldest first. Absent from the events that earlier releases have stored. */
      readonly kept?: readonly KeptSnapshot[];
    }
  /** A table was damaged. The snapshot `name`, and possibly older ones, return EIO for some chunks. */
  | { readonly kind: 'snapshot-store-damaged'; readonly name: string; readonly lostBytes: number }
  /** Part of the era map was damaged. The chunks that it covers count as changed. */
  | { readonly kind: 'change-tracking-damaged' }
  /** No leg could read a chunk that had to be preserved. Snapshots return EIO for that chunk. */
  | { readonly kind: 'snapshot-chunk-unreadable'; readonly sector: number };

export type SnapshotFailure =
  /** `rule` describes the valid values. */
  | {
      readonly code: 'invalid-argument';
      readonly argument: 'id' | 'name' | 'label' | 'time' | 'keep' | 'progress' | 'chunk-size';
      readonly rule: string;
    }
  | { readonly code: 'not-found' | 'is-bookmark' | 'pinned' | 'held'; readonly checkpoint: string }
  /** A snapshot already has this name or ID. */
  | { readonly code: 'exists'; readonly checkpoint: string }
  /** The origin has been written since the snapshot that a transfer wanted to pin. */
  | { readonly code: 'origin-written'; readonly checkpoint: string }
  /** The snapshot has chunks that are lost or corrupt, so a rollback cannot restore them. */
  | ({ readonly code: 'unreadable'; readonly checkpoint: string } & UnreadableRanges)
  | { readonly code: 'too-many-snapshots'; readonly limit: number }
  | { readonly code: 'no-space'; readonly neededBytes: number; readonly freeBytes: number }
  /** The store filled up while the snapshot was being created. */
  | { readonly code: 'dropped' }
  | { readonly code: 'intent-pending'; readonly intent: SnapshotIntent['kind'] }
  | { readonly code: 'no-transfer' }
  /** The lower device must have at least `minSectors`. */
  | { readonly code: 'store-too-small'; readonly minSectors: number }
  /** The origin must keep its size or grow to at least `minSectors`. */
  | { readonly code: 'growth-too-small'; readonly minSectors: number }
  /** The origin or the store would have more than `limit` chunks. */
  | { readonly code: 'too-many-chunks'; readonly limit: number }
  /** Only a store without snapshots can change its chunk size. */
  | { readonly code: 'chunk-size-fixed'; readonly chunkBytes: number }
  /** Only a store without snapshots and bookmarks can be removed. */
  | { readonly code: 'has-checkpoints' }
  /** Only a store without snapshots can shrink. */
  | { readonly code: 'has-snapshots' }
  | { readonly code: 'unsupported-block-size'; readonly maxBytes: number }
  /** The store was written by a newer program. */
  | { readonly code: 'unsupported-version'; readonly version: number }
  /** The new size of the origin may or may not be committed. Writes fail until the next start. */
  | { readonly code: 'restart-required' }
  | { readonly code: 'read-only' | 'closed' }
  | { readonly code: 'io-error'; readonly errno: number };

export type SnapshotResult<T> =
  | { readonly ok: true; readonly value: T }
  | { readonly ok: false; readonly failure: SnapshotFailure };

/** Returns the NBD description of a snapshot's export, from which clients learn its identity. */
export function formatSnapshotDescription({ id, timeMs, label }: CheckpointIdentity): string {
  const labelField = label === '' ? '' : ` label=${label}`;
  // eslint-disable-next-line no-restricted-globals -- formats a given time, and reads no clock
  return `snapshot id=${id} time=${new Date(timeMs).toISOString()}${labelField}`;
}
