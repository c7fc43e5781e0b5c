// A set without a log of regions that is left alone with writes which nobody has flushed.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { startFaultyFixture } from './faulty-fixture.ts';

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
    const { b, write, advanceSeconds, states, mirror } = startFaultyFixture();
    countFlushes(b, ERRNO.ENOTCONN);
    write(0, 1);
    expect(states()).toBe('in-sync in-sync');
    advanceSeconds(5);
    expect(states()).toBe('in-sync failed');
    expect([mirror.legs[1]?.outOfSync.count, mirror.hasLostWrites()]).toEqual([1, false]);
  });

  it('flushes once, when the writes have stopped, and only what no client has flushed', () => {
    const { a, write, flush, advanceSeconds, mirror } = startFaultyFixture();
    const flushes = countFlushes(a);
    for (let i = 0; i < 20; i += 1) {
      write(i, 1);
      advanceSeconds(1);
    }
    expect(flushes()).toBe(0);
    advanceSeconds(60);
    expect([flushes(), mirror.dirtyLog.isArmed]).toEqual([1, false]);
    write(0, 2);
    flush();
    advanceSeconds(60);
    expect([flushes(), mirror.dirtyLog.isArmed]).toEqual([2, false]);
    write(0, 3);
    advanceSeconds(5);
    expect(flushes()).toBe(3);
  });

  it('has patience with legs that cannot flush, and takes no more for lost than what was written', () => {
    const { a, b, write, advanceSeconds, mirror } = startFaultyFixture();
    const flushes = countFlushes(a, ERRNO.EIO);
    countFlushes(b, ERRNO.EIO);
    write(0, 1);
    advanceSeconds(5);
    expect(
      mirror.legs.map(({ lostWrites, outOfSync }) => lostWrites.count + outOfSync.count),
    ).toEqual([1, 1]);
    advanceSeconds(300);
    expect(flushes()).toBeLessThan(15);
  });

  it('leaves a suspended set alone, and one that has stopped', () => {
    const { a, write, advanceSeconds, mirror } = startFaultyFixture();
    const flushes = countFlushes(a);
    write(0, 1);
    mirror.lifecycle.quiesce(() => undefined);
    advanceSeconds(60);
    expect(flushes()).toBe(0);
    mirror.lifecycle.resume();
    advanceSeconds(5);
    expect(flushes()).toBe(1);
    write(0, 1);
    mirror.lifecycle.stop(() => undefined);
    advanceSeconds(60);
    expect([flushes(), mirror.dirtyLog.isArmed]).toEqual([2, false]);
  });
});
