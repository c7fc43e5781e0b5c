/*
 * Combines the queued NBD replies of a connection into a few buffers, which node-connection.ts
 * sends in one vectored write.
 */

import { assert } from '../../core/base/assert.ts';
import type { ReplyQueue } from '../../core/export/reply-queue.ts';

/**
 * The size of the staging buffer. Reply headers and small payloads are copied there, so that a
 * batch of 4 KiB reads is sent as a single buffer. Copying up to 16 KiB is cheaper than adding
 * another element to the writev call.
 */
const STAGING_BYTES = 256 * 2 ** 10;
const MAX_COPIED_PAYLOAD_BYTES = 16 * 2 ** 10;

/**
 * The buffers for one write of replies. The staging buffer is reused, so the previous write must
 * complete before the next `gather`.
 */
export class ReplyBatch {
  readonly buffers: Buffer[] = [];
  private staging: Buffer | undefined;

  /**
   * Appends replies from the front of the queue to `buffers` until the staging buffer is full, and
   * returns the number of replies added. The queue must not be empty, and is not modified. `arena`
   * is the memory that holds the read payloads; large payloads are referenced there instead of
   * being copied.
   */
  gather(replies: ReplyQueue, arena: Buffer): number {
    this.staging ??= Buffer.allocUnsafeSlow(STAGING_BYTES);
    const { staging, buffers } = this;
    const { headers, length } = replies;
    let from = 0;
    let end = 0;
    let count = 0;
    for (; count < length; count += 1) {
      const payload = replies.getPayloadBytes(count);
      const payloadAt = replies.getPayloadOffset(count);
      const copied = payload <= MAX_COPIED_PAYLOAD_BYTES ? payload : 0;
      const headBytes = replies.getHeaderBytes(count);
      if (end + headBytes + copied > STAGING_BYTES) break;
      const head = replies.getHeaderOffset(count);
      for (let i = 0; i < headBytes; i += 1) staging[end + i] = headers[head + i] ?? 0;
      end += headBytes;
      if (copied > 0) {
        end += arena.copy(staging, end, payloadAt, payloadAt + copied);
      } else if (payload > 0) {
        buffers.push(staging.subarray(from, end), arena.subarray(payloadAt, payloadAt + payload));
        from = end;
      }
    }
    if (end > from) buffers.push(staging.subarray(from, end));
    assert(count > 0 && buffers.length > 0, 'the reply batch is empty');
    return count;
  }
}
