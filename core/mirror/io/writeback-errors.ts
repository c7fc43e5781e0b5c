import { ERRNO } from '../../base/errno.ts';
import { IoOrigin, nextSerial } from '../../block/buffer-ref.ts';
import type { Leg } from '../legs/leg.ts';
import type { BadBlocks } from '../legs/bad-blocks.ts';
import type { SuperblockUpdateQueue } from '../superblock/update-queue.ts';
import type { PendingWrites } from '../bitmap/pending-writes.ts';
import type { RegionBitset } from '../bitmap/bitset.ts';

/** A mirror, as far as it can lose something. */
interface LostWriteContext {
  readonly legs: readonly Leg[];
  readonly inconsistent: RegionBitset;
  readonly unflushed: RegionBitset;
  readonly flushingRegions: RegionBitset;
  readonly pendingWrites: PendingWrites;
  readonly badBlocks: BadBlocks;
  readonly updateQueue: SuperblockUpdateQueue;
  readonly writebackErrors: WritebackErrors;
  readonly resync: { kick(): void; invalidateAllCopies(): void; retryLater(): void };
  readonly checksums: { handleFailedSync(): void } | null;
  hasLostWrites(): boolean;
}

/**
 * Law D8 where nobody is left to take over: every member has failed a flush, or a write with FUA whose
 * errno may be that of its flush. What was acknowledged since the last good one may be gone, whoever's
 * flush it was: a client's, the cleaner's, that of a copy or of the log. Then
 *
 * - those regions are `lost` on the legs that failed: shown, but perhaps not kept. The resync writes
 *   what is shown once more, with FUA, to the source too; until then no FLUSH ends well.
 * - every client that was there is owed the errno once, by its next FLUSH or FUA (as Linux's errseq).
 *   One that came later is owed it only as long as nobody has heard of it: he may be one whose
 *   connection was cut before his errno had come.
 */
export class WritebackErrors {
  private lastErrno = 0;
  private lastSerial = 0;
  /** One of those who were told. If he may not have heard it, nobody has. */
  private firstNotified: IoOrigin | null = null;
  /** The record says that something is lost, or is about to. */
  private isPersisted = false;
  private notified = new WeakSet<IoOrigin>();
  /** Whoever sends bios without saying who he is. */
  private readonly anonymousOrigin = new IoOrigin();

  /** The errno of the last loss; 0: there was none. */
  get errno(): number {
    return this.lastErrno;
  }

  /** Grows with each loss. */
  get serial(): number {
    return this.lastSerial;
  }

  private get isDelivered(): boolean {
    return this.firstNotified !== null && !this.firstNotified.closedUncleanly;
  }

  recordError(errno: number): void {
    // Of a write with FUA: a full leg, or a WRITE_ZEROES it does not know, is no answer to a FLUSH.
    const isWriteOnlyErrno = errno === ERRNO.EOPNOTSUPP || errno === ERRNO.ENOSPC;
    this.lastErrno = isWriteOnlyErrno ? ERRNO.EIO : errno;
    this.lastSerial = nextSerial();
    this.firstNotified = null;
    this.notified = new WeakSet();
  }

  /** Nobody is told before it is on record: the next daemon may have to see to it. */
  persistLostFlag(mirror: LostWriteContext): void {
    if (this.isPersisted || !mirror.hasLostWrites()) return;
    this.isPersisted = true;
    mirror.updateQueue.requestLostWriteUpdate();
  }

  /** The resync is done. What was lost is kept: an unclean stop from now on is one like any other. */
  clearLostFlag(mirror: LostWriteContext): void {
    if (!this.isPersisted || mirror.hasLostWrites()) return;
    this.isPersisted = false;
    const onCommitted = (errno: number): void => {
      if (errno === ERRNO.OK) return;
      this.isPersisted = true;
      mirror.resync.retryLater();
    };
    mirror.updateQueue.requestBackgroundUpdate({ requiredVersion: 0, onCommitted });
  }

  /** The client's FLUSH or FUA has failed, whatever the reason: it has been told. */
  markReported(origin: IoOrigin | null): void {
    const recipient = origin ?? this.anonymousOrigin;
    if (!this.isDelivered) this.firstNotified = recipient;
    this.notified.add(recipient);
  }

  /** The client's FLUSH or FUA went well. What it is to be told all the same: an errno, or 0. */
  consumeError(origin: IoOrigin | null): number {
    if (this.lastErrno === 0 || this.notified.has(origin ?? this.anonymousOrigin)) return 0;
    const connectedAfterError = origin !== null && origin.createdSerial > this.lastSerial;
    if (connectedAfterError && this.isDelivered) return 0;
    this.markReported(origin);
    return this.lastErrno;
  }
}

/** Every member has failed to make durable what it was given. */
export function handleLostWrites(mirror: LostWriteContext, errno: number): void {
  markLostWrites(mirror, errno);
  mirror.checksums?.handleFailedSync();
  mirror.writebackErrors.persistLostFlag(mirror);
  mirror.resync.invalidateAllCopies();
  mirror.resync.kick();
}

/**
 * What may be gone, now or since an earlier run. That is also what is in doubt: nobody has flushed it
 * since. A leg that is being filled and has not failed is the better copy of what it lacks nothing of:
 * the last member is written from it.
 */
export function markLostWrites(mirror: LostWriteContext, errno: number): void {
  const { legs, unflushed, flushingRegions, inconsistent, pendingWrites } = mirror;
  const inSyncLegs = legs.filter((leg) => leg.state === 'in-sync');
  for (const { lostWrites } of inSyncLegs) {
    lostWrites.addAll(unflushed);
    lostWrites.addAll(flushingRegions);
    lostWrites.addAll(inconsistent);
    pendingWrites.addRegionsTo(lostWrites);
  }
  // Marks may mean more from now on than what cannot be read.
  mirror.badBlocks.clearAll();
  const [firstInSync] = inSyncLegs;
  if (inSyncLegs.length === 1 && firstInSync !== undefined) {
    for (const leg of legs.filter(({ state }) => state === 'resyncing')) {
      firstInSync.outOfSync.addDifference(firstInSync.lostWrites, leg.outOfSync);
    }
  } else if (firstInSync !== undefined) {
    for (const leg of legs)
      if (leg.state === 'resyncing') leg.outOfSync.addAll(firstInSync.lostWrites);
    mirror.inconsistent.addAll(firstInSync.lostWrites);
  }
  mirror.writebackErrors.recordError(errno);
}
