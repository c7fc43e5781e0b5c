// Tests `probeOtherLegs`, which reads from the remaining legs before an operator fails or removes a
// leg, so that the operator cannot remove the only copy that still responds. The fixture is a
// mirror on in-memory devices, of which `a` is leg0 and `b` is leg1. The leg timeout is 30 seconds.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { probeOtherLegs } from '../../../core/mirror/legs/probe.ts';
import { ejectLegManually } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import {
  REGION_SECTORS,
  addBadSectors,
  startFaultyFixture,
  type FaultyFixture,
} from './faulty-fixture.ts';

/**
 * Probes the legs other than `leg`, asserts that the callback is not called synchronously, and runs
 * the loop. Returns a live array with one entry per callback, which lists the names of the
 * unresponsive legs. So `[]` means that the probe is pending, and `[[]]` that no needed leg is
 * unresponsive. A leg is not needed if a responding leg other than `leg` has all the data.
 */
function probe({ mirror }: FaultyFixture, leg: number): string[][] {
  const results: string[][] = [];
  probeOtherLegs(mirror, at(mirror.legs, leg), (unresponsive) =>
    results.push(unresponsive.map(({ name }) => name)),
  );
  expect(results).toEqual([]);
  runUntilIdle(mirror.loop);
  return results;
}

it('reports no leg if all respond', () => {
  expect(probe(startFaultyFixture(), 0)).toEqual([[]]);
});

it('reports a leg that times out, which is then ejected', () => {
  const fixture = startFaultyFixture();
  fixture.b.stall();
  const results = probe(fixture, 0);
  fixture.advanceSeconds(29);
  expect(results).toEqual([]);
  fixture.advanceSeconds(6);
  expect(results).toEqual([['leg1']]);
  expect(fixture.states()).toBe('in-sync failed');
});

it('reports a disconnected leg, which is ejected because the leg to be removed still responds', () => {
  const fixture = startFaultyFixture();
  fixture.b.fault = () => ERRNO.DISCONNECTED;
  expect(probe(fixture, 0)).toEqual([['leg1']]);
  expect(fixture.states()).toBe('in-sync failed');
});

it('does not wait for a hung leg if another leg has all the data, or if the hung leg is being removed', () => {
  const fixture = startFaultyFixture({ legs: 3 });
  fixture.b.stall();
  expect([0, 1].map((leg) => probe(fixture, leg))).toEqual([[[]], [[]]]);
  expect(fixture.states()).toBe('in-sync in-sync in-sync');
});

it('waits for a hung leg if the only responding leg has an unreadable region', () => {
  const fixture = startFaultyFixture({ legs: 3 });
  fixture.mirror.resync.pauseManually();
  addBadSectors(fixture.a, 5 * REGION_SECTORS);
  expect([
    fixture.read(5 * REGION_SECTORS),
    fixture.read(5 * REGION_SECTORS),
    fixture.read(5 * REGION_SECTORS),
  ]).toEqual([7, 7, 7]);
  fixture.b.stall();
  const results = probe(fixture, 2);
  expect(results).toEqual([]);
  fixture.advanceSeconds(35);
  expect(results).toEqual([['leg1']]);
});

it('records a read error of the probe, which makes the leg to be removed the last copy', () => {
  const fixture = startFaultyFixture();
  fixture.mirror.resync.pauseManually();
  fixture.b.fault = ({ op }) => (op === REQ_OP.READ ? ERRNO.EIO : ERRNO.OK);
  expect(probe(fixture, 0)).toEqual([[]]);
  expect(ejectLegManually(fixture.mirror, at(fixture.mirror.legs, 0))).toBe(false);
});

it('sends no probe for a failed leg or for the last in-sync leg', () => {
  const fixture = startFaultyFixture();
  expect(ejectLegManually(fixture.mirror, at(fixture.mirror.legs, 1))).toBe(true);
  runUntilIdle(fixture.mirror.loop);
  [fixture.a.recorded, fixture.b.recorded] = [[], []];
  expect([0, 1].map((leg) => probe(fixture, leg))).toEqual([[[]], [[]]]);
  expect(fixture.a.recorded).toEqual([]);
  expect(fixture.b.recorded).toEqual([]);
});
