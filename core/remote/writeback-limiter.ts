import type { Clock } from '../base/ports.ts';
import { Ring } from '../base/ring.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { isSync } from './active-links.ts';
import type { RemoteDeviceOptions } from './options.ts';
import type { RemoteRequest } from './request.ts';

/** Between two FLUSHes: at first, at least and at most. */
const FIRST_BYTES = 2 ** 25;
const LEAST_BYTES = 2 ** 20;
const MOST_BYTES = 2 ** 28;
/** A FLUSH of so much may take this part of the time-out; one that takes a quarter of that covers too little. */
const PART_OF_TIMEOUT = 8;

/**
 * What a server has acknowledged and may only have in memory. A FLUSH takes as long as all that takes to reach the
 * disk: after a long copy to a slow one, longer than any time-out. So the device flushes by itself each time that so
 * much has come together, and while that FLUSH is under way the server is given as much again, and no more.
 */
export class Unflushed {
  private readonly clock: Clock;
  private readonly goodMs: number;
  private readonly held = new Ring<RemoteRequest>(16);
  /** Acknowledged since a FLUSH was sent last. */
  private bytes = 0;
  private most: number;
  private readonly least: number;
  /** The device's own FLUSH: what it covers, and since when it is under way. */
  private coveredBytes = 0;
  private sentMs = 0;

  constructor({ clock, timeoutMs, unflushedBytes = FIRST_BYTES }: RemoteDeviceOptions) {
    this.clock = clock;
    this.most = unflushedBytes;
    this.least = Math.min(LEAST_BYTES, unflushedBytes);
    this.goodMs = timeoutMs / PART_OF_TIMEOUT;
  }

  /** True: it is time for a FLUSH. */
  add({ bio }: RemoteRequest): boolean {
    this.bytes += bio === null ? 0 : bio.sectors * SECTOR_SIZE;
    return this.bytes >= this.most;
  }

  flushSent(isOwn: boolean): void {
    if (isOwn) {
      this.coveredBytes = this.bytes;
      this.sentMs = this.clock.nowMs();
    }
    this.bytes = 0;
  }

  /** True: the write waits for the device's own FLUSH, which is under way. */
  defers(request: RemoteRequest, isFlushing: boolean): boolean {
    if (!isFlushing || this.bytes < this.most || !request.isMutation || isSync(request))
      return false;
    this.held.push(request);
    return true;
  }

  /** The device's own FLUSH went well: what waited for it goes to `queue`. */
  flushed(queue: Ring<RemoteRequest>): void {
    const tookMs = this.clock.nowMs() - this.sentMs;
    if (tookMs > this.goodMs) this.most = Math.max(this.least, this.most / 2);
    else if (tookMs < this.goodMs / 4 && this.coveredBytes >= this.most) {
      this.most = Math.min(MOST_BYTES, this.most * 2);
    }
    this.open(queue);
  }

  open(queue: Ring<RemoteRequest>): void {
    this.held.moveTo(queue);
  }
}
