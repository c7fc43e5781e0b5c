/*
 * Limits how much unflushed data a remote device (device.ts, an NBD client) leaves in the server's
 * cache.
 *
 * A FLUSH takes as long as the server needs to write back its cache. After many writes to a slow
 * disk, that could exceed any timeout and make a healthy server look dead. The device therefore
 * sends its own (internal) FLUSH whenever the acknowledged, unflushed writes reach a limit. While
 * that FLUSH is in flight, writes continue up to the same limit again, and further writes wait. The
 * limit adapts to the measured FLUSH latency.
 */

import type { Clock } from '../base/ports.ts';
import { Ring } from '../base/ring.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { isSyncRequest } from './active-links.ts';
import type { RemoteDeviceOptions } from './options.ts';
import type { RemoteRequest } from './request.ts';

const INITIAL_LIMIT_BYTES = 2 ** 25;
const MIN_LIMIT_BYTES = 2 ** 20;
const MAX_LIMIT_BYTES = 2 ** 28;
/** An internal FLUSH should take at most the request timeout divided by this number. */
const TIMEOUT_DIVISOR = 8;

/**
 * Counts unflushed bytes, signals when to flush, and holds back writes while the server is behind.
 */
export class WritebackLimiter {
  private readonly clock: Clock;
  private readonly targetFlushMs: number;
  private readonly deferred = new Ring<RemoteRequest>(16);
  /** The bytes of writes that the server has acknowledged since the last FLUSH was sent. */
  private bytes = 0;
  private limitBytes: number;
  private readonly minLimitBytes: number;
  /**
   * The bytes that the current internal FLUSH covers. `sentMs` is the time of sending that FLUSH.
   */
  private coveredBytes = 0;
  private sentMs = 0;

  constructor({ clock, timeoutMs, unflushedBytes = INITIAL_LIMIT_BYTES }: RemoteDeviceOptions) {
    this.clock = clock;
    this.limitBytes = unflushedBytes;
    this.minLimitBytes = Math.min(MIN_LIMIT_BYTES, unflushedBytes);
    this.targetFlushMs = timeoutMs / TIMEOUT_DIVISOR;
  }

  /**
   * Counts an acknowledged write that is not yet durable. Returns true if the device should flush
   * now.
   */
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

  /**
   * Holds a write back and returns true if an internal FLUSH is pending (`isFlushing`) and the
   * limit has been reached again. Writes with FUA are never held back.
   */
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

  /**
   * Adapts the limit after an internal FLUSH, and moves the held writes to the send queue. The
   * target latency is an eighth of the request timeout. The limit is halved if the FLUSH missed the
   * target, and doubled if the FLUSH covered the full limit in less than a quarter of the target.
   * The limit never moves beyond its minimum or maximum.
   */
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
