// Tests invariant D2 (core/mirror/invariants.md): after a leg fails, nothing is acknowledged until
// a superblock update that lists every leg failure so far has reached all the remaining legs. Each
// test makes a second leg fail while the update for the first failure is in flight.
//
// An update is one version of the superblock. If the legs have no metadata, the superblock is kept
// in a separate mirror state file. The last group of tests imitates that file with a fake store. A
// split brain means that two sets of legs were written independently.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { at } from '../../sim/util/at.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { submitToMirror, createMirror } from '../../support/fakes/mirror.ts';
import { pickFailureErrno } from '../../support/disk-errnos.ts';
import { MirrorFixture } from './mirror-fixture.ts';

const PENDING = -1;

/** Fails leg 0 and starts an operation that depends on the failure. The errno starts as `PENDING`. */
type Start = (mirror: MirrorDevice) => { readonly errno: number };

/** Returns a `Start` that fails leg 0 with a write error and then submits a client request. */
function requestAfterFailure(op: ReqOp, flags: number = REQ_FLAG.NONE): Start {
  return (mirror) => {
    mirror.legErrors.handleMetadataError(at(mirror.legs, 0), ERRNO.EIO);
    return submitToMirror(mirror, op, { flags });
  };
}

const writeFua = requestAfterFailure(REQ_OP.WRITE, REQ_FLAG.FUA);
/** Fails leg 0 as an operator command does. */
const failFirstLeg: Start = (mirror) => {
  const result = { errno: PENDING };
  failLeg(mirror, at(mirror.legs, 0), (errno) => (result.errno = errno));
  return result;
};

/** The operations that must wait for the superblock update. */
const WAITERS = [
  ['a write', requestAfterFailure(REQ_OP.WRITE)],
  ['a FUA write', writeFua],
  ['a flush', requestAfterFailure(REQ_OP.FLUSH)],
  ['a read', requestAfterFailure(REQ_OP.READ)],
  ['an operator command', failFirstLeg],
] as const;

describe('a superblock update that records one leg failure and fails on a second leg', () => {
  /**
   * Calls `start`, which fails leg 0 of three. Leg 1 rejects the resulting superblock update, and
   * so fails too. Leg 2, the survivor, stores that update but delays the next one until the test
   * calls `resume`. `result` is the live result of the operation that `start` submitted.
   */
  function failTwoLegs(start: Start) {
    const fixture = new MirrorFixture(16, { legs: 3 });
    expect(fixture.write(0)).toBe(ERRNO.OK);
    const survivor = at(fixture.legs, 2);
    at(fixture.legs, 0).failureRule = { op: REQ_OP.WRITE, area: 'anywhere' };
    at(fixture.legs, 1).failureRule = { op: REQ_OP.WRITE, area: 'superblock' };
    const submit = survivor.submit.bind(survivor);
    survivor.submit = (bio) => {
      if (at(fixture.mirror.legs, 1).state === 'failed') survivor.heldArea = 'superblock';
      submit(bio);
    };
    const result = start(fixture.mirror);
    fixture.drain();
    const resume = (): void => {
      survivor.submit = submit;
      survivor.heldArea = null;
      for (const bio of survivor.held.splice(0)) submit(bio);
      fixture.drain();
    };
    return { fixture, survivor, result, resume };
  }

  it.each(WAITERS)('delays %s until the second failure is durable', (_, start) => {
    const { fixture, result, resume } = failTwoLegs(start);
    expect(fixture.states()).toBe('failed failed in-sync');
    expect(result.errno).toBe(PENDING);
    resume();
    expect(result.errno).toBe(ERRNO.OK);
  });

  it.each(WAITERS)('fails %s if the second failure cannot be recorded', (_, start) => {
    const { survivor, result, resume } = failTwoLegs(start);
    survivor.failureRule = { op: REQ_OP.WRITE, area: 'superblock' };
    resume();
    expect(result.errno).toBe(ERRNO[pickFailureErrno()]);
  });

  it('leads to a split-brain refusal if the failed legs are activated after the acknowledgment', () => {
    const { fixture, result, resume } = failTwoLegs(writeFua);
    if (result.errno === PENDING) resume();
    expect(result.errno).toBe(ERRNO.OK);
    const rebooted = new MirrorFixture(16, { legs: 3 });
    rebooted.stop();
    for (const [i, leg] of rebooted.legs.entries()) {
      rebooted.restoreImage(leg, fixture.readImage(at(fixture.legs, i)));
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
    mirror.legErrors.handleMetadataError(at(mirror.legs, 1), ERRNO.EIO);
    completeUpdate();
    expect(result.errno).toBe(PENDING);
    completeUpdate();
    expect(result.errno).toBe(ERRNO.OK);
  });
});
