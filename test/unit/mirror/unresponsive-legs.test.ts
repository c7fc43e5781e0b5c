// Tests remote legs that hang or are disconnected: when the mirror waits, when it ejects a leg, and
// which events it emits. An idle mirror finds such legs through periodic heartbeat reads.
//
// The fixture is a mirror on the in-memory legs `a` and `b`, with a manual clock and a leg timeout
// of 30 seconds. An errno of -1 means that a request is still pending.
//
// A stalled device holds back its bios until `release`. A mirror "is broken" while it cannot serve
// I/O. An event is a notification for the operator. In a `leg-failed` event, `isKept` means that
// the leg was not ejected.
import { ERRNO } from '../../../core/base/errno.ts';
import type { BlockDevice, RemoteControl } from '../../../core/block/device.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { startFaultyFixture } from './faulty-fixture.ts';

const { DISCONNECTED, TIMED_OUT } = ERRNO;
const BUFFER = new Uint8Array(512);

/**
 * Makes an in-memory device look like a remote leg. After `abort`, its stalled requests fail with
 * TIMED_OUT and new requests fail with DISCONNECTED.
 */
class FakeRemote implements RemoteControl {
  isTimeoutDeferred = false;
  readonly isFailed = false;
  flushErrno = 0;
  private readonly device: MemoryDevice;

  constructor(device: MemoryDevice) {
    this.device = device;
    Object.assign(device, { remote: this } satisfies Partial<BlockDevice>);
  }

  abort(): void {
    this.device.failStalled(TIMED_OUT);
    this.device.fault = () => DISCONNECTED;
  }
}

/**
 * Starts a mirror on two fake remote legs, and discards the events from its start. `servers` holds
 * the `FakeRemote` of each leg, and `states` returns the leg states as users see them.
 */
function createFixture() {
  const servers: FakeRemote[] = [];
  const fixture = startFaultyFixture({ prepare: (device) => servers.push(new FakeRemote(device)) });
  fixture.advanceSeconds(1);
  fixture.events.length = 0;
  const states = (): readonly string[] =>
    fixture.mirror.legs.map(({ reportedState: state }) => state);
  return { ...fixture, servers, states };
}

it('blames the disk if a leg has disconnected because its server failed a flush', () => {
  const { submit, advanceSeconds, events, servers } = createFixture();
  Object.assign(servers[1] ?? {}, { flushErrno: ERRNO.EIO });
  servers[1]?.abort();
  submit(REQ_OP.WRITE, 0, BUFFER);
  advanceSeconds(1);
  expect(events.find(({ kind }) => kind === 'leg-failed')).toMatchObject({
    cause: { code: 'io-error', operation: 'flush', errno: 'EIO' },
  });
});

it('keeps requests waiting while both legs hang, and completes them when the legs recover', () => {
  const { a, b, submit, advanceSeconds, states, mirror, events, servers } = createFixture();
  // The mirror sets `isTimeoutDeferred` on its remote legs, which would otherwise fail the requests
  // after their own timeout.
  expect(servers.map(({ isTimeoutDeferred }) => isTimeoutDeferred)).toEqual([true, true]);
  a.stall();
  b.stall();
  const requests = [submit(REQ_OP.WRITE, 0, BUFFER), submit(REQ_OP.FLUSH, 0, new Uint8Array(0))];
  // Reads alternate between the legs, so each leg gets one.
  requests.push(submit(REQ_OP.READ, 8, BUFFER), submit(REQ_OP.READ, 8, BUFFER));
  advanceSeconds(600);
  expect(requests.map(({ errno }) => errno)).toEqual([-1, -1, -1, -1]);
  expect(mirror.isBroken).toBe(true);
  expect(states()).toEqual(['in-sync', 'in-sync']);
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
  expect(mirror.isBroken).toBe(false);
  expect(states()).toEqual(['in-sync', 'in-sync']);
  expect(events.slice(2)).toMatchObject([
    { kind: 'leg-in-sync', leg: 'leg0' },
    { kind: 'leg-in-sync', leg: 'leg1' },
  ]);
});

it('waits for a hung leg if the other leg is disconnected', () => {
  const { a, b, submit, advanceSeconds, states } = createFixture();
  a.fault = () => DISCONNECTED;
  b.stall();
  const requests = [submit(REQ_OP.READ, 0, BUFFER), submit(REQ_OP.WRITE, 0, BUFFER)];
  advanceSeconds(600);
  expect(states()).toEqual(['in-sync', 'in-sync']);
  b.release();
  advanceSeconds(5);
  expect(requests.map(({ errno }) => errno)).toEqual([0, 0]);
  expect(states()).toEqual(['failed', 'in-sync']);
});

it('ejects and reports a hung or disconnected leg of an idle mirror, with no region out of sync', () => {
  for (const isUnresponsive of [true, false]) {
    const { b, advanceSeconds, states, events, mirror } = createFixture();
    if (isUnresponsive) b.stall();
    else b.fault = () => DISCONNECTED;
    advanceSeconds(isUnresponsive ? 45 : 10);
    expect(states()).toEqual(['in-sync', 'failed']);
    const cause = isUnresponsive
      ? { code: 'timeout', timeoutMs: 30_000 }
      : { code: 'io-error', operation: 'read', errno: 'ENOTCONN' };
    expect(events).toMatchObject([{ kind: 'leg-failed', leg: 'leg1', cause, isKept: false }]);
    expect(mirror.legs[1]?.outOfSync.count).toBe(0);
  }
});

it('reports both legs of an idle mirror if both are disconnected', () => {
  const { a, b, advanceSeconds, states, events, mirror } = createFixture();
  a.fault = () => DISCONNECTED;
  b.fault = () => DISCONNECTED;
  advanceSeconds(60);
  expect(states()).toEqual(['in-sync', 'in-sync']);
  expect(mirror.isBroken).toBe(true);
  expect(events).toHaveLength(2);
});

it('sends no heartbeats to local legs', () => {
  const { a, advanceSeconds } = startFaultyFixture();
  advanceSeconds(1);
  a.recorded = [];
  advanceSeconds(600);
  expect(a.recorded).toEqual([]);
});
