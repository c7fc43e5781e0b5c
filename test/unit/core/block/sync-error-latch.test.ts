/*
 * Tests `SyncErrorLatch`, which keeps FLUSH and FUA writes failing after a sync of a file has
 * failed, because Linux reports a writeback error only once.
 *
 * The latch clears only by delivering the error to a bio with CLEAR_ERROR. The latch holds such
 * bios until no sync is in flight and the device has consumed the kernel's pending writeback
 * errors, so that they cannot fail a later sync. The tests act as the device: `results` collects
 * the completed bios, and calling an entry of `consuming` finishes consuming the errors.
 *
 * The flag CLEAR_ERROR declares that the sender treats all its unflushed writes as lost if the bio
 * fails. `latch.set` reports a failed sync, and `latch.end` reports the device's own result for a
 * bio.
 */

import { ERRNO } from '../../../../core/base/errno.ts';
import { Bio } from '../../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../../core/block/op.ts';
import { SyncErrorLatch } from '../../../../core/block/sync-error-latch.ts';

let latch: SyncErrorLatch;
let results: Map<Bio, number>;
let consuming: (() => void)[];

beforeEach(() => {
  results = new Map();
  consuming = [];
  latch = new SyncErrorLatch({
    consumeKernelErrors: (done) => consuming.push(done),
    completeBio: (bio, errno) => results.set(bio, errno),
  });
});

/**
 * Offers a new bio to the latch and returns the bio. If the latch admits the bio (lets the device
 * execute it), the bio stays in flight until the test calls `latch.end`. Otherwise, this function
 * calls `latch.end` at once, and the latch decides the result.
 */
function submit(op: ReqOp, flags: number): Bio {
  const bio = Object.assign(new Bio(), { op, flags } satisfies Partial<Bio>);
  if (!latch.admit(bio)) latch.end(bio, ERRNO.OK);
  return bio;
}

it('fails a FUA write that was in flight during the failure, even if its own sync succeeds', () => {
  const write = submit(REQ_OP.WRITE, REQ_FLAG.FUA | REQ_FLAG.CLEAR_ERROR);
  const flush = submit(REQ_OP.FLUSH, REQ_FLAG.CLEAR_ERROR);
  latch.set(ERRNO.EIO);
  latch.end(flush, ERRNO.EIO);
  expect(consuming).toHaveLength(0);
  latch.end(write, ERRNO.OK);
  expect(results.size).toBe(0);
  consuming[0]?.();
  expect(results.get(flush)).toBe(ERRNO.EIO);
  expect(results.get(write)).toBe(ERRNO.EIO);
  expect(latch.isSet).toBe(false);
});

it('reports EIO instead of ENOSPC, which would hide the loss of earlier writes', () => {
  const write = submit(REQ_OP.WRITE, REQ_FLAG.FUA | REQ_FLAG.CLEAR_ERROR);
  latch.set(ERRNO.EIO);
  latch.end(write, ERRNO.ENOSPC);
  consuming[0]?.();
  expect(results.get(write)).toBe(ERRNO.EIO);
});

it('fails a FLUSH that arrives while the kernel errors are being consumed', () => {
  latch.set(ERRNO.EIO);
  submit(REQ_OP.FLUSH, REQ_FLAG.CLEAR_ERROR);
  const late = submit(REQ_OP.FLUSH, REQ_FLAG.CLEAR_ERROR);
  expect(consuming).toHaveLength(1);
  consuming[0]?.();
  expect(results.get(late)).toBe(ERRNO.EIO);
});

it('stays set for a sender without CLEAR_ERROR, and lets plain writes pass', () => {
  latch.set(ERRNO.EIO);
  const flush = submit(REQ_OP.FLUSH, REQ_FLAG.NONE);
  const write = submit(REQ_OP.WRITE, REQ_FLAG.NONE);
  latch.end(write, ERRNO.OK);
  expect(results.get(flush)).toBe(ERRNO.EIO);
  expect(results.get(write)).toBe(ERRNO.OK);
  expect(latch.isSet).toBe(true);
});
