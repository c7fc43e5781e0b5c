import { cpus } from 'node:os';

/** How long to look before sleeping: waking another CPU's idle thread costs 15-20 us. */
export const BUSY_POLL_US = 50;

const MAX_SCORE = 32;
const MISS_PENALTY = 4;
const MIN_BACKOFF_ITERATIONS = 64;
const MAX_BACKOFF_ITERATIONS = 4096;

/**
 * Whether to look a little longer before sleeping. It pays when the next request comes within the
 * spin, and never when the client shares our CPU: so it is judged by its own success. A loss costs
 * what several wins bring, and a loser pauses for ever longer. An idle plane sleeps: it spins only
 * after it has done something.
 *
 * Asked is for the machine's CPUs, not for those this process may use: one for us and another for
 * the client is what spinning is for.
 */
export class BusyPollPolicy {
  private readonly hasMultipleCpus = cpus().length > 1;
  private score = 0;
  private backoffLeft = 0;
  private nextBackoff = MIN_BACKOFF_ITERATIONS;

  get shouldPoll(): boolean {
    if (!this.hasMultipleCpus) return false;
    if (this.backoffLeft === 0) return true;
    this.backoffLeft -= 1;
    return false;
  }

  /** The last ones paid: the next will be tried. */
  get isEffective(): boolean {
    return this.score > 0;
  }

  recordHit(): void {
    if (this.score < MAX_SCORE) this.score += 1;
    this.nextBackoff = MIN_BACKOFF_ITERATIONS;
  }

  recordMiss(): void {
    this.score -= MISS_PENALTY;
    if (this.score > 0) return;
    this.score = 0;
    this.backoffLeft = this.nextBackoff;
    if (this.nextBackoff < MAX_BACKOFF_ITERATIONS) this.nextBackoff *= 2;
  }
}
