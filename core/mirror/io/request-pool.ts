// Limits the number of client reads or writes that a mirror processes at the same time.

import { Pool } from '../../base/pool.ts';
import { Ring } from '../../base/ring.ts';
import type { Bio } from '../../block/bio.ts';

/** A reusable object that carries one client bio through the mirror. */
export interface PooledRequest {
  /** Belongs to the pool: the number of `pollStalled` calls before the request started. */
  startPoll: number;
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
  private pollCount = 0;
  /** The requests in progress that started before the last `pollStalled` call. */
  private olderRequests = 0;

  constructor(limit: number, create: () => T) {
    this.pool = new Pool(16, limit, create);
  }

  get inUse(): number {
    return this.pool.inUse + this.queuedBios.length;
  }

  submit(bio: Bio): void {
    const request = this.pool.get();
    if (request === undefined) this.queuedBios.push(bio);
    else this.start(request, bio);
  }

  private start(request: T, bio: Bio): void {
    request.startPoll = this.pollCount;
    request.start(bio);
  }

  /**
   * Returns true if some request has been in progress since before the previous call. This saves
   * reading the clock for each request.
   */
  pollStalled(): boolean {
    const isStalled = this.olderRequests > 0;
    this.pollCount += 1;
    this.olderRequests = this.pool.inUse;
    return isStalled;
  }

  /** Drops the idle request objects, together with whatever they have cached. */
  clear(): void {
    this.pool.clear();
  }

  release(request: T): void {
    if (request.startPoll !== this.pollCount) this.olderRequests -= 1;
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
      this.start(request, this.queuedBios.shift()!);
    }
    this.isStarting = false;
  }
}
