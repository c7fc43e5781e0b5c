/*
 * The completion queue of the block layer. Devices queue finished I/O here instead of calling the
 * submitter directly, much as the kernel completes bios in softirq context. As a result, a
 * completion callback never runs inside the call that started the I/O, and submitters need not be
 * reentrant.
 */

import { assert } from '../base/assert.ts';
import { Ring } from '../base/ring.ts';

/** A finished operation, such as a bio, whose callback the loop will run. */
export interface Completion {
  complete(): void;
}

/** Connects a loop to its environment: the daemon's event loop or the simulator's scheduler. */
export interface LoopDriver {
  /**
   * Schedules a call to `Loop.run`, because completions are queued. Must not call `run`
   * synchronously.
   */
  wake(): void;
  /**
   * Blocks the thread until some I/O on this loop finishes, and returns true. Returns false
   * immediately if no I/O could finish while the thread is blocked.
   */
  block(): boolean;
}

/** A FIFO queue of completions. Callbacks run only inside `run`, and may submit more I/O. */
export class Loop {
  private readonly completions = new Ring<Completion>(256);
  private readonly driver: LoopDriver;
  private running = false;

  constructor(driver: LoopDriver) {
    this.driver = driver;
  }

  /**
   * True while callbacks are running ("completion context"). In this context, a stacked device may
   * complete the upper layer's bio directly instead of deferring it.
   */
  get isRunning(): boolean {
    return this.running;
  }

  /**
   * Queues `completion` for a later `run`. If the queue was empty and no run is in progress, asks
   * the driver to schedule a run. This may be called from any context.
   */
  defer(completion: Completion): void {
    this.completions.push(completion);
    if (!this.running && this.completions.length === 1) this.driver.wake();
  }

  /**
   * Runs the completions that were queued when the call began, and returns their number.
   * Completions queued during the call wait for the next run, so that a device that always
   * completes immediately cannot starve the event loop. A nested call does nothing and returns 0.
   *
   * An exception from a callback ends the run and propagates to the caller. Whenever completions
   * remain in the queue, the driver is asked to schedule another run.
   */
  run(): number {
    if (this.running) return 0;
    const count = this.completions.length;
    this.running = true;
    try {
      for (let i = 0; i < count; i += 1) {
        const completion = this.completions.shift();
        assert(completion !== undefined, 'loop: a completion vanished');
        completion.complete();
      }
    } finally {
      this.running = false;
      if (this.completions.length > 0) this.driver.wake();
    }
    return count;
  }

  /**
   * Runs the queued completions, first blocking for I/O if there are none. Returns false if nothing
   * is queued and no I/O can finish while the thread is blocked. Synchronous I/O calls use this
   * method to wait. It must not be called from a completion callback.
   */
  poll(): boolean {
    assert(!this.running, 'cannot wait for I/O inside a completion callback');
    if (this.completions.length === 0 && !this.driver.block()) return false;
    this.run();
    return true;
  }
}
