// Two legs in trouble at once: what still ends, what counts as a copy, and how soon.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { escapeWord } from '../../../core/dm/args.ts';
import { readdLeg } from '../../../core/mirror/legs/membership.ts';
import type { MirrorOptions } from '../../../core/mirror/options.ts';
import type { MirrorSet } from '../../../core/mirror/mirror.ts';
import { kernelStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { ask, membersOn, setOn } from '../../support/fakes/mirror.ts';

const REGION = 64;
const loop = createManualLoop();
const clock = new ManualClock();

const makeLegs = (sectors: number, ...names: readonly string[]): readonly MemoryDevice[] =>
  names.map((name) => new MemoryDevice({ loop, sectors, name }));

function startOn(legs: readonly MemoryDevice[], options: Partial<MirrorOptions> = {}): MirrorSet {
  const set = setOn(legs, { clock, readPolicy: { kind: 'prefer', leg: 0 }, ...options });
  set.start();
  runUntilIdle(loop);
  return set;
}

function pass(seconds: number): void {
  for (let i = 0; i < seconds; i += 1) {
    clock.advance(1000);
    runUntilIdle(loop);
  }
}

const statesOf = ({ legs }: MirrorSet): string => legs.map(({ state }) => state).join(' ');

/** Fails the next bio of this kind, and no other. */
function failOnce(device: MemoryDevice, op: ReqOp): void {
  let isLeft = true;
  device.fault = (bio) => {
    if (bio.op !== op || !isLeft) return ERRNO.OK;
    isLeft = false;
    return ERRNO.EIO;
  };
}

it.each([
  ['a FLUSH', REQ_OP.FLUSH, REQ_FLAG.NONE],
  ['a write with FUA', REQ_OP.WRITE, REQ_FLAG.FUA],
])('%s ends that one leg fails and the other never answers', (_, op, flags) => {
  const legs = makeLegs(1024, 'a', 'b');
  const set = startOn(legs);
  failOnce(at(legs, 0), op);
  at(legs, 1).hold();
  const request = ask(set, op, { flags });
  // The silent one is the better of the two, if it comes back: it is given more time than usual.
  pass(60);
  expect([request.errno, statesOf(set)]).toEqual([-1, 'in-sync in-sync']);
  pass(90);
  expect([request.errno, statesOf(set)]).toEqual([ERRNO.EIO, 'in-sync failed']);
  expect(ask(set, REQ_OP.READ, { sector: 100 }).errno).toBe(0);
});

it('a leg that lacks little is a copy long before a new one is filled', () => {
  const legs = makeLegs(512 * REGION, 'a', 'b', 'new');
  const [b, spare] = [at(legs, 1), at(legs, 2)];
  spare.hold();
  const set = startOn(legs, { legs: membersOn(legs, ['in-sync', 'in-sync', 'resyncing']) });
  failOnce(b, REQ_OP.WRITE);
  ask(set, REQ_OP.WRITE, { sector: 300 * REGION });
  // The new one takes a few requests a second from now on.
  const step = (): void => {
    spare.release(4);
    runUntilIdle(loop);
    pass(1);
  };
  for (let i = 0; i < 5; i += 1) step();
  expect(statesOf(set)).toBe('in-sync failed resyncing');
  readdLeg(set, at(set.legs, 1), b, true, () => undefined);
  runUntilIdle(loop);
  for (let i = 0; i < 20; i += 1) step();
  expect(statesOf(set)).toBe('in-sync in-sync resyncing');
  expect(at(set.legs, 2).outOfSync.count).toBeGreaterThan(256);
});

it('a scrub that the end of the set cuts short goes on where it has looked at everything', () => {
  const regionSectors = 8192;
  const legs = makeLegs(10 * regionSectors, 'a', 'b');
  const b = at(legs, 1);
  for (let region = 1; region <= 10; region += 1) b.bytes[(region * regionSectors - 1) * 512] = 9;
  const first = startOn(legs, { regionSectors });
  b.hold();
  expect(first.scrub.begin('none', true)).toBeNull();
  runUntilIdle(loop);
  const places: ReturnType<typeof first.scrub.place>[] = [];
  first.lifecycle.stop(() => places.push(first.scrub.place()));
  runUntilIdle(loop);
  b.release();
  runUntilIdle(loop);
  expect(places).toEqual([expect.anything()]);
  const next = startOn(legs, { regionSectors, scrubPlace: at(places, 0) });
  expect(next.scrub.begin('none', false)).toBeNull();
  pass(20);
  expect(next.scrub.status()).toMatchObject({ state: 'done', mismatchedSectors: 10 });
});

it('the letter of a leg is its worst error, and its name is one word', () => {
  const legs = makeLegs(1024, '/leg 0', '/leg 1');
  const set = startOn(legs);
  failOnce(at(legs, 1), REQ_OP.WRITE);
  ask(set, REQ_OP.WRITE);
  at(set.legs, 1).noteError('read', ERRNO.EIO);
  expect(kernelStatus(set, escapeWord)).toBe('2 /leg\\ 0 /leg\\ 1 15/16 1 AD 1 core');
});
