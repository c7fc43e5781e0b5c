// A set without a log of regions that is left alone with writes which nobody has flushed.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { startBadWorld } from './faulty-fixture.ts';

/** From now on; `errno`: how they end, and writes with FUA, too. */
function countFlushes(device: MemoryDevice, errno: number = ERRNO.OK): () => number {
  let count = 0;
  device.fault = ({ op, flags }) => {
    if (op === REQ_OP.FLUSH) count += 1;
    return op === REQ_OP.FLUSH || (flags & REQ_FLAG.FUA) !== 0 ? errno : ERRNO.OK;
  };
  return () => count;
}

describe('a mirror without a log of regions', () => {
  it('finds out within 5 s that a leg has lost what nobody had flushed', () => {
    const { b, write, pass, states, set } = startBadWorld();
    countFlushes(b, ERRNO.ENOTCONN);
    write(0, 1);
    expect(states()).toBe('in-sync in-sync');
    pass(5);
    expect(states()).toBe('in-sync failed');
    expect([set.legs[1]?.outOfSync.count, set.hasLost()]).toEqual([1, false]);
  });

  it('flushes once, when the writes have stopped, and only what no client has flushed', () => {
    const { a, write, flush, pass, set } = startBadWorld();
    const flushes = countFlushes(a);
    for (let i = 0; i < 20; i += 1) {
      write(i, 1);
      pass(1);
    }
    expect(flushes()).toBe(0);
    pass(60);
    expect([flushes(), set.dirtyLog.isArmed]).toEqual([1, false]);
    write(0, 2);
    flush();
    pass(60);
    expect([flushes(), set.dirtyLog.isArmed]).toEqual([2, false]);
    write(0, 3);
    pass(5);
    expect(flushes()).toBe(3);
  });

  it('has patience with legs that cannot flush, and takes no more for lost than what was written', () => {
    const { a, b, write, pass, set } = startBadWorld();
    const flushes = countFlushes(a, ERRNO.EIO);
    countFlushes(b, ERRNO.EIO);
    write(0, 1);
    pass(5);
    expect(set.legs.map(({ lost, outOfSync }) => lost.count + outOfSync.count)).toEqual([1, 1]);
    pass(300);
    expect(flushes()).toBeLessThan(15);
  });

  it('leaves a suspended set alone, and one that has stopped', () => {
    const { a, write, pass, set } = startBadWorld();
    const flushes = countFlushes(a);
    write(0, 1);
    set.lifecycle.quiesce(() => undefined);
    pass(60);
    expect(flushes()).toBe(0);
    set.lifecycle.resume();
    pass(5);
    expect(flushes()).toBe(1);
    write(0, 1);
    set.lifecycle.stop(() => undefined);
    pass(60);
    expect([flushes(), set.dirtyLog.isArmed]).toEqual([2, false]);
  });
});
