// Tests the IoUring wrapper against the real kernel.
import { closeSync, openSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { ERRNO } from '../../../../core/base/errno.ts';
import { IORING_OP } from '../../../../daemon/host/data-path/abi.ts';
import { IoUring, RingOp } from '../../../../daemon/engine/uring/ring.ts';
import { needs } from '../../../support/capabilities.ts';
import { createFaultyLeg } from '../../../support/process/faulty-leg.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import { pollUntil } from '../../../support/util/poll.ts';

needs('io_uring');

/** More operations than the kernel's default limit of four worker threads per CPU. */
const STUCK_OPS = 300;
/** Bounds each wait, because the filesystem must be thawed even if the test fails. */
const LIMIT_MS = 100_000;
const dir = createTempDir();

/** An operation that stores its CQE result. `result` is null until the operation completes. */
class TestOp extends RingOp {
  override readonly isDiskIo = true;
  result: number | null = null;

  onComplete(result: number): void {
    this.result = result;
  }
}

it('does not treat a failed operation as successful while the completion queue is overflowing', () => {
  const ring = new IoUring(1, 'remote');
  /** Returns a new operation that is registered with the ring. */
  const op = (): TestOp => {
    const created = new TestOp();
    ring.register(created);
    return created;
  };
  // Eight completions fill the queue.
  for (let i = 0; i < 8; i += 1) ring.prepare(op(), IORING_OP.NOP, -1, 0, 0, 0, 0);
  const silent = op();
  ring.prepare(silent, IORING_OP.READ, -1, 0, 0, 0, 0);
  ring.setSkipCqe(silent);
  ring.enter(0);
  expect(ring.isSubmitted(silent)).toBe(false);
  expect(ring.hasCqe(silent)).toBe(false);
  expect(ring.reap()).toBe(8);
  expect(ring.isSubmitted(silent)).toBe(false);
  expect(ring.hasCqe(silent)).toBe(false);
  ring.enter(0);
  expect(ring.isSubmitted(silent)).toBe(true);
  expect(ring.hasCqe(silent)).toBe(true);
  ring.reap();
  expect(silent.result).toBe(-ERRNO.EBADF);
  ring.close();
});

it('overwrites no entry of a full queue after io_uring_enter has failed with EAGAIN', () => {
  const ring = new IoUring(8);
  // After EAGAIN, `enter` returns without having submitted anything.
  const enter = ring.enter.bind(ring);
  ring.enter = () => void (ring.enter = enter);
  const ops = Array.from({ length: 9 }, () => new TestOp());
  for (const op of ops) {
    ring.register(op);
    ring.prepare(op, IORING_OP.NOP, -1, 0, 0, 0, 0);
  }
  enter(0);
  ring.reap();
  expect(ops.map(({ result }) => result)).toEqual(ops.map(() => 0));
  ring.close();
});

describe('with a frozen filesystem', () => {
  needs('FUSE');

  // Each operation on a frozen filesystem blocks one of the ring's kernel worker threads. A sync of
  // another file must still get a thread.
  it('completes a sync while many other operations are blocked', async () => {
    const leg = await createFaultyLeg(dir, 'stopped', 'pwrite', 4);
    writeFileSync(join(dir, 'healthy'), 'x');
    const [frozenFd, healthyFd] = [openSync(leg.path, 'r+'), openSync(join(dir, 'healthy'), 'r+')];
    const ring = new IoUring();
    /** Queues an operation on `fd`. The next `ring.enter` passes it to the kernel. */
    const submitOp = (
      opcode: typeof IORING_OP.FALLOCATE | typeof IORING_OP.FSYNC,
      fd: number,
    ): TestOp => {
      const op = new TestOp();
      ring.register(op);
      // FALLOCATE takes its length in the address field. FSYNC does not use that field.
      ring.prepare(op, opcode, fd, opcode === IORING_OP.FALLOCATE ? 4096 : 0, 0, 0, 0);
      return op;
    };
    /**
     * Submits queued operations and reaps completions until `isDone` holds. Rejects after LIMIT_MS.
     */
    const reapUntil = (isDone: () => boolean): Promise<void> =>
      pollUntil(
        () => {
          ring.enter(0);
          ring.reap();
          return isDone();
        },
        { description: String(isDone), timeoutMs: LIMIT_MS, intervalMs: 1 },
      );
    leg.freeze();
    const stuck = Array.from({ length: STUCK_OPS }, () => submitOp(IORING_OP.FALLOCATE, frozenFd));
    const sync = submitOp(IORING_OP.FSYNC, healthyFd);
    await reapUntil(() => sync.result !== null);
    const results = [sync.result, ...new Set(stuck.map(({ result }) => result))];
    leg.thaw();
    await reapUntil(() => ring.inFlight === 0);
    ring.close();
    closeSync(frozenFd);
    closeSync(healthyFd);
    expect(results).toEqual([0, null]);
  });
});
