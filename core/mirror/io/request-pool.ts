import { Pool } from '../../base/pool.ts';
import { Ring } from '../../base/ring.ts';
import type { Bio } from '../../block/bio.ts';

/** What carries a bio of a client through the set. */
export interface PooledRequest {
  start(bio: Bio): void;
}

/**
 * Records of requests of one kind, reads or writes. With 4096 connections clients may have a million under
 * way, when a leg does not answer; those beyond `limit` wait, in order of arrival. One record is enough for
 * everything to end, for no request waits for one that has none.
 */
export class RequestPool<T extends PooledRequest> {
  private readonly pool: Pool<T>;
  private readonly queuedBios = new Ring<Bio>(16);
  private isStarting = false;

  constructor(limit: number, create: () => T) {
    this.pool = new Pool(16, limit, create);
  }

  /** Bios that have not ended. */
  get inUse(): number {
    return this.pool.inUse + this.queuedBios.length;
  }

  submit(bio: Bio): void {
    const request = this.pool.get();
    if (request === undefined) this.queuedBios.push(bio);
    else request.start(bio);
  }

  /** The record's request is over. */
  release(request: T): void {
    this.pool.put(request);
    if (this.queuedBios.length > 0 && !this.isStarting) this.startQueued();
  }

  /** A loop: a read that no leg can answer is over before `start` comes back. */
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
