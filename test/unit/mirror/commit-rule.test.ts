// Invariant D2: nothing is acknowledged until a superblock update that lists every leg failure so
// far has reached all the legs that remain.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { at } from '../../sim/util/at.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { submitToMirror, createMirror } from '../../support/fakes/mirror.ts';
import { NativeFixture } from './native-fixture.ts';

const PENDING = -1;

/** Fails leg 0 and starts an operation that depends on the failure. The errno starts as `PENDING`. */
type Start = (mirror: MirrorDevice) => { readonly errno: number };

function requestAfterFailure(op: ReqOp, flags: number = REQ_FLAG.NONE): Start {
  return (mirror) => {
    mirror.legErrors.failLeg(at(mirror.legs, 0), 'write', ERRNO.EIO);
    return submitToMirror(mirror, op, { flags });
  };
}

const writeFua = requestAfterFailure(REQ_OP.WRITE, REQ_FLAG.FUA);
const failFirstLeg: Start = (mirror) => {
  const result = { errno: PENDING };
  failLeg(mirror, at(mirror.legs, 0), (errno) => (result.errno = errno));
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
    const world = new NativeFixture(16, { legs: 3 });
    expect(world.write(0)).toBe(ERRNO.OK);
    const survivor = at(world.legs, 2);
    at(world.legs, 0).failureRule = { op: REQ_OP.WRITE, area: 'anywhere' };
    at(world.legs, 1).failureRule = { op: REQ_OP.WRITE, area: 'superblock' };
    const submit = survivor.submit.bind(survivor);
    survivor.submit = (bio) => {
      if (at(world.mirror.legs, 1).state === 'failed') survivor.heldArea = 'superblock';
      submit(bio);
    };
    const result = start(world.mirror);
    world.drain();
    const resume = (): void => {
      survivor.submit = submit;
      survivor.heldArea = null;
      for (const bio of survivor.held.splice(0)) submit(bio);
      world.drain();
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
    survivor.failureRule = { op: REQ_OP.WRITE, area: 'superblock' };
    resume();
    expect(result.errno).toBe(ERRNO.EIO);
  });

  it('leads to a split-brain refusal if the failed legs are activated after the acknowledgment', () => {
    const { world, result, resume } = failTwoLegs(writeFua);
    if (result.errno === PENDING) resume();
    expect(result.errno).toBe(ERRNO.OK);
    const rebooted = new NativeFixture(16, { legs: 3 });
    rebooted.stop();
    for (const [i, leg] of rebooted.legs.entries()) {
      rebooted.restoreImage(leg, world.readImage(at(world.legs, i)));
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
    const commit = (_state: SuperblockUpdate, done: (errno: number) => void): void => {
      updates.push(done);
    };
    const completeUpdate = (): void => {
      updates.shift()?.(ERRNO.OK);
      runUntilIdle(loop);
    };
    const mirror = createMirror(legs, { superblockStore: { commit } });
    mirror.start();
    submitToMirror(mirror, REQ_OP.WRITE);
    while (updates.length > 0) completeUpdate();

    const result = start(mirror);
    runUntilIdle(loop);
    mirror.legErrors.failLeg(at(mirror.legs, 1), 'write', ERRNO.EIO);
    completeUpdate();
    expect(result.errno).toBe(PENDING);
    completeUpdate();
    expect(result.errno).toBe(ERRNO.OK);
  });
});
