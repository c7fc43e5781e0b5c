// Legs that come and go: what is on record, and what people are told.
import { ERRNO } from '../../../core/base/errno.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import {
  addLeg,
  failLeg,
  failLegByHand,
  leaveDeleted,
  removeLeg,
} from '../../../core/mirror/legs/membership.ts';
import { mirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { setOn } from '../../support/fakes/mirror.ts';

const SECTORS = 1024;
const RETRY_MS = 30_000;

interface Kept {
  readonly records: MirrorRecord[];
  readonly events: string[];
  /** Of each attempt to record; 0: it is durable. */
  errno: number;
}

/** A set of two members in memory, `a` and `b`, whose record is a list. */
function recordedSet() {
  const kept: Kept = { records: [], events: [], errno: 0 };
  const loop = createManualLoop();
  const clock = new ManualClock();
  const devices = ['a', 'b'].map((name) => new MemoryDevice({ loop, sectors: SECTORS, name }));
  const set = setOn(devices, {
    clock,
    recorder: {
      record: (record, done) => {
        const { errno } = kept;
        if (errno === 0) kept.records.push(record);
        loop.defer({ complete: () => done(errno) });
      },
    },
    onEvent: ({ kind }) => kept.events.push(kind),
  });
  set.start();
  runUntilIdle(loop);
  return { set, loop, clock, kept };
}

// A new member is called in sync only when that is on record: who is told so may take the other legs away. (That it is
// never told of one that has failed meanwhile is seen by the simulator's operator.)
it('a new member is told of when there is room for the record again, though nobody writes', () => {
  const { set, loop, clock, kept } = recordedSet();
  set.resync.hold();
  const device = new MemoryDevice({ loop, sectors: SECTORS });
  const options = { name: 'c', startSector: 0, device, writeMostly: false, replaces: null };
  const leg = addLeg(set, options, () => undefined);
  runUntilIdle(loop);
  // It has got everything, and no record can be written any more.
  kept.errno = ERRNO.ENOSPC;
  kept.events.splice(0);
  set.resync.hurry();
  runUntilIdle(loop);
  expect(leg.state).toBe('in-sync');
  const later = (): void => {
    clock.advance(RETRY_MS);
    runUntilIdle(loop);
  };
  for (let i = 0; i < 3; i += 1) {
    const { state, legs } = mirrorStatus(set);
    expect([kept.events, state, legs[2]?.state]).toEqual([[], 'resyncing', 'resyncing']);
    later();
  }
  kept.errno = 0;
  later();
  expect(kept.events).toEqual(['leg-in-sync', 'resync-finished']);
  expect(mirrorStatus(set).state).toBe('in-sync');
  expect(kept.records.at(-1)?.legs.map(({ state }) => state)).toEqual(Array(3).fill('in-sync'));
});

// What an operator has taken out stays out over a crash: the very record that says that a leg is out
// must say by whom, for the next one may never be written.
it.each([
  ['failed', failLeg, 'leg-failed'],
  ['removed', removeLeg, 'leg-removed'],
])(
  'a leg that is %s by hand is out for just that reason, in each record and event',
  (_, change, told) => {
    const { set, loop, kept } = recordedSet();
    const ends: number[] = [];
    expect(change(set, at(set.legs, 1), (errno) => ends.push(errno))).toBe(true);
    runUntilIdle(loop);
    expect([ends, kept.events]).toEqual([[0], [told]]);
    const out = kept.records.flatMap(({ legs }) => legs.filter(({ state }) => state === 'failed'));
    expect(out.length).toBeGreaterThan(0);
    expect(out.map(({ failedByHand }) => failedByHand)).toEqual(out.map(() => true));
  },
);

it('a leg that may not be failed is not marked', () => {
  const { set, loop } = recordedSet();
  expect(failLeg(set, at(set.legs, 0), () => undefined)).toBe(true);
  runUntilIdle(loop);
  expect(failLeg(set, at(set.legs, 1), () => undefined)).toBe(false);
  runUntilIdle(loop);
  expect(set.legs.map(({ failedByHand }) => failedByHand)).toEqual([true, false]);
});

it('a leg that was out before is as it was when nobody could record that it is to stay out', () => {
  const { set, loop, kept } = recordedSet();
  const leg = at(set.legs, 1);
  set.expel(leg, { code: 'unreachable' });
  runUntilIdle(loop);
  kept.errno = ERRNO.ENOSPC;
  const ends: number[] = [];
  const fail = (): void => {
    expect(failLeg(set, leg, (errno) => ends.push(errno))).toBe(true);
    runUntilIdle(loop);
  };
  fail();
  expect([leg.failedByHand, leg.reason]).toEqual([false, { code: 'unreachable' }]);
  kept.errno = 0;
  fail();
  expect([leg.failedByHand, leg.reason]).toEqual([
    true,
    { code: 'kept-out-manually', previous: { code: 'unreachable' } },
  ]);
  expect(ends).toEqual([ERRNO.ENOSPC, 0]);
});

// Out, and a stranger, where others hold all; else it stays, and is told once.
it.each([false, true])('a leg whose file was deleted; out by hand before: %s', (isOut) => {
  const { set, loop, kept } = recordedSet();
  const [first, last] = [at(set.legs, 0), at(set.legs, 1)];
  if (isOut) failLegByHand(set, first);
  expect(leaveDeleted(set, first)).toBe(true);
  expect([first.shownState, first.outOfSync.count, first.isStranger]).toEqual(['failed', 16, true]);
  for (let i = 0; i < 2; i += 1) expect(leaveDeleted(set, last)).toBe(false);
  expect([last.shownState, last.outOfSync.count, last.isEmptied]).toEqual(['in-sync', 0, false]);
  expect(last.reason).toEqual({ code: 'last-copy-deleted' });
  runUntilIdle(loop);
  expect(kept.events).toEqual(['leg-failed', 'leg-failed']);
});
