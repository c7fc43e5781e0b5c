// The ring itself.
import { closeSync, openSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { ERRNO } from '../../../../core/base/errno.ts';
import { OP } from '../../../../daemon/uring/abi.ts';
import { Ring, RingOp } from '../../../../daemon/uring/ring.ts';
import { breakableLeg } from '../../../support/process/faulty-leg.ts';
import { tempDirectory } from '../../../support/util/temp-dir.ts';

/** More than four for each CPU of any machine that runs tests, and less than the ring's limit. */
const STUCK = 300;
/** Against what never ends: the file system must be thawed in any case. */
const LIMIT_MS = 100_000;
const folder = tempDirectory();

class Op extends RingOp {
  result: number | null = null;

  ended(result: number): void {
    this.result = result;
  }
}

it('does not take what failed for sent while its completion finds no room', () => {
  const ring = new Ring(1, 'remote');
  const op = (): Op => {
    const one = new Op();
    ring.register(one);
    return one;
  };
  // Eight completions fill the queue.
  for (let i = 0; i < 8; i += 1) ring.prepare(op(), OP.NOP, -1, 0, 0, 0, 0);
  const silent = op();
  ring.prepare(silent, OP.READ, -1, 0, 0, 0, 0);
  ring.setSilent(silent);
  ring.enter(0);
  expect([ring.isWithKernel(silent), ring.hasEnded(silent)]).toEqual([false, false]);
  expect(ring.reap()).toBe(8);
  expect([ring.isWithKernel(silent), ring.hasEnded(silent)]).toEqual([false, false]);
  ring.enter(0);
  expect([ring.isWithKernel(silent), ring.hasEnded(silent)]).toEqual([true, true]);
  ring.reap();
  expect(silent.result).toBe(-ERRNO.EBADF);
  ring.close();
});

// What a stopped file system was given keeps the ring's helper threads: the syncs of other files find one all the same.
it('a sync ends beside many operations that do not', async () => {
  const leg = await breakableLeg(folder, 'stopped', 'pwrite', 4);
  writeFileSync(join(folder, 'healthy'), 'x');
  const [stopped, healthy] = [openSync(leg.path, 'r+'), openSync(join(folder, 'healthy'), 'r+')];
  const ring = new Ring();
  const begin = (opcode: typeof OP.FALLOCATE | typeof OP.FSYNC, fd: number): Op => {
    const op = new Op();
    ring.register(op);
    // Of FALLOCATE the address is the length; an FSYNC has none.
    ring.prepare(op, opcode, fd, opcode === OP.FALLOCATE ? 4096 : 0, 0, 0, 0);
    return op;
  };
  const until = async (isOver: () => boolean): Promise<void> => {
    const end = Date.now() + LIMIT_MS;
    while (!isOver() && Date.now() < end) {
      ring.enter(0);
      ring.reap();
      await sleep(1);
    }
  };
  leg.freeze();
  const stuck = Array.from({ length: STUCK }, () => begin(OP.FALLOCATE, stopped));
  const sync = begin(OP.FSYNC, healthy);
  await until(() => sync.result !== null);
  const results = [sync.result, ...new Set(stuck.map(({ result }) => result))];
  leg.thaw();
  await until(() => ring.inFlight === 0);
  ring.close();
  closeSync(stopped);
  closeSync(healthy);
  expect(results).toEqual([0, null]);
});
