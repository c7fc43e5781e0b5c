// Legs on other machines that are silent, or gone: who is waited for, who is out, who is told.
import { ERRNO } from '../../../core/base/errno.ts';
import type { DistantDevice } from '../../../core/block/device.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { startBadWorld } from './faulty-fixture.ts';

const { ENOTCONN, ETIMEDOUT } = ERRNO;
const BUFFER = new Uint8Array(512);

/** The device of a server: given up, it ends what it holds, and is out of reach. */
class Server implements DistantDevice {
  isWaitedFor = false;
  isGivenUp = false;
  private readonly device: MemoryDevice;

  constructor(device: MemoryDevice) {
    this.device = device;
    Object.assign(device, { distant: this });
  }

  giveUp(): void {
    this.isGivenUp = true;
    this.device.giveBack(ETIMEDOUT);
    this.device.fault = () => ENOTCONN;
  }
}

function makeWorld() {
  const servers: Server[] = [];
  const world = startBadWorld({ prepare: (device) => servers.push(new Server(device)) });
  world.pass(1);
  world.events.length = 0;
  const states = (): readonly string[] => world.set.legs.map(({ shownState: state }) => state);
  return { ...world, servers, states };
}

it('when both are silent clients wait, and go on as if nothing had been', () => {
  const { a, b, submit, pass, states, set, events, servers } = makeWorld();
  // Else their devices end requests by themselves, after a time-out.
  expect(servers.map(({ isWaitedFor }) => isWaitedFor)).toEqual([true, true]);
  a.hold();
  b.hold();
  const ends = [submit(REQ_OP.WRITE, 0, BUFFER), submit(REQ_OP.FLUSH, 0, new Uint8Array(0))];
  // One of each leg.
  ends.push(submit(REQ_OP.READ, 8, BUFFER), submit(REQ_OP.READ, 8, BUFFER));
  pass(600);
  expect(ends.map(({ errno }) => errno)).toEqual([-1, -1, -1, -1]);
  expect([set.isBroken, states()]).toEqual([true, ['in-sync', 'in-sync']]);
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
  pass(10);
  expect(ends.map(({ errno }) => errno)).toEqual([0, 0, 0, 0]);
  expect([set.isBroken, states()]).toEqual([false, ['in-sync', 'in-sync']]);
  expect(events.slice(2)).toMatchObject([
    { kind: 'leg-in-sync', leg: 'leg0' },
    { kind: 'leg-in-sync', leg: 'leg1' },
  ]);
});

it('a silent one is waited for when the other is out of reach', () => {
  const { a, b, submit, pass, states } = makeWorld();
  a.fault = () => ENOTCONN;
  b.hold();
  const ends = [submit(REQ_OP.READ, 0, BUFFER), submit(REQ_OP.WRITE, 0, BUFFER)];
  pass(600);
  expect(states()).toEqual(['in-sync', 'in-sync']);
  b.release();
  pass(5);
  expect([ends.map(({ errno }) => errno), states()]).toEqual([
    [0, 0],
    ['failed', 'in-sync'],
  ]);
});

it('of an idle mirror one that is silent, or gone, is out in some seconds, and told of; it has missed nothing', () => {
  for (const isSilent of [true, false]) {
    const { b, pass, states, events, set } = makeWorld();
    if (isSilent) b.hold();
    else b.fault = () => ENOTCONN;
    pass(isSilent ? 45 : 10);
    expect(states()).toEqual(['in-sync', 'failed']);
    const cause = isSilent
      ? { code: 'timeout', timeoutMs: 30_000 }
      : { code: 'io-error', operation: 'read', errno: 'ENOTCONN' };
    expect(events).toMatchObject([{ kind: 'leg-failed', leg: 'leg1', cause, isKept: false }]);
    expect(set.legs[1]?.outOfSync.count).toBe(0);
  }
});

it('of an idle mirror both are told of when both are gone', () => {
  const { a, b, pass, states, events, set } = makeWorld();
  a.fault = () => ENOTCONN;
  b.fault = () => ENOTCONN;
  pass(60);
  expect([states(), set.isBroken, events.length]).toEqual([['in-sync', 'in-sync'], true, 2]);
});

it('a mirror of files asks nobody', () => {
  const { a, pass } = startBadWorld();
  pass(1);
  a.seen = [];
  pass(600);
  expect(a.seen).toEqual([]);
});
