/*
 * Decides whether the io_uring event loop (event-loop.ts) busy-polls for completions before it
 * sleeps.
 */

import { cpus } from 'node:os';

/**
 * The maximum duration of one busy poll. For comparison, waking a thread on an idle CPU takes 15-20
 * us.
 */
export const BUSY_POLL_US = 50;

const MAX_SCORE = 32;
const MISS_PENALTY = 4;
const MIN_BACKOFF_ITERATIONS = 64;
const MAX_BACKOFF_ITERATIONS = 4096;

/**
 * An adaptive busy-polling policy.
 *
 * Polling helps if the next request arrives during the poll (a hit). Polling never helps if the
 * client runs on the same CPU, because the poll then delays the client. The policy therefore scores
 * its own results: a hit adds one point, up to `MAX_SCORE`, and a miss subtracts `MISS_PENALTY`
 * points. When the score drops to zero, the policy skips a number of loop iterations (the backoff).
 * That number doubles with each further miss, up to `MAX_BACKOFF_ITERATIONS`. An idle event loop
 * uses no CPU, because the loop polls only once after doing work and then sleeps.
 *
 * The policy never polls on a machine with one CPU. It counts the CPUs of the machine and ignores
 * this process's affinity mask, because polling is useful precisely when the daemon is pinned to
 * one CPU and the client runs on another.
 */
export class BusyPollPolicy {
  private readonly hasMultipleCpus = cpus().length > 1;
  private score = 0;
  private backoffLeft = 0;
  private nextBackoff = MIN_BACKOFF_ITERATIONS;

  /**
   * Returns true if the loop should poll now. Each read also counts down the backoff by one
   * iteration.
   */
  get shouldPoll(): boolean {
    if (!this.hasMultipleCpus) return false;
    if (this.backoffLeft === 0) return true;
    this.backoffLeft -= 1;
    return false;
  }

  /** Returns true if recent polls were hits, in which case the loop will poll again. */
  get isEffective(): boolean {
    return this.score > 0;
  }

  /** Records that a completion arrived during a poll, and resets the backoff. */
  recordHit(): void {
    if (this.score < MAX_SCORE) this.score += 1;
    this.nextBackoff = MIN_BACKOFF_ITERATIONS;
  }

  /** Records an unsuccessful poll, and starts a backoff if the score is used up. */
  recordMiss(): void {
    this.score -= MISS_PENALTY;
    if (this.score > 0) return;
    this.score = 0;
    this.backoffLeft = this.nextBackoff;
    if (this.nextBackoff < MAX_BACKOFF_ITERATIONS) this.nextBackoff *= 2;
  }
}
