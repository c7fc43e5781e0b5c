// Before an operator takes a leg out those who stay are asked whether they are there.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { askOthers } from '../../../core/mirror/legs/probe.ts';
import { failLegByHand } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { REGION, spoil, startBadWorld, type BadWorld } from './faulty-fixture.ts';

/** Who is silent, as it is told; nothing yet: it is waited for. */
function ask({ set }: BadWorld, leg: number): string[][] {
  const told: string[][] = [];
  askOthers(set, at(set.legs, leg), (silent) => told.push(silent.map(({ name }) => name)));
  expect(told).toEqual([]);
  runUntilIdle(set.loop);
  return told;
}

it('nobody is silent where all answer', () => {
  expect(ask(startBadWorld(), 0)).toEqual([[]]);
});

it('one that does not answer in time is, and is out', () => {
  const made = startBadWorld();
  made.b.hold();
  const told = ask(made, 0);
  made.pass(29);
  expect(told).toEqual([]);
  made.pass(6);
  expect([told, made.states()]).toEqual([[['leg1']], 'in-sync failed']);
});

it('one whose server is gone is, and is out: the leg that is asked for has answered', () => {
  const made = startBadWorld();
  made.b.fault = () => ERRNO.ENOTCONN;
  expect([ask(made, 0), made.states()]).toEqual([[['leg1']], 'in-sync failed']);
});

it('it is not waited for where another one has all, nor where it is the one to go', () => {
  const made = startBadWorld({ legs: 3 });
  made.b.hold();
  expect([ask(made, 0), ask(made, 1), made.states()]).toEqual([
    [[]],
    [[]],
    'in-sync in-sync in-sync',
  ]);
});

it('one that has only a part does not stand for one that is silent', () => {
  const made = startBadWorld({ legs: 3 });
  made.set.resync.hold();
  spoil(made.a, 5 * REGION);
  expect([made.read(5 * REGION), made.read(5 * REGION), made.read(5 * REGION)]).toEqual([7, 7, 7]);
  made.b.hold();
  const told = ask(made, 2);
  expect(told).toEqual([]);
  made.pass(35);
  expect(told).toEqual([['leg1']]);
});

it('one that answers with an error is marked: then the leg is the last copy', () => {
  const made = startBadWorld();
  made.set.resync.hold();
  made.b.fault = ({ op }) => (op === REQ_OP.READ ? ERRNO.EIO : ERRNO.OK);
  expect(ask(made, 0)).toEqual([[]]);
  expect(failLegByHand(made.set, at(made.set.legs, 0))).toBe(false);
});

it('of a leg that is out, or the last one, nobody is asked', () => {
  const made = startBadWorld();
  expect(failLegByHand(made.set, at(made.set.legs, 1))).toBe(true);
  runUntilIdle(made.set.loop);
  [made.a.seen, made.b.seen] = [[], []];
  expect([ask(made, 0), ask(made, 1), made.a.seen, made.b.seen]).toEqual([[[]], [[]], [], []]);
});
