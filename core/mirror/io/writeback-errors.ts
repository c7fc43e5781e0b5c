import { ERRNO } from '../../base/errno.ts';
import { Issuer, nextSerial } from '../../block/buffer-ref.ts';
import type { Leg } from '../legs/leg.ts';
import type { Gaps } from '../legs/bad-blocks.ts';
import type { Commits } from '../superblock/update-queue.ts';
import type { PendingWrites } from '../bitmap/pending-writes.ts';
import type { RegionBits } from '../bitmap/bitset.ts';

/** A mirror, as far as it can lose something. */
interface Loser {
  readonly legs: readonly Leg[];
  readonly doubt: RegionBits;
  readonly unflushed: RegionBits;
  readonly covered: RegionBits;
  readonly pending: PendingWrites;
  readonly gapped: Gaps;
  readonly commits: Commits;
  readonly lostWrites: LostWrites;
  readonly resync: { kick(): void; spoilAll(): void; retryLater(): void };
  readonly checksums: { handleFailedSync(): void } | null;
  hasLost(): boolean;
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
export class LostWrites {
  private last = 0;
  private since = 0;
  /** One of those who were told. If he may not have heard it, nobody has. */
  private witness: Issuer | null = null;
  /** The record says that something is lost, or is about to. */
  private isNoted = false;
  private told = new WeakSet<Issuer>();
  /** Whoever sends bios without saying who he is. */
  private readonly nobody = new Issuer();

  /** The errno of the last loss; 0: there was none. */
  get errno(): number {
    return this.last;
  }

  /** Grows with each loss. */
  get serial(): number {
    return this.since;
  }

  private get isHeard(): boolean {
    return this.witness !== null && !this.witness.isCut;
  }

  note(errno: number): void {
    // Of a write with FUA: a full leg, or a WRITE_ZEROES it does not know, is no answer to a FLUSH.
    const isOfWrite = errno === ERRNO.EOPNOTSUPP || errno === ERRNO.ENOSPC;
    this.last = isOfWrite ? ERRNO.EIO : errno;
    this.since = nextSerial();
    this.witness = null;
    this.told = new WeakSet();
  }

  /** Nobody is told before it is on record: the next daemon may have to see to it. */
  record(set: Loser): void {
    if (this.isNoted || !set.hasLost()) return;
    this.isNoted = true;
    set.commits.dataLost();
  }

  /** The resync is done. What was lost is kept: an unclean stop from now on is one like any other. */
  settle(set: Loser): void {
    if (!this.isNoted || set.hasLost()) return;
    this.isNoted = false;
    const recorded = (errno: number): void => {
      if (errno === ERRNO.OK) return;
      this.isNoted = true;
      set.resync.retryLater();
    };
    set.commits.changedQuietly({ needVersion: 0, recorded });
  }

  /** The client's FLUSH or FUA has failed, whatever the reason: it has been told. */
  tell(issuer: Issuer | null): void {
    const who = issuer ?? this.nobody;
    if (!this.isHeard) this.witness = who;
    this.told.add(who);
  }

  /** The client's FLUSH or FUA went well. What it is to be told all the same: an errno, or 0. */
  owedTo(issuer: Issuer | null): number {
    if (this.last === 0 || this.told.has(issuer ?? this.nobody)) return 0;
    const isLater = issuer !== null && issuer.born > this.since;
    if (isLater && this.isHeard) return 0;
    this.tell(issuer);
    return this.last;
  }
}

/** Every member has failed to make durable what it was given. */
export function lose(set: Loser, errno: number): void {
  markLost(set, errno);
  set.checksums?.handleFailedSync();
  set.lostWrites.record(set);
  set.resync.spoilAll();
  set.resync.kick();
}

/**
 * What may be gone, now or since an earlier run. That is also what is in doubt: nobody has flushed it
 * since. A leg that is being filled and has not failed is the better copy of what it lacks nothing of:
 * the last member is written from it.
 */
export function markLost(set: Loser, errno: number): void {
  const { legs, unflushed, covered, doubt, pending } = set;
  const members = legs.filter((leg) => leg.state === 'in-sync');
  for (const { lost } of members) {
    lost.addAll(unflushed);
    lost.addAll(covered);
    lost.addAll(doubt);
    pending.addDirtyTo(lost);
  }
  // Marks may mean more from now on than what cannot be read.
  set.gapped.clearAll();
  const [only] = members;
  if (members.length === 1 && only !== undefined) {
    for (const leg of legs.filter(({ state }) => state === 'resyncing')) {
      only.outOfSync.addMissing(only.lost, leg.outOfSync);
    }
  } else if (only !== undefined) {
    for (const leg of legs) if (leg.state === 'resyncing') leg.outOfSync.addAll(only.lost);
    set.doubt.addAll(only.lost);
  }
  set.lostWrites.note(errno);
}
