// Invariant D2: nothing is acknowledged until a superblock update that lists every leg failure so
// far has reached all the legs that remain.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import type { MirrorSet } from '../../../core/mirror/mirror.ts';
import { at } from '../../sim/util/at.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { ask, setOn } from '../../support/fakes/mirror.ts';
import { NativeWorld } from './native-fixture.ts';

const PENDING = -1;

/** Fails leg 0 and starts an operation that depends on the failure. The errno starts as `PENDING`. */
type Start = (set: MirrorSet) => { readonly errno: number };

function requestAfterFailure(op: ReqOp, flags: number = REQ_FLAG.NONE): Start {
  return (set) => {
    set.legErrors.failLeg(at(set.legs, 0), 'write', ERRNO.EIO);
    return ask(set, op, { flags });
  };
}

const writeFua = requestAfterFailure(REQ_OP.WRITE, REQ_FLAG.FUA);
const failFirstLeg: Start = (set) => {
  const result = { errno: PENDING };
  failLeg(set, at(set.legs, 0), (errno) => (result.errno = errno));
  return result;
};

const WAITERS = [
  ['a write', requestAfterFailure(REQ_OP.WRITE)],
  ['a FUA write', writeFua],
  ['a flush', requestAfterFailure(REQ_OP.FLUSH)],
  ['a read', requestAfterFailure(REQ_OP.READ)],
  ['an operator command', failFirstLeg],
] as const;

describe('a superblock update that records one leg failure and fails on a second leg', () => {
  /** Fails leg 0. Leg 1 rejects the update, and leg 2 stores that update but delays the next one. */
  function failTwoLegs(start: Start) {
    const world = new NativeWorld(16, { legs: 3 });
    expect(world.write(0)).toBe(ERRNO.OK);
    const survivor = at(world.legs, 2);
    at(world.legs, 0).fails = { op: REQ_OP.WRITE, place: 'anywhere' };
    at(world.legs, 1).fails = { op: REQ_OP.WRITE, place: 'superblock' };
    const submit = survivor.submit.bind(survivor);
    survivor.submit = (bio) => {
      if (at(world.set.legs, 1).state === 'failed') survivor.holds = 'superblock';
      submit(bio);
    };
    const result = start(world.set);
    world.settle();
    const resume = (): void => {
      survivor.submit = submit;
      survivor.holds = null;
      for (const bio of survivor.held.splice(0)) submit(bio);
      world.settle();
    };
    return { world, survivor, result, resume };
  }

  it.each(WAITERS)('delays %s until the second failure is durable', (_, start) => {
    const { world, result, resume } = failTwoLegs(start);
    expect(world.states()).toBe('failed failed in-sync');
    expect(result.errno).toBe(PENDING);
    resume();
    expect(result.errno).toBe(ERRNO.OK);
  });

  it.each(WAITERS)('fails %s if the second failure cannot be recorded', (_, start) => {
    const { survivor, result, resume } = failTwoLegs(start);
    survivor.fails = { op: REQ_OP.WRITE, place: 'superblock' };
    resume();
    expect(result.errno).toBe(ERRNO.EIO);
  });

  it('leads to a split-brain refusal if the failed legs are activated after the acknowledgment', () => {
    const { world, result, resume } = failTwoLegs(writeFua);
    if (result.errno === PENDING) resume();
    expect(result.errno).toBe(ERRNO.OK);
    const rebooted = new NativeWorld(16, { legs: 3 });
    rebooted.stop();
    for (const [i, leg] of rebooted.legs.entries()) {
      rebooted.putBack(leg, world.image(at(world.legs, i)));
    }
    rebooted.start([0, 1]);
    expect(rebooted.write(1)).toBe(ERRNO.OK);
    rebooted.stop();
    expect(() => rebooted.start()).toThrow(/split brain/);
  });
});

describe('a second leg failure during an update of the mirror state file', () => {
  it.each(WAITERS)('delays %s until the second failure is durable', (_, start) => {
    const loop = createManualLoop();
    const legs = ['a', 'b', 'c'].map((name) => new MemoryDevice({ loop, sectors: 1024, name }));
    const updates: ((errno: number) => void)[] = [];
    const record = (_state: MirrorRecord, done: (errno: number) => void): void => {
      updates.push(done);
    };
    const completeUpdate = (): void => {
      updates.shift()?.(ERRNO.OK);
      runUntilIdle(loop);
    };
    const set = setOn(legs, { recorder: { record } });
    set.start();
    ask(set, REQ_OP.WRITE);
    while (updates.length > 0) completeUpdate();

    const result = start(set);
    runUntilIdle(loop);
    set.legErrors.failLeg(at(set.legs, 1), 'write', ERRNO.EIO);
    completeUpdate();
    expect(result.errno).toBe(PENDING);
    completeUpdate();
    expect(result.errno).toBe(ERRNO.OK);
  });
});
