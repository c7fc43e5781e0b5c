// Before an operator takes a leg out those who stay are asked whether they are there.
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

/** Who is silent, as it is told; nothing yet: it is waited for. */
function probe({ mirror }: FaultyFixture, leg: number): string[][] {
  const results: string[][] = [];
  probeOtherLegs(mirror, at(mirror.legs, leg), (unresponsive) =>
    results.push(unresponsive.map(({ name }) => name)),
  );
  expect(results).toEqual([]);
  runUntilIdle(mirror.loop);
  return results;
}

it('nobody is silent where all answer', () => {
  expect(probe(startFaultyFixture(), 0)).toEqual([[]]);
});

it('one that does not answer in time is, and is out', () => {
  const fixture = startFaultyFixture();
  fixture.b.stall();
  const results = probe(fixture, 0);
  fixture.advanceSeconds(29);
  expect(results).toEqual([]);
  fixture.advanceSeconds(6);
  expect([results, fixture.states()]).toEqual([[['leg1']], 'in-sync failed']);
});

it('one whose server is gone is, and is out: the leg that is asked for has answered', () => {
  const fixture = startFaultyFixture();
  fixture.b.fault = () => ERRNO.ENOTCONN;
  expect([probe(fixture, 0), fixture.states()]).toEqual([[['leg1']], 'in-sync failed']);
});

it('it is not waited for where another one has all, nor where it is the one to go', () => {
  const fixture = startFaultyFixture({ legs: 3 });
  fixture.b.stall();
  expect([probe(fixture, 0), probe(fixture, 1), fixture.states()]).toEqual([
    [[]],
    [[]],
    'in-sync in-sync in-sync',
  ]);
});

it('one that has only a part does not stand for one that is silent', () => {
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

it('one that answers with an error is marked: then the leg is the last copy', () => {
  const fixture = startFaultyFixture();
  fixture.mirror.resync.pauseManually();
  fixture.b.fault = ({ op }) => (op === REQ_OP.READ ? ERRNO.EIO : ERRNO.OK);
  expect(probe(fixture, 0)).toEqual([[]]);
  expect(ejectLegManually(fixture.mirror, at(fixture.mirror.legs, 0))).toBe(false);
});

it('of a leg that is out, or the last one, nobody is asked', () => {
  const fixture = startFaultyFixture();
  expect(ejectLegManually(fixture.mirror, at(fixture.mirror.legs, 1))).toBe(true);
  runUntilIdle(fixture.mirror.loop);
  [fixture.a.recorded, fixture.b.recorded] = [[], []];
  expect([probe(fixture, 0), probe(fixture, 1), fixture.a.recorded, fixture.b.recorded]).toEqual([
    [[]],
    [[]],
    [],
    [],
  ]);
});
