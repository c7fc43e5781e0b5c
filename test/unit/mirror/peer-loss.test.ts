// Tests `--on-peer-loss wait-for-fence`. When the mirror loses a shared leg (one from which another
// host could start the mirror), it suspends client I/O and superblock updates. I/O resumes when the
// leg returns, or when the leg is abandoned because its host is confirmed as fenced.
//
// `MirrorFixture` runs the mirror on in-memory legs. Its `read` and `write` return the errno, or -1
// while the request is pending.
//
// To fence a host means to make sure that it can no longer write to the mirror. `abandonLegs` gives
// that confirmation. `completedErrnos` lists the results of all reads and writes that have
// completed, and `start([0])` restarts the mirror with leg 0 alone.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { failLeg, reAddLeg, waitForCommit } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { MirrorFixture } from './mirror-fixture.ts';

/** Starts a mirror in which all legs except leg 0 are shared, and completes one write. */
function createFixture(legs = 2): MirrorFixture {
  const fixture = new MirrorFixture(8, { legs });
  fixture.mirrorOptions = { onPeerLoss: 'wait-for-fence', isShared: (leg) => leg !== 'leg0' };
  fixture.start();
  expect(fixture.write(1)).toBe(0);
  return fixture;
}

/** Makes every later write to the leg, whether of data or metadata, fail with EIO. */
function failLegWrites(fixture: MirrorFixture, leg: number): void {
  at(fixture.legs, leg).failureRule = { op: REQ_OP.WRITE, area: 'anywhere' };
}

/**
 * Re-adds a leg with a bitmap resync and runs the loop. Unless `clearsFault` is false, first lets
 * writes to the leg succeed again. Returns a live array of the errnos passed to the callback.
 */
function reAdd(fixture: MirrorFixture, leg: number, clearsFault = true): readonly number[] {
  const errnos: number[] = [];
  const device = at(fixture.legs, leg);
  if (clearsFault) device.failureRule = null;
  reAddLeg(fixture.mirror, at(fixture.mirror.legs, leg), device, true, (errno) =>
    errnos.push(errno),
  );
  fixture.drain();
  return errnos;
}

/** Returns the comma-separated names of the lost legs for which I/O is suspended. */
const formatAwaitedLegs = ({ mirror }: MirrorFixture): string =>
  mirror.peerLossGate.awaitedLegs.map(({ name }) => name).join();
/** Counts the superblock writes to a leg since the test last reset `fixture.submitted`. */
const countSuperblockWrites = ({ submitted }: MirrorFixture, legIndex: number): number =>
  submitted.filter(
    ({ leg, op, area }) => leg === legIndex && op === REQ_OP.WRITE && area === 'superblock',
  ).length;

it('completes no request and writes no superblock until the lost leg is abandoned', () => {
  const fixture = createFixture();
  failLegWrites(fixture, 1);
  fixture.submitted = [];
  expect(fixture.write(1)).toBe(-1);
  expect(fixture.write(2)).toBe(-1);
  expect(fixture.read(3)).toBe(-1);
  fixture.advanceTime(60_000);
  expect(formatAwaitedLegs(fixture)).toBe('leg1');
  expect(countSuperblockWrites(fixture, 0)).toBe(0);
  expect(fixture.completedErrnos).toEqual([0]);
  fixture.mirror.peerLossGate.abandonLegs(fixture.mirror.peerLossGate.awaitedLegs);
  fixture.drain();
  expect(formatAwaitedLegs(fixture)).toBe('');
  expect(fixture.completedErrnos).toEqual([0, 0, 0, 0]);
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
  // Only the write from `createFixture` has completed.
  expect(fixture.completedErrnos).toEqual([0]);
  expect(countSuperblockWrites(fixture, 0)).toBe(0);

  fixture.mirror.peerLossGate.abandonLegs([at(fixture.mirror.legs, 2)]);
  fixture.drain();
  expect(fixture.completedErrnos).toEqual([0, 0]);
});

it('resumes I/O only when every lost leg has been re-added successfully', () => {
  const fixture = createFixture(3);
  for (const leg of [1, 2]) failLegWrites(fixture, leg);
  expect(fixture.write(1, 7)).toBe(-1);
  fixture.submitted = [];
  expect(reAdd(fixture, 1)).toEqual([0]);
  expect(formatAwaitedLegs(fixture)).toBe('leg2');
  expect(reAdd(fixture, 2, false)).toEqual([ERRNO.EIO]);
  expect(countSuperblockWrites(fixture, 0)).toBe(0);
  expect(reAdd(fixture, 2)).toEqual([0]);
  expect(fixture.completedErrnos).toEqual([0, 0]);
  fixture.advanceTime(1000);
  expect(fixture.states()).toBe('in-sync in-sync in-sync');
});

it('starts suspended if a shared leg is missing, and on a stop fails requests without writing a superblock', () => {
  const fixture = createFixture();
  fixture.submitted = [];
  fixture.start([0]);
  const errnos: number[] = [];
  waitForCommit(fixture.mirror, (errno) => errnos.push(errno));
  expect(fixture.write(1)).toBe(-1);
  expect(errnos).toEqual([ERRNO.EIO]);
  fixture.mirror.stopWaitingForLegs();
  fixture.drain();
  expect(fixture.completedErrnos).toEqual([0, ERRNO.EIO]);
  expect(fixture.stop()).toBe(ERRNO.EIO);
  expect(fixture.completedErrnos).toHaveLength(2);
  expect(countSuperblockWrites(fixture, 0)).toBe(0);
});

it('does not commit a superblock update that a shared leg has missed', () => {
  const fixture = createFixture();
  const errnos: number[] = [];
  failLegWrites(fixture, 1);
  fixture.mirror.updateQueue.requestBackgroundUpdate({
    requiredVersion: 0,
    onCommitted: (errno) => errnos.push(errno),
  });
  fixture.drain();
  expect(formatAwaitedLegs(fixture)).toBe('leg1');
  expect(errnos).toEqual([]);
});

it('fails the suspended requests when another host takes over', () => {
  const fixture = createFixture();
  failLegWrites(fixture, 1);
  fixture.write(1);
  fixture.mirror.stopAfterTakeover(at(fixture.mirror.legs, 1));
  fixture.drain();
  expect(formatAwaitedLegs(fixture)).toBe('');
  expect(fixture.completedErrnos).toEqual([0, ERRNO.EIO]);
});

it('does not suspend I/O for a local leg or a manually failed leg', () => {
  const fixture = createFixture(3);
  failLegWrites(fixture, 0);
  failLeg(fixture.mirror, at(fixture.mirror.legs, 1), () => undefined);
  expect(fixture.write(1)).toBe(0);
  expect(fixture.states()).toBe('failed failed in-sync');
});
