/*
 * Finds out whether two files are in different buckets of the hash by which io_uring serializes
 * writes (write-turns.ts). The hash is of a kernel address, so only its effect can be observed.
 *
 * The probe submits empty writes to the two files in alternation. Their offset is invalid, so they
 * pass through the kernel's queue but fail before they reach the filesystem, and cannot hang. One
 * bucket runs in order of submission, which keeps the files level. With two buckets, a worker takes
 * all queued writes of one file at once, and that file usually gets far ahead.
 *
 * Newer kernels, such as 6.18, do not hash a write with IOSQE_ASYNC, because only the worker resolves the
 * file descriptor. The writes to legs have that flag too, so they cannot block each other in a bucket,
 * whatever the probe reports. The probe is usually inconclusive there, and the files keep taking turns.
 */

import { IORING_OP } from '../../host/data-path/abi.ts';
import { RingOp, type IoUring } from './ring.ts';

const WRITES_PER_FILE = 32;
/** Some kernels post a batch of completions in reverse order, which can cause a lead of 2. */
const MIN_LEAD = 4;
/** -1 would mean the current position. */
const INVALID_OFFSET = -2;

class ProbeOp extends RingOp {
  readonly onComplete: () => void;

  constructor(onComplete: () => void) {
    super();
    this.onComplete = onComplete;
  }
}

/** Passes true to `done` if the buckets certainly differ. False proves nothing. */
export type ProbeBuckets = (fdA: number, fdB: number, done: (differ: boolean) => void) => void;

/** The ring must have no serialized write in flight during a probe, because that write could hang. */
export function createBucketProbe(ring: IoUring): ProbeBuckets {
  return (fdA, fdB, done) => {
    let left = 2 * WRITES_PER_FILE;
    let lead = 0;
    let differ = false;
    for (let i = 0; i < 2 * WRITES_PER_FILE; i += 1) {
      const isA = i % 2 === 0;
      const op = new ProbeOp(() => {
        ring.unregister(op);
        lead += isA ? 1 : -1;
        differ ||= Math.abs(lead) >= MIN_LEAD;
        left -= 1;
        if (left === 0) done(differ);
      });
      ring.register(op);
      ring.prepare(op, IORING_OP.WRITE, isA ? fdA : fdB, 0, 0, INVALID_OFFSET, 0);
      ring.setAsync();
    }
  };
}
