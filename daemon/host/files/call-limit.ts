/*
 * Bounds the threads that one filesystem or disk can occupy. Calls that may block run on a shared
 * pool, either libuv's or the kernel workers of io_uring. When a filesystem is frozen or its disk
 * hangs, each call keeps its thread, and all files of that filesystem hang together. Calls beyond
 * the limit therefore wait here, where they occupy no thread.
 */

import { Ring } from '../../../core/base/ring.ts';

export interface LimitedCall {
  /** Starts the call, which must call `CallLimit.release` once it has finished. */
  onTurn(): void;
}

/** A FIFO semaphore that allocates nothing per call. */
export class CallLimit {
  private free: number;
  private readonly waiting = new Ring<LimitedCall>(16);

  constructor(maxCalls: number) {
    this.free = maxCalls;
  }

  acquire(call: LimitedCall): void {
    if (this.free === 0) {
      this.waiting.push(call);
      return;
    }
    this.free -= 1;
    call.onTurn();
  }

  release(): void {
    const next = this.waiting.shift();
    if (next === undefined) this.free += 1;
    else next.onTurn();
  }

  async run<T>(action: () => Promise<T>): Promise<T> {
    await new Promise<void>((onTurn) => this.acquire({ onTurn }));
    try {
      return await action();
    } finally {
      this.release();
    }
  }
}

/** The limits of one thread pool, one for each filesystem or disk. */
export class CallLimits {
  private readonly maxCalls: number;
  private readonly limits = new Map<string, CallLimit>();

  constructor(maxCalls: number) {
    this.maxCalls = maxCalls;
  }

  get(storageId: string): CallLimit {
    const limit = this.limits.get(storageId) ?? new CallLimit(this.maxCalls);
    this.limits.set(storageId, limit);
    return limit;
  }
}

/** The limits for libuv's pool. Each is a quarter of the daemon's pool (daemon/host/os/io-flusher.ts). */
export const POOL_LIMITS = new CallLimits(32);
