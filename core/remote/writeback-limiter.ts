import type { Clock } from '../base/ports.ts';
import { Ring } from '../base/ring.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { isSyncRequest } from './active-links.ts';
import type { RemoteDeviceOptions } from './options.ts';
import type { RemoteRequest } from './request.ts';

/** Between two FLUSHes: at first, at least and at most. */
const INITIAL_LIMIT_BYTES = 2 ** 25;
const MIN_LIMIT_BYTES = 2 ** 20;
const MAX_LIMIT_BYTES = 2 ** 28;
/** A FLUSH of so much may take this part of the time-out; one that takes a quarter of that covers too little. */
const TIMEOUT_DIVISOR = 8;

/**
 * What a server has acknowledged and may only have in memory. A FLUSH takes as long as all that takes to reach the
 * disk: after a long copy to a slow one, longer than any time-out. So the device flushes by itself each time that so
 * much has come together, and while that FLUSH is under way the server is given as much again, and no more.
 */
export class WritebackLimiter {
  private readonly clock: Clock;
  private readonly targetFlushMs: number;
  private readonly deferred = new Ring<RemoteRequest>(16);
  /** Acknowledged since a FLUSH was sent last. */
  private bytes = 0;
  private limitBytes: number;
  private readonly minLimitBytes: number;
  /** The device's own FLUSH: what it covers, and since when it is under way. */
  private coveredBytes = 0;
  private sentMs = 0;

  constructor({ clock, timeoutMs, unflushedBytes = INITIAL_LIMIT_BYTES }: RemoteDeviceOptions) {
    this.clock = clock;
    this.limitBytes = unflushedBytes;
    this.minLimitBytes = Math.min(MIN_LIMIT_BYTES, unflushedBytes);
    this.targetFlushMs = timeoutMs / TIMEOUT_DIVISOR;
  }

  /** True: it is time for a FLUSH. */
  add({ bio }: RemoteRequest): boolean {
    this.bytes += bio === null ? 0 : bio.sectors * SECTOR_SIZE;
    return this.bytes >= this.limitBytes;
  }

  onFlushSent(isInternal: boolean): void {
    if (isInternal) {
      this.coveredBytes = this.bytes;
      this.sentMs = this.clock.nowMs();
    }
    this.bytes = 0;
  }

  /** True: the write waits for the device's own FLUSH, which is under way. */
  tryDefer(request: RemoteRequest, isFlushing: boolean): boolean {
    if (
      !isFlushing ||
      this.bytes < this.limitBytes ||
      !request.isMutation ||
      isSyncRequest(request)
    )
      return false;
    this.deferred.push(request);
    return true;
  }

  /** The device's own FLUSH went well: what waited for it goes to `queue`. */
  onFlushCompleted(queue: Ring<RemoteRequest>): void {
    const latencyMs = this.clock.nowMs() - this.sentMs;
    if (latencyMs > this.targetFlushMs)
      this.limitBytes = Math.max(this.minLimitBytes, this.limitBytes / 2);
    else if (latencyMs < this.targetFlushMs / 4 && this.coveredBytes >= this.limitBytes) {
      this.limitBytes = Math.min(MAX_LIMIT_BYTES, this.limitBytes * 2);
    }
    this.releaseDeferred(queue);
  }

  releaseDeferred(queue: Ring<RemoteRequest>): void {
    this.deferred.moveTo(queue);
  }
}
