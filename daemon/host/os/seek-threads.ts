/*
 * Runs lseek(2) for a thread that needs the answer synchronously but must not hang with a leg.
 *
 * SEEK_DATA and SEEK_HOLE normally take microseconds, but they wait for the disk if an extent block
 * is not cached or a write holds the inode's lock. A helper thread (seek-main.ts) therefore makes
 * the calls, and the caller can abandon a query. Until an abandoned query has returned, its
 * filesystem gets no further queries, and other filesystems use another helper.
 *
 * A plain timeout would also expire on a busy CPU, and holes would then come and go at random. Only
 * the time during which the helper sleeps in the kernel is therefore counted. Each filesystem has a
 * budget for that time, so that many slow queries cannot add up to a hang either.
 *
 * libuv's pool cannot do this work, because its results arrive through Node's event loop.
 */

import { Worker } from 'node:worker_threads';

import { isOperationalError } from '../../../core/base/expected-errors.ts';
import { SEEK_STATE, SEEK_WORD, type SeekMemory } from './seek-protocol.ts';
import { systemCalls } from './syscalls.ts';
import { tryReadFile } from './try-read.ts';

/** The longest time for which one filesystem can make the caller wait without a break. */
const MAX_BUDGET_MS = 100;
/** The budget grows back by this share of the elapsed time. */
const REFILL_RATE = 0.05;
/** The interval at which the caller checks whether the helper sleeps. */
const SAMPLE_MS = 1;
/** Ends the wait for a helper that does not sleep, but needs too long to start or to answer. */
const MAX_WAIT_MS = 5000;
/** The number of helpers of one thread. Each hung filesystem occupies one. */
const MAX_HELPERS = 8;
/** The pause after a helper has failed to start, for example for lack of descriptors. */
const RESTART_DELAY_MS = 60_000;

export interface FileExtent {
  readonly isHole: boolean;
  readonly endBytes: number;
}

export interface ExtentFinder {
  /**
   * Returns the extent at byte `start`, which is valid until the next call. Returns null if the
   * filesystem does not answer in time, lseek(2) fails, or `start` is not within the file.
   */
  find(fd: number, start: number): FileExtent | null;
}

class Helper implements FileExtent {
  private readonly memory: SeekMemory = {
    words: new Int32Array(new SharedArrayBuffer(16)),
    offset: new Float64Array(new SharedArrayBuffer(8)),
  };
  /** The sender of the last query. */
  user: ExtentFinder | null = null;

  get isIdle(): boolean {
    return Atomics.load(this.memory.words, SEEK_WORD.STATE) === SEEK_STATE.IDLE;
  }

  get isHole(): boolean {
    return this.memory.words[SEEK_WORD.IS_HOLE] === 1;
  }

  get endBytes(): number {
    return this.memory.offset[0] ?? 0;
  }

  /** Starts the thread and waits for it. Returns false if the thread is not ready in time. */
  start(): boolean {
    const { memory } = this;
    try {
      const worker = new Worker(new URL('./seek-main.js', import.meta.url), { workerData: memory });
      // A helper that has failed never becomes idle, so its error needs no further handling.
      worker.on('error', () => undefined).unref();
    } catch (error) {
      if (!isOperationalError(error)) throw error;
      return false;
    }
    Atomics.wait(memory.words, SEEK_WORD.STATE, SEEK_STATE.STARTING, MAX_WAIT_MS);
    return this.isIdle;
  }

  /** Starts a query, which takes ownership of `fd`. */
  send(user: ExtentFinder, fd: number, start: number): void {
    const { words, offset } = this.memory;
    this.user = user;
    words[SEEK_WORD.FD] = fd;
    offset[0] = start;
    Atomics.store(words, SEEK_WORD.STATE, SEEK_STATE.BUSY);
    Atomics.notify(words, SEEK_WORD.STATE);
  }

  waitForAnswer(): boolean {
    Atomics.wait(this.memory.words, SEEK_WORD.STATE, SEEK_STATE.BUSY, SAMPLE_MS);
    return this.isIdle;
  }

  /** Returns true if the thread runs or waits for a CPU, and false if it sleeps or /proc fails. */
  isRunnable(): boolean {
    const id = this.memory.words[SEEK_WORD.THREAD_ID] ?? 0;
    const stat = tryReadFile(`/proc/self/task/${id}/stat`) ?? '';
    return stat.startsWith(') R', stat.lastIndexOf(')'));
  }
}

/** The helpers of the current thread. They are started on demand, and end with that thread. */
const helpers: Helper[] = [];
let nextStartMs = 0;

/** Returns an idle helper, or null if there is none or an abandoned query of `user` still runs. */
function findHelper(user: ExtentFinder): Helper | null {
  let idle: Helper | null = null;
  for (const helper of helpers) {
    if (helper.isIdle) idle ??= helper;
    else if (helper.user === user) return null;
  }
  if (idle !== null || helpers.length === MAX_HELPERS || performance.now() < nextStartMs)
    return idle;
  const helper = new Helper();
  helpers.push(helper);
  if (helper.start()) return helper;
  nextStartMs = performance.now() + RESTART_DELAY_MS;
  return null;
}

class BudgetedFinder implements ExtentFinder {
  private budgetMs = MAX_BUDGET_MS;
  private refilledAtMs = 0;

  find(fd: number, start: number): FileExtent | null {
    if (this.budgetMs < MAX_BUDGET_MS) this.refill();
    const helper = this.budgetMs < SAMPLE_MS ? null : findHelper(this);
    if (helper === null) return null;
    // An abandoned query may outlive `fd`, and must not then move the position of an unrelated file.
    const duplicate = systemCalls().dup(fd);
    if (duplicate < 0) return null;
    helper.send(this, duplicate, start);
    for (let waitedMs = 0; !helper.waitForAnswer(); waitedMs += SAMPLE_MS) {
      if (!helper.isRunnable() && !helper.isIdle) {
        this.budgetMs -= SAMPLE_MS;
        this.refilledAtMs = performance.now();
      }
      if (this.budgetMs < SAMPLE_MS || waitedMs >= MAX_WAIT_MS) return null;
    }
    return helper.endBytes > 0 ? helper : null;
  }

  private refill(): void {
    const nowMs = performance.now();
    const earnedMs = (nowMs - this.refilledAtMs) * REFILL_RATE;
    this.budgetMs = Math.min(MAX_BUDGET_MS, this.budgetMs + earnedMs);
    this.refilledAtMs = nowMs;
  }
}

const finders = new Map<string, ExtentFinder>();

export function getExtentFinder(storageId: string): ExtentFinder {
  const finder = finders.get(storageId) ?? new BudgetedFinder();
  finders.set(storageId, finder);
  return finder;
}
