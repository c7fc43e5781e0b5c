// Legs on other machines that are silent, or gone: who is waited for, who is out, who is told.
import { ERRNO } from '../../../core/base/errno.ts';
import type { RemoteControl } from '../../../core/block/device.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { startFaultyFixture } from './faulty-fixture.ts';

const { ENOTCONN, ETIMEDOUT } = ERRNO;
const BUFFER = new Uint8Array(512);

/** The device of a server: given up, it ends what it holds, and is out of reach. */
class FakeRemote implements RemoteControl {
  isTimeoutDeferred = false;
  isAbandoned = false;
  private readonly device: MemoryDevice;

  constructor(device: MemoryDevice) {
    this.device = device;
    Object.assign(device, { remote: this });
  }

  abort(): void {
    this.isAbandoned = true;
    this.device.failStalled(ETIMEDOUT);
    this.device.fault = () => ENOTCONN;
  }
}

function createFixture() {
  const servers: FakeRemote[] = [];
  const fixture = startFaultyFixture({ prepare: (device) => servers.push(new FakeRemote(device)) });
  fixture.advanceSeconds(1);
  fixture.events.length = 0;
  const states = (): readonly string[] =>
    fixture.mirror.legs.map(({ reportedState: state }) => state);
  return { ...fixture, servers, states };
}

it('when both are silent clients wait, and go on as if nothing had been', () => {
  const { a, b, submit, advanceSeconds, states, mirror, events, servers } = createFixture();
  // Else their devices end requests by themselves, after a time-out.
  expect(servers.map(({ isTimeoutDeferred }) => isTimeoutDeferred)).toEqual([true, true]);
  a.stall();
  b.stall();
  const requests = [submit(REQ_OP.WRITE, 0, BUFFER), submit(REQ_OP.FLUSH, 0, new Uint8Array(0))];
  // One of each leg.
  requests.push(submit(REQ_OP.READ, 8, BUFFER), submit(REQ_OP.READ, 8, BUFFER));
  advanceSeconds(600);
  expect(requests.map(({ errno }) => errno)).toEqual([-1, -1, -1, -1]);
  expect([mirror.isBroken, states()]).toEqual([true, ['in-sync', 'in-sync']]);
  const failing = {
    kind: 'leg-failed',
    cause: { code: 'timeout', timeoutMs: 30_000 },
    isKept: true,
  };
  expect(events).toMatchObject([
    { ...failing, leg: 'leg0' },
    { ...failing, leg: 'leg1' },
  ]);
  b.release();
  a.release();
  advanceSeconds(10);
  expect(requests.map(({ errno }) => errno)).toEqual([0, 0, 0, 0]);
  expect([mirror.isBroken, states()]).toEqual([false, ['in-sync', 'in-sync']]);
  expect(events.slice(2)).toMatchObject([
    { kind: 'leg-in-sync', leg: 'leg0' },
    { kind: 'leg-in-sync', leg: 'leg1' },
  ]);
});

it('a silent one is waited for when the other is out of reach', () => {
  const { a, b, submit, advanceSeconds, states } = createFixture();
  a.fault = () => ENOTCONN;
  b.stall();
  const requests = [submit(REQ_OP.READ, 0, BUFFER), submit(REQ_OP.WRITE, 0, BUFFER)];
  advanceSeconds(600);
  expect(states()).toEqual(['in-sync', 'in-sync']);
  b.release();
  advanceSeconds(5);
  expect([requests.map(({ errno }) => errno), states()]).toEqual([
    [0, 0],
    ['failed', 'in-sync'],
  ]);
});

it('of an idle mirror one that is silent, or gone, is out in some seconds, and told of; it has missed nothing', () => {
  for (const isUnresponsive of [true, false]) {
    const { b, advanceSeconds, states, events, mirror } = createFixture();
    if (isUnresponsive) b.stall();
    else b.fault = () => ENOTCONN;
    advanceSeconds(isUnresponsive ? 45 : 10);
    expect(states()).toEqual(['in-sync', 'failed']);
    const cause = isUnresponsive
      ? { code: 'timeout', timeoutMs: 30_000 }
      : { code: 'io-error', operation: 'read', errno: 'ENOTCONN' };
    expect(events).toMatchObject([{ kind: 'leg-failed', leg: 'leg1', cause, isKept: false }]);
    expect(mirror.legs[1]?.outOfSync.count).toBe(0);
  }
});

it('of an idle mirror both are told of when both are gone', () => {
  const { a, b, advanceSeconds, states, events, mirror } = createFixture();
  a.fault = () => ENOTCONN;
  b.fault = () => ENOTCONN;
  advanceSeconds(60);
  expect([states(), mirror.isBroken, events.length]).toEqual([['in-sync', 'in-sync'], true, 2]);
});

it('a mirror of files asks nobody', () => {
  const { a, advanceSeconds } = startFaultyFixture();
  advanceSeconds(1);
  a.recorded = [];
  advanceSeconds(600);
  expect(a.recorded).toEqual([]);
});
