import { Pool } from '../../base/pool.ts';
import { Ring } from '../../base/ring.ts';
import type { Bio } from '../../block/bio.ts';

/** What carries a bio of a client through the set. */
export interface RequestRecord {
  start(bio: Bio): void;
}

/**
 * Records of requests of one kind, reads or writes. With 4096 connections clients may have a million under
 * way, when a leg does not answer; those beyond `limit` wait, in order of arrival. One record is enough for
 * everything to end, for no request waits for one that has none.
 */
export class Requests<T extends RequestRecord> {
  private readonly records: Pool<T>;
  private readonly waiting = new Ring<Bio>(16);
  private isStarting = false;

  constructor(limit: number, make: () => T) {
    this.records = new Pool(16, limit, make);
  }

  /** Bios that have not ended. */
  get inUse(): number {
    return this.records.inUse + this.waiting.length;
  }

  begin(bio: Bio): void {
    const record = this.records.get();
    if (record === undefined) this.waiting.push(bio);
    else record.start(bio);
  }

  /** The record's request is over. */
  ended(record: T): void {
    this.records.put(record);
    if (this.waiting.length > 0 && !this.isStarting) this.startWaiting();
  }

  /** A loop: a read that no leg can answer is over before `start` comes back. */
  private startWaiting(): void {
    this.isStarting = true;
    while (this.waiting.length > 0) {
      const record = this.records.get();
      if (record === undefined) break;
      record.start(this.waiting.shift()!);
    }
    this.isStarting = false;
  }
}
