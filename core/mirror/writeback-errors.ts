/*
 * Handles a flush, or a FUA write, that has failed on every in-sync leg of a RAID 1 mirror.
 *
 * Any write that was acknowledged since the last successful flush may then be lost, and a later
 * successful flush proves nothing (invariant D8). This holds whether a client or a background task
 * issued the flush. No good leg is left to take over, so the mirror does two things:
 *
 * - The affected regions are recorded as lost writes. The legs may still return this data from a
 *   cache even though the data is not durable. The resync reads the data and writes the same data
 *   back with FUA to all legs, including the source. Until then, every client FLUSH fails.
 * - Each connection that existed at the time receives the error once, from its next FLUSH or FUA
 *   write, as with Linux's errseq_t. A later connection receives the error only if no client is
 *   known to have received it, because that connection may belong to a client that was disconnected
 *   before the error arrived.
 */

import { ERRNO } from '../base/errno.ts';
import { IoOrigin, nextSerial } from '../block/buffer-ref.ts';
import type { SkippedBlocks } from './legs/last-copy.ts';
import type { SuperblockUpdateQueue } from './superblock/update-queue.ts';
import type { PendingWrites } from './bitmap/pending-writes.ts';
import type { RegionStates } from './region-states.ts';

/** The parts of a mirror that this module uses. The roles in state.ts document them. */
interface LostWriteContext {
  readonly regionStates: RegionStates;
  readonly pendingWrites: PendingWrites;
  readonly skippedBlocks: SkippedBlocks;
  readonly updateQueue: SuperblockUpdateQueue;
  readonly writebackErrors: WritebackErrors;
  readonly resync: { kick(): void; invalidateAllCopies(): void; retryLater(): void };
  readonly checksums: { handleFailedSync(): void } | null;
}

/**
 * Tracks the most recent writeback error, and the connections (`IoOrigin`) to which it has been
 * reported.
 */
export class WritebackErrors {
  private lastErrno = 0;
  private lastSerial = 0;
  /**
   * A connection that has received the error. Once there is one, connections opened after the error
   * do not receive the error. If this connection closes uncleanly, its client may not have read the
   * reply, so the error counts as undelivered again.
   */
  private firstNotified: IoOrigin | null = null;
  /**
   * True if the lost-writes flag is set in the superblock, or an update that sets it has been
   * requested.
   */
  private isPersisted = false;
  private notified = new WeakSet<IoOrigin>();
  /** Stands in for the connection of bios that have none. */
  private readonly anonymousOrigin = new IoOrigin();

  get errno(): number {
    return this.lastErrno;
  }

  /** A number that increases with each writeback error. */
  get serial(): number {
    return this.lastSerial;
  }

  private get isDelivered(): boolean {
    return this.firstNotified !== null && !this.firstNotified.closedUncleanly;
  }

  /**
   * Records a new writeback error, which every connection has yet to receive. EOPNOTSUPP and ENOSPC
   * are recorded as EIO.
   */
  recordError(errno: number): void {
    // Replace EOPNOTSUPP and ENOSPC with EIO. A FUA write can fail with these errors, but they make
    // no sense as the result of a FLUSH.
    const isWriteOnlyErrno = errno === ERRNO.EOPNOTSUPP || errno === ERRNO.ENOSPC;
    this.lastErrno = isWriteOnlyErrno ? ERRNO.EIO : errno;
    this.lastSerial = nextSerial();
    this.firstNotified = null;
    this.notified = new WeakSet();
  }

  /**
   * Requests a superblock update that sets the lost-writes flag, if there are lost writes and the
   * flag is not set yet. Flushes and FUA writes wait for this update, because after a crash only
   * the flag tells the next daemon to rewrite the data.
   */
  persistLostFlag(mirror: LostWriteContext): void {
    if (this.isPersisted || !mirror.regionStates.hasLostWrites()) return;
    this.isPersisted = true;
    mirror.updateQueue.requestLostWriteUpdate();
  }

  /**
   * Requests a superblock update that clears the lost-writes flag, once the resync has rewritten
   * all lost writes. If the update fails, the resync retries later.
   */
  clearLostFlag(mirror: LostWriteContext): void {
    if (!this.isPersisted || mirror.regionStates.hasLostWrites()) return;
    this.isPersisted = false;
    const onCommitted = (errno: number): void => {
      if (errno === ERRNO.OK) return;
      this.isPersisted = true;
      mirror.resync.retryLater();
    };
    mirror.updateQueue.requestBackgroundUpdate({ requiredVersion: 0, onCommitted });
  }

  /**
   * Records that a FLUSH or FUA write of this connection has failed. Whatever the cause, that
   * counts as reporting the error.
   */
  markReported(origin: IoOrigin | null): void {
    const recipient = origin ?? this.anonymousOrigin;
    if (!this.isDelivered) this.firstNotified = recipient;
    this.notified.add(recipient);
  }

  /**
   * Returns the errno that an otherwise successful FLUSH or FUA write of this connection must
   * report, and records it as reported. Returns 0 if there is no error, if this connection has
   * already received it, or if the connection was opened after an error that another client has
   * received or that does not concern this origin.
   */
  consumeError(origin: IoOrigin | null): number {
    if (this.lastErrno === 0 || this.notified.has(origin ?? this.anonymousOrigin)) return 0;
    const connectedAfterError = origin !== null && origin.createdSerial > this.lastSerial;
    if (connectedAfterError && (this.isDelivered || origin.ignoresEarlierErrors)) return 0;
    this.markReported(origin);
    return this.lastErrno;
  }
}

/**
 * Handles a flush or FUA write that failed on every in-sync leg: records the lost writes, persists
 * that fact, and starts the resync that rewrites them. Unflushed checksums and resync copies in
 * progress are invalidated, because they may have been lost too.
 */
export function handleLostWrites(mirror: LostWriteContext, errno: number): void {
  markLostWrites(mirror, errno);
  mirror.checksums?.handleFailedSync();
  mirror.writebackErrors.persistLostFlag(mirror);
  mirror.resync.invalidateAllCopies();
  mirror.resync.kick();
}

/** Marks all regions that may have lost writes, and records `errno` for the clients. */
export function markLostWrites(mirror: LostWriteContext, errno: number): void {
  mirror.regionStates.onWritesLost(mirror.pendingWrites);
  // Forget all bad blocks. An entry in `skippedBlocks` means that its region is out of sync only
  // because of blocks that no leg can read, and after lost writes that may no longer be true.
  mirror.skippedBlocks.clearAll();
  mirror.writebackErrors.recordError(errno);
}
