import type { Leg } from '../legs/leg.ts';
import type { Mirror } from '../state.ts';

/** A flush of what copies have written is to take no longer: a client that writes with FUA waits for it. */
const FLUSH_MS = 150;
/** Where flushes are quick: what has been copied is kept, and is not copied again after a crash or a lost link. */
const LATEST_MS = 2000;
/** Beside many writes of clients. By then a page cache writes what is dirty, by itself. */
const LATEST_BESIDE_CLIENTS_MS = 30_000;
/** Of clients, for each region that was copied. */
const MANY_WRITES = 16;
const LEAST_BYTES = 2 ** 21;
const MOST_BYTES = 2 ** 26;
/** Slowly, for a disk may become slow from one moment to the next, when a cache of its own is full. */
const GROWTH = 1.25;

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
export class CopyFlush {
  private readonly set: Mirror;
  /** Since the last flush was sent. */
  private bytes = 0;
  private regions = 0;
  /** When the first region was copied since then; -1: none was. */
  private sinceMs = -1;
  private limitBytes = LEAST_BYTES;
  /** What a flush takes however little was copied. */
  private quickestMs = Infinity;
  private flushing = false;

  constructor(set: Mirror) {
    this.set = set;
  }

  /** Nothing more is copied until the flush under way has ended. */
  get mustWait(): boolean {
    return this.flushing && this.bytes >= this.limitBytes;
  }

  /** A region was copied, and so many bytes were written for it; none for a hole. */
  copied(bytes: number): void {
    this.bytes += bytes;
    this.regions += 1;
    if (this.sinceMs < 0) this.sinceMs = this.set.clock.nowMs();
  }

  /** Flushes if it is time. True: `done` is called once, with legs that have failed it and are being filled still. */
  flush(done: (failed: readonly Leg[]) => void): boolean {
    const sentMs = this.set.clock.nowMs();
    if (this.flushing || !this.isDue(sentMs)) return false;
    const { bytes } = this;
    this.bytes = 0;
    this.regions = 0;
    this.sinceMs = -1;
    this.flushing = true;
    const errors = new Map(this.set.legs.map((leg) => [leg, leg.errors.flush]));
    this.set.flush(() => {
      this.flushing = false;
      this.adapt(bytes, this.set.clock.nowMs() - sentMs);
      const hasFailed = (leg: Leg): boolean => leg.errors.flush > (errors.get(leg) ?? 0);
      const { legs } = this.set;
      done(legs.filter((leg) => leg.state === 'resyncing' && hasFailed(leg)));
    });
    return true;
  }

  private isDue(nowMs: number): boolean {
    const ageMs = this.sinceMs < 0 ? 0 : nowMs - this.sinceMs;
    const isScattered = this.set.unflushedWrites > MANY_WRITES * this.regions;
    if (isScattered) return ageMs >= LATEST_BESIDE_CLIENTS_MS;
    return ageMs >= LATEST_MS || this.bytes >= this.limitBytes;
  }

  private adapt(bytes: number, tookMs: number): void {
    this.quickestMs = Math.min(this.quickestMs, tookMs);
    const copiesMs = tookMs - this.quickestMs;
    if (copiesMs > FLUSH_MS) {
      const fitting = Math.min(this.limitBytes, (bytes * FLUSH_MS) / copiesMs);
      this.limitBytes = Math.max(LEAST_BYTES, fitting);
    } else if (copiesMs < FLUSH_MS / 2 && bytes >= this.limitBytes) {
      this.limitBytes = Math.min(MOST_BYTES, this.limitBytes * GROWTH);
    }
  }
}
