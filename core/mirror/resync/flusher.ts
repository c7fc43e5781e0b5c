import type { Leg } from '../legs/leg.ts';
import type { Mirror } from '../state.ts';

/** A flush of what copies have written is to take no longer: a client that writes with FUA waits for it. */
const TARGET_FLUSH_MS = 150;
/** Where flushes are quick: what has been copied is kept, and is not copied again after a crash or a lost link. */
const MAX_INTERVAL_MS = 2000;
/** Beside many writes of clients. By then a page cache writes what is dirty, by itself. */
const MAX_BUSY_INTERVAL_MS = 30_000;
/** Of clients, for each region that was copied. */
const BUSY_WRITES_PER_REGION = 16;
const MIN_LIMIT_BYTES = 2 ** 21;
const MAX_LIMIT_BYTES = 2 ** 26;
/** Slowly, for a disk may become slow from one moment to the next, when a cache of its own is full. */
const LIMIT_GROWTH_FACTOR = 1.25;

/**
 * Bounds what copies have written and nobody has flushed. Else a page cache, or a disk's own, takes a copy at once,
 * and the next flush, or the next mark in the log, waits until the disk has written all of it.
 *
 * When so much is written the set is flushed, and copies go on meanwhile; when as much again is written, they wait for
 * the flush. How much that is follows from what flushes take.
 *
 * Where clients write much more often than copies, that is twice a minute: a disk that has to write scattered blocks
 * early takes ten times as long as for all of them in order.
 */
export class ResyncFlusher {
  private readonly mirror: Mirror;
  /** Since the last flush was sent. */
  private unflushedBytes = 0;
  private unflushedRegions = 0;
  /** When the first region was copied since then; -1: none was. */
  private firstCopyMs = -1;
  private limitBytes = MIN_LIMIT_BYTES;
  /** What a flush takes however little was copied. */
  private minFlushMs = Infinity;
  private flushing = false;

  constructor(mirror: Mirror) {
    this.mirror = mirror;
  }

  /** Nothing more is copied until the flush under way has ended. */
  get mustWait(): boolean {
    return this.flushing && this.unflushedBytes >= this.limitBytes;
  }

  /** A region was copied, and so many bytes were written for it; none for a hole. */
  onRegionCopied(unflushedBytes: number): void {
    this.unflushedBytes += unflushedBytes;
    this.unflushedRegions += 1;
    if (this.firstCopyMs < 0) this.firstCopyMs = this.mirror.clock.nowMs();
  }

  /** Flushes if it is time. True: `done` is called once, with legs that have failed it and are being filled still. */
  flushIfDue(done: (failed: readonly Leg[]) => void): boolean {
    const sentMs = this.mirror.clock.nowMs();
    if (this.flushing || !this.isDue(sentMs)) return false;
    const { unflushedBytes } = this;
    this.unflushedBytes = 0;
    this.unflushedRegions = 0;
    this.firstCopyMs = -1;
    this.flushing = true;
    const flushErrorsBefore = new Map(this.mirror.legs.map((leg) => [leg, leg.errors.flush]));
    this.mirror.flush(() => {
      this.flushing = false;
      this.adjustLimit(unflushedBytes, this.mirror.clock.nowMs() - sentMs);
      const hasFailed = (leg: Leg): boolean => leg.errors.flush > (flushErrorsBefore.get(leg) ?? 0);
      const { legs } = this.mirror;
      done(legs.filter((leg) => leg.state === 'resyncing' && hasFailed(leg)));
    });
    return true;
  }

  private isDue(nowMs: number): boolean {
    const ageMs = this.firstCopyMs < 0 ? 0 : nowMs - this.firstCopyMs;
    const areClientsBusy =
      this.mirror.unflushedWrites > BUSY_WRITES_PER_REGION * this.unflushedRegions;
    if (areClientsBusy) return ageMs >= MAX_BUSY_INTERVAL_MS;
    return ageMs >= MAX_INTERVAL_MS || this.unflushedBytes >= this.limitBytes;
  }

  private adjustLimit(bytes: number, durationMs: number): void {
    this.minFlushMs = Math.min(this.minFlushMs, durationMs);
    const extraMs = durationMs - this.minFlushMs;
    if (extraMs > TARGET_FLUSH_MS) {
      const scaledBytes = Math.min(this.limitBytes, (bytes * TARGET_FLUSH_MS) / extraMs);
      this.limitBytes = Math.max(MIN_LIMIT_BYTES, scaledBytes);
    } else if (extraMs < TARGET_FLUSH_MS / 2 && bytes >= this.limitBytes) {
      this.limitBytes = Math.min(MAX_LIMIT_BYTES, this.limitBytes * LIMIT_GROWTH_FACTOR);
    }
  }
}
