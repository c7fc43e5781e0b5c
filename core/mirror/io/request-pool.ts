// Limits the number of client reads or writes that a mirror processes at the same time.

import { Pool } from '../../base/pool.ts';
import { Ring } from '../../base/ring.ts';
import type { Bio } from '../../block/bio.ts';

/** A reusable object that carries one client bio through the mirror. */
export interface PooledRequest {
  start(bio: Bio): void;
}

/**
 * A pool of at most `limit` request objects of one kind. Further bios wait in arrival order. The
 * limit matters when a leg stops responding, because 4096 connections can have a million requests
 * outstanding.
 *
 * The pool cannot deadlock, even with a single object, because a started request never waits for a
 * queued bio.
 */
export class RequestPool<T extends PooledRequest> {
  private readonly pool: Pool<T>;
  private readonly queuedBios = new Ring<Bio>(16);
  private isStarting = false;

  constructor(limit: number, create: () => T) {
    this.pool = new Pool(16, limit, create);
  }

  get inUse(): number {
    return this.pool.inUse + this.queuedBios.length;
  }

  submit(bio: Bio): void {
    const request = this.pool.get();
    if (request === undefined) this.queuedBios.push(bio);
    else request.start(bio);
  }

  /** Drops the idle request objects, together with whatever they have cached. */
  clear(): void {
    this.pool.clear();
  }

  release(request: T): void {
    this.pool.put(request);
    if (this.queuedBios.length > 0 && !this.isStarting) this.startQueued();
  }

  /**
   * Starts queued bios while request objects are available. A request can call `release` from
   * within `start`, for example a read that no leg can serve, so `isStarting` prevents unbounded
   * recursion.
   */
  private startQueued(): void {
    this.isStarting = true;
    while (this.queuedBios.length > 0) {
      const request = this.pool.get();
      if (request === undefined) break;
      request.start(this.queuedBios.shift()!);
    }
    this.isStarting = false;
  }
}
