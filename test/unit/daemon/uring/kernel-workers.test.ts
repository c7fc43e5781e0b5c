// Tests when WorkerWaker wakes kernel workers. The ring is a fake, because only some kernels
// leave an operation waiting.
import { WorkerWaker } from '../../../../daemon/engine/uring/kernel-workers.ts';
import type { RingOp } from '../../../../daemon/engine/uring/ring.ts';

function createWaker() {
  const nops: RingOp[] = [];
  let nowMs = 0;
  const ring = {
    diskOpsInFlight: 0,
    // The serial numbers wrap around during each test.
    diskOpSerial: 2 ** 31 - 2,
    lastSyncSerial: 2 ** 31 - 2,
    register: () => undefined,
    prepare: (op: RingOp) => void nops.push(op),
    setAsync: () => undefined,
  };
  const waker = new WorkerWaker(ring, { nowMs: () => nowMs });
  waker.update();
  const submit = (kind: 'sync' | 'write', count: number): void => {
    ring.diskOpsInFlight += count;
    ring.diskOpSerial = (ring.diskOpSerial + count) | 0;
    if (kind === 'sync') ring.lastSyncSerial = ring.diskOpSerial;
    waker.update();
  };
  const wait = (ms: number): void => {
    nowMs += ms;
    waker.update();
  };
  return { ring, waker, nops, submit, wait };
}

it('wakes nothing for a single operation, or for operations that complete soon', () => {
  const { ring, waker, nops, submit, wait } = createWaker();
  submit('sync', 1);
  wait(1000);
  submit('write', 2);
  wait(1);
  ring.diskOpsInFlight -= 2;
  wait(1000);
  expect(nops).toHaveLength(0);
  expect(waker.isArmed).toBe(false);
});

it('wakes workers for the syncs of a flush at once, until all of them have started', () => {
  const { waker, nops, submit, wait } = createWaker();
  submit('sync', 3);
  expect(waker.untilNextMs()).toBeLessThan(0.2);
  wait(0.2);
  wait(0.2);
  expect(nops).toHaveLength(2);
  nops[0]?.onComplete(0, 0);
  wait(1000);
  expect(nops).toHaveLength(2);
  expect(waker.isArmed).toBe(false);
});

it('wakes a worker for an operation that arrives while an earlier wakeup is in flight', () => {
  const { nops, submit, wait } = createWaker();
  submit('write', 2);
  wait(10);
  submit('write', 1);
  nops[0]?.onComplete(0, 0);
  wait(10);
  expect(nops).toHaveLength(2);
});

it('has no more wakeups in flight than operations', () => {
  const { nops, submit, wait } = createWaker();
  submit('write', 2);
  for (let i = 0; i < 10; i += 1) wait(10);
  expect(nops).toHaveLength(2);
});
