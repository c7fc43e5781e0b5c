// The ring itself.
import { closeSync, openSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { ERRNO } from '../../../../core/base/errno.ts';
import { IORING_OP } from '../../../../daemon/uring/abi.ts';
import { IoUring, RingOp } from '../../../../daemon/uring/ring.ts';
import { createFaultyLeg } from '../../../support/process/faulty-leg.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import { pollUntil } from '../../../support/util/poll.ts';

/** More than four for each CPU of any machine that runs tests, and less than the ring's limit. */
const STUCK_OPS = 300;
/** Against what never ends: the file system must be thawed in any case. */
const LIMIT_MS = 100_000;
const dir = createTempDir();

class TestOp extends RingOp {
  result: number | null = null;

  onComplete(result: number): void {
    this.result = result;
  }
}

it('does not take what failed for sent while its completion finds no room', () => {
  const ring = new IoUring(1, 'remote');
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
  expect([ring.isSubmitted(silent), ring.hasCqe(silent)]).toEqual([false, false]);
  expect(ring.reap()).toBe(8);
  expect([ring.isSubmitted(silent), ring.hasCqe(silent)]).toEqual([false, false]);
  ring.enter(0);
  expect([ring.isSubmitted(silent), ring.hasCqe(silent)]).toEqual([true, true]);
  ring.reap();
  expect(silent.result).toBe(-ERRNO.EBADF);
  ring.close();
});

// What a stopped file system was given keeps the ring's helper threads: the syncs of other files find one all the same.
it('a sync ends beside many operations that do not', async () => {
  const leg = await createFaultyLeg(dir, 'stopped', 'pwrite', 4);
  writeFileSync(join(dir, 'healthy'), 'x');
  const [frozenFd, healthyFd] = [openSync(leg.path, 'r+'), openSync(join(dir, 'healthy'), 'r+')];
  const ring = new IoUring();
  const submitOp = (
    opcode: typeof IORING_OP.FALLOCATE | typeof IORING_OP.FSYNC,
    fd: number,
  ): TestOp => {
    const op = new TestOp();
    ring.register(op);
    // Of FALLOCATE the address is the length; an FSYNC has none.
    ring.prepare(op, opcode, fd, opcode === IORING_OP.FALLOCATE ? 4096 : 0, 0, 0, 0);
    return op;
  };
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
