// A leg that is slow, or stands still for a while, beside one that is not: clients that read do not notice.
import { ERRNO } from '../../../core/base/errno.ts';
import { Issuer } from '../../../core/block/buffer-ref.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { detachDevice, failLeg } from '../../../core/mirror/legs/membership.ts';
import type { MirrorOptions } from '../../../core/mirror/options.ts';
import type { MirrorSet } from '../../../core/mirror/mirror.ts';
import { mirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { ask, setOn, type Asked } from '../../support/fakes/mirror.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';

function makeWorld(options: Partial<MirrorOptions> = {}, names = ['a', 'b']) {
  const loop = createManualLoop();
  const clock = new ManualClock();
  const devices = names.map((name) => new MemoryDevice({ loop, sectors: 4096, name }));
  const events: MirrorEvent[] = [];
  const onEvent = (event: MirrorEvent): unknown => events.push(event);
  const set = setOn(devices, { clock, onEvent, readPolicy: { kind: 'least-pending' }, ...options });
  set.start();
  runUntilIdle(loop);
  const issuer = new Issuer();
  const read = (): Asked => ask(set, REQ_OP.READ, { issuer });
  const pass = (ms: number): void => {
    for (let i = 0; i < ms; i += 10) {
      clock.advance(10);
      runUntilIdle(loop);
    }
  };
  const reads = (): readonly number[] =>
    set.legs.map(({ stats }) => at(stats.ops, REQ_OP.READ).latency.total);
  return { set, a: at(devices, 0), b: at(devices, 1), read, pass, reads, events };
}

it('a read that waits for a leg that stands still is asked of the other, and so are those that come', () => {
  const { a, read, pass, set } = makeWorld();
  read();
  a.hold();
  const waiting = read();
  pass(10);
  expect(waiting.errno).toBe(-1);
  pass(20);
  // Its memory is the device's still: who owns it asks again with other memory.
  expect(waiting.errno).toBe(ERRNO.ETIMEDOUT);
  expect([read().errno, read().errno]).toEqual([0, 0]);
  expect(set.legs.map(({ state }) => state)).toEqual(['in-sync', 'in-sync']);
  expect(set.legs[0]?.inFlight).toBeGreaterThan(0);
  a.release();
  pass(20);
  expect(set.legs[0]?.inFlight).toBe(0);
});

it('it is read again when it has answered some reads of ours in time', () => {
  const { a, read, pass, set } = makeWorld();
  a.hold();
  read();
  pass(30);
  a.release();
  for (let i = 0; i < 300; i += 1) {
    expect(read().errno).toBe(0);
    pass(10);
  }
  expect(set.legs.map(({ isSlow }) => isSlow)).toEqual([false, false]);
});

it('an error of a read of ours counts like one of a client', () => {
  const { a, read, pass, set } = makeWorld();
  a.hold();
  read();
  pass(1100);
  a.giveBack(ERRNO.EIO);
  pass(10);
  expect(set.legs.map(({ errors }) => errors.read)).toEqual([1, 0]);
});

it('a slow leg is asked rather than one that stands still', () => {
  const { a, read, pass, set } = makeWorld();
  read();
  a.hold();
  at(set.legs, 1).isSlow = true;
  const waiting = read();
  pass(30);
  expect([waiting.errno, read().errno]).toEqual([ERRNO.ETIMEDOUT, 0]);
});

it('two that stand still keep their reads', () => {
  const { a, b, read, pass } = makeWorld();
  a.hold();
  b.hold();
  const asked = [read(), read()];
  pass(500);
  // The first had somebody to go to, for all that was known.
  expect(asked.map(({ errno }) => errno)).toEqual([ERRNO.ETIMEDOUT, -1]);
  a.release();
  b.release();
  pass(10);
  expect(at(asked, 1).errno).toBe(0);
});

it('one that is slow for ten seconds is told of, and when it is so no more', () => {
  const { set, a, read, pass, events } = makeWorld();
  a.hold();
  read();
  const readFor = (ms: number): void => {
    for (let i = 0; i < ms; i += 10) {
      read();
      pass(10);
    }
  };
  readFor(5000);
  expect([events, mirrorStatus(set).legs[0]?.reason]).toEqual([[], null]);
  readFor(6000);
  expect(events).toMatchObject([{ kind: 'leg-slow', leg: 'a', fasterLeg: 'b' }]);
  const [slow] = mirrorStatus(set).legs;
  expect([slow?.state, slow?.slow]).toEqual(['in-sync', true]);
  expect(slow?.reason).toMatchObject({ code: 'slow', fasterLeg: 'b', readsAvoided: true });
  a.release();
  readFor(3000);
  expect(events.slice(1)).toMatchObject([{ kind: 'leg-latency-recovered', leg: 'a' }]);
  expect(mirrorStatus(set).legs.map((leg) => leg.slow)).toEqual([false, false]);
});

describe('with a rule for slow legs', () => {
  const write = (set: MirrorSet): Asked => ask(set, REQ_OP.WRITE);

  it('one that stands still is put out in time, and is slow until it answers again', () => {
    const { set, a, pass } = makeWorld({ slowLeg: { times: 10, ms: 3000 } });
    write(set);
    a.hold();
    const waiting = write(set);
    pass(3000);
    expect([set.legs[0]?.state, waiting.errno]).toEqual(['in-sync', -1]);
    pass(2000);
    expect(waiting.errno).toBe(0);
    const [out] = mirrorStatus(set).legs;
    expect(out).toMatchObject({ state: 'failed', slow: true, outOfSyncBytes: 32_768 });
    expect(out?.reason).toMatchObject({ code: 'ejected-as-slow', fasterLeg: 'b' });
    a.release();
    pass(5000);
    expect(mirrorStatus(set).legs[0]).toMatchObject({ state: 'failed', slow: false });
  });

  it('one that was put out is not called slow when its device is gone: it may come back at once', () => {
    const { set, a, pass } = makeWorld({ slowLeg: { times: 10, ms: 3000 } });
    write(set);
    a.hold();
    write(set);
    pass(5000);
    expect(mirrorStatus(set).legs[0]).toMatchObject({ state: 'failed', slow: true });
    a.release();
    pass(10);
    expect(mirrorStatus(set).legs[0]?.slow).toBe(true);
    detachDevice(at(set.legs, 0));
    expect(mirrorStatus(set).legs[0]).toMatchObject({ state: 'failed', slow: false });
  });

  it('it stays while another leg is out', () => {
    const { set, a, b, pass } = makeWorld({ slowLeg: { times: 10, ms: 1000 } }, ['a', 'b', 'c']);
    write(set);
    failLeg(set, at(set.legs, 1), () => undefined);
    expect(b.name).toBe('b');
    a.hold();
    const waiting = write(set);
    pass(9000);
    expect([set.legs[0]?.state, waiting.errno]).toEqual(['in-sync', -1]);
  });
});
