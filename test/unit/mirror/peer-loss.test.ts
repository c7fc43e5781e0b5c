// --on-peer-loss wait-for-fence: clients are held while a leg is out that another host could start from.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { failLeg, reAddLeg, waitForCommit } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { NativeFixture } from './native-fixture.ts';

/** Leg 0 is this host's own. */
function createFixture(legs = 2): NativeFixture {
  const fixture = new NativeFixture(8, { legs });
  fixture.mirrorOptions = { onPeerLoss: 'wait-for-fence', isShared: (leg) => leg !== 'leg0' };
  fixture.start();
  expect(fixture.write(1)).toBe(0);
  return fixture;
}

function failLegWrites(fixture: NativeFixture, leg: number): void {
  at(fixture.legs, leg).failureRule = { op: REQ_OP.WRITE, area: 'anywhere' };
}

/** How the re-add was answered. */
function reAdd(fixture: NativeFixture, leg: number, clearsFault = true): readonly number[] {
  const errnos: number[] = [];
  const device = at(fixture.legs, leg);
  if (clearsFault) device.failureRule = null;
  reAddLeg(fixture.mirror, at(fixture.mirror.legs, leg), device, true, (errno) =>
    errnos.push(errno),
  );
  fixture.drain();
  return errnos;
}

const formatAwaitedLegs = ({ mirror }: NativeFixture): string =>
  mirror.peerLossGate.awaitedLegs.map(({ name }) => name).join();
const countSuperblockWrites = ({ submitted }: NativeFixture, legIndex: number): number =>
  submitted.filter(
    ({ leg, op, area }) => leg === legIndex && op === REQ_OP.WRITE && area === 'superblock',
  ).length;

it('answers no client and writes no superblock until the leg is given up', () => {
  const fixture = createFixture();
  failLegWrites(fixture, 1);
  fixture.submitted = [];
  expect([fixture.write(1), fixture.write(2), fixture.read(3)]).toEqual([-1, -1, -1]);
  fixture.advanceTime(60_000);
  expect([
    formatAwaitedLegs(fixture),
    countSuperblockWrites(fixture, 0),
    fixture.completedErrnos,
  ]).toEqual(['leg1', 0, [0]]);
  fixture.mirror.peerLossGate.abandonLegs(fixture.mirror.peerLossGate.awaitedLegs);
  fixture.drain();
  expect([formatAwaitedLegs(fixture), fixture.completedErrnos]).toEqual(['', [0, 0, 0, 0]]);
  fixture.start([0]);
  expect(fixture.write(1)).toBe(0);
});

it('keeps I/O suspended for the second lost leg when only the first is confirmed as fenced', () => {
  const fixture = createFixture(3);
  for (const leg of [1, 2]) failLegWrites(fixture, leg);
  expect(fixture.write(1)).toBe(-1);
  expect(formatAwaitedLegs(fixture)).toBe('leg1,leg2');
  fixture.submitted = [];

  fixture.mirror.peerLossGate.abandonLegs([at(fixture.mirror.legs, 1)]);
  fixture.drain();
  expect(formatAwaitedLegs(fixture)).toBe('leg2');
  // Only the write that `pair` made has completed.
  expect(fixture.completedErrnos).toEqual([0]);
  expect(countSuperblockWrites(fixture, 0)).toBe(0);

  fixture.mirror.peerLossGate.abandonLegs([at(fixture.mirror.legs, 2)]);
  fixture.drain();
  expect(fixture.completedErrnos).toEqual([0, 0]);
});

it('goes on when all legs are back, one after the other; not for one that fails again', () => {
  const fixture = createFixture(3);
  for (const leg of [1, 2]) failLegWrites(fixture, leg);
  expect(fixture.write(1, 7)).toBe(-1);
  fixture.submitted = [];
  expect([reAdd(fixture, 1), formatAwaitedLegs(fixture)]).toEqual([[0], 'leg2']);
  expect([reAdd(fixture, 2, false), countSuperblockWrites(fixture, 0)]).toEqual([[ERRNO.EIO], 0]);
  expect([reAdd(fixture, 2), fixture.completedErrnos]).toEqual([[0], [0, 0]]);
  fixture.advanceTime(1000);
  expect(fixture.states()).toBe('in-sync in-sync in-sync');
});

it('begins held without a leg that was in; a stop then ends all with errors, and writes no superblock', () => {
  const fixture = createFixture();
  fixture.submitted = [];
  fixture.start([0]);
  const errnos: number[] = [];
  waitForCommit(fixture.mirror, (errno) => errnos.push(errno));
  expect([fixture.write(1), errnos]).toEqual([-1, [ERRNO.EIO]]);
  fixture.mirror.stopWaitingForLegs();
  fixture.drain();
  expect([fixture.completedErrnos, fixture.stop()]).toEqual([[0, ERRNO.EIO], ERRNO.EIO]);
  expect(countSuperblockWrites(fixture, 0)).toBe(0);
});

it('does not count a superblock that the leg has missed', () => {
  const fixture = createFixture();
  const errnos: number[] = [];
  failLegWrites(fixture, 1);
  fixture.mirror.updateQueue.requestBackgroundUpdate({
    requiredVersion: 0,
    onCommitted: (errno) => errnos.push(errno),
  });
  fixture.drain();
  expect([formatAwaitedLegs(fixture), errnos]).toEqual(['leg1', []]);
});

it('ends with errors when another host has taken over', () => {
  const fixture = createFixture();
  failLegWrites(fixture, 1);
  fixture.write(1);
  fixture.mirror.stopAfterTakeover(at(fixture.mirror.legs, 1));
  fixture.drain();
  expect([formatAwaitedLegs(fixture), fixture.completedErrnos]).toEqual(['', [0, ERRNO.EIO]]);
});

it('waits neither for a leg of its own, nor for one that was failed by hand', () => {
  const fixture = createFixture(3);
  failLegWrites(fixture, 0);
  failLeg(fixture.mirror, at(fixture.mirror.legs, 1), () => undefined);
  expect([fixture.write(1), fixture.states()]).toEqual([0, 'failed failed in-sync']);
});
