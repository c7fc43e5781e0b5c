// Legs that come and go: what is on record, and what people are told.
import { ERRNO } from '../../../core/base/errno.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import {
  addLeg,
  failLeg,
  ejectLegManually,
  ejectDeletedLeg,
  removeLeg,
} from '../../../core/mirror/legs/membership.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { createMirror } from '../../support/fakes/mirror.ts';

const SECTORS = 1024;
const RETRY_MS = 30_000;

interface Recorded {
  readonly updates: SuperblockUpdate[];
  readonly events: string[];
  /** Of each attempt to record; 0: it is durable. */
  errno: number;
}

/** A set of two members in memory, `a` and `b`, whose record is a list. */
function createRecordingMirror() {
  const recorded: Recorded = { updates: [], events: [], errno: 0 };
  const loop = createManualLoop();
  const clock = new ManualClock();
  const devices = ['a', 'b'].map((name) => new MemoryDevice({ loop, sectors: SECTORS, name }));
  const mirror = createMirror(devices, {
    clock,
    superblockStore: {
      commit: (update, done) => {
        const { errno } = recorded;
        if (errno === 0) recorded.updates.push(update);
        loop.defer({ complete: () => done(errno) });
      },
    },
    onEvent: ({ kind }) => recorded.events.push(kind),
  });
  mirror.start();
  runUntilIdle(loop);
  return { mirror, loop, clock, kept: recorded };
}

// A new member is called in sync only when that is on record: who is told so may take the other legs away. (That it is
// never told of one that has failed meanwhile is seen by the simulator's operator.)
it('a new member is told of when there is room for the record again, though nobody writes', () => {
  const { mirror, loop, clock, kept: recorded } = createRecordingMirror();
  mirror.resync.pauseManually();
  const device = new MemoryDevice({ loop, sectors: SECTORS });
  const options = { name: 'c', startSector: 0, device, writeMostly: false, replaces: null };
  const leg = addLeg(mirror, options, () => undefined);
  runUntilIdle(loop);
  // It has got everything, and no record can be written any more.
  recorded.errno = ERRNO.ENOSPC;
  recorded.events.splice(0);
  mirror.resync.resumeManually();
  runUntilIdle(loop);
  expect(leg.state).toBe('in-sync');
  const advanceToRetry = (): void => {
    clock.advance(RETRY_MS);
    runUntilIdle(loop);
  };
  for (let i = 0; i < 3; i += 1) {
    const { state, legs } = getMirrorStatus(mirror);
    expect([recorded.events, state, legs[2]?.state]).toEqual([[], 'resyncing', 'resyncing']);
    advanceToRetry();
  }
  recorded.errno = 0;
  advanceToRetry();
  expect(recorded.events).toEqual(['leg-in-sync', 'resync-finished']);
  expect(getMirrorStatus(mirror).state).toBe('in-sync');
  expect(recorded.updates.at(-1)?.legs.map(({ state }) => state)).toEqual(Array(3).fill('in-sync'));
});

// What an operator has taken out stays out over a crash: the very record that says that a leg is out
// must say by whom, for the next one may never be written.
it.each([
  ['failed', failLeg, 'leg-failed'],
  ['removed', removeLeg, 'leg-removed'],
])(
  'a leg that is %s by hand is out for just that reason, in each record and event',
  (_, operation, expectedEvent) => {
    const { mirror, loop, kept: recorded } = createRecordingMirror();
    const errnos: number[] = [];
    expect(operation(mirror, at(mirror.legs, 1), (errno) => errnos.push(errno))).toBe(true);
    runUntilIdle(loop);
    expect([errnos, recorded.events]).toEqual([[0], [expectedEvent]]);
    const failedEntries = recorded.updates.flatMap(({ legs }) =>
      legs.filter(({ state }) => state === 'failed'),
    );
    expect(failedEntries.length).toBeGreaterThan(0);
    expect(failedEntries.map(({ failedByHand }) => failedByHand)).toEqual(
      failedEntries.map(() => true),
    );
  },
);

it('a leg that may not be failed is not marked', () => {
  const { mirror, loop } = createRecordingMirror();
  expect(failLeg(mirror, at(mirror.legs, 0), () => undefined)).toBe(true);
  runUntilIdle(loop);
  expect(failLeg(mirror, at(mirror.legs, 1), () => undefined)).toBe(false);
  runUntilIdle(loop);
  expect(mirror.legs.map(({ failedByHand }) => failedByHand)).toEqual([true, false]);
});

it('a leg that was out before is as it was when nobody could record that it is to stay out', () => {
  const { mirror, loop, kept: recorded } = createRecordingMirror();
  const leg = at(mirror.legs, 1);
  mirror.ejectLeg(leg, { code: 'unreachable' });
  runUntilIdle(loop);
  recorded.errno = ERRNO.ENOSPC;
  const errnos: number[] = [];
  const fail = (): void => {
    expect(failLeg(mirror, leg, (errno) => errnos.push(errno))).toBe(true);
    runUntilIdle(loop);
  };
  fail();
  expect([leg.failedByHand, leg.reason]).toEqual([false, { code: 'unreachable' }]);
  recorded.errno = 0;
  fail();
  expect([leg.failedByHand, leg.reason]).toEqual([
    true,
    { code: 'kept-out-manually', previous: { code: 'unreachable' } },
  ]);
  expect(errnos).toEqual([ERRNO.ENOSPC, 0]);
});

// Out, and a stranger, where others hold all; else it stays, and is told once.
it.each([false, true])(
  'a leg whose file was deleted; out by hand before: %s',
  (isAlreadyFailed) => {
    const { mirror, loop, kept: recorded } = createRecordingMirror();
    const [first, last] = [at(mirror.legs, 0), at(mirror.legs, 1)];
    if (isAlreadyFailed) ejectLegManually(mirror, first);
    expect(ejectDeletedLeg(mirror, first)).toBe(true);
    expect([first.reportedState, first.outOfSync.count, first.needsFullResync]).toEqual([
      'failed',
      16,
      true,
    ]);
    for (let i = 0; i < 2; i += 1) expect(ejectDeletedLeg(mirror, last)).toBe(false);
    expect([last.reportedState, last.outOfSync.count, last.isTruncated]).toEqual([
      'in-sync',
      0,
      false,
    ]);
    expect(last.reason).toEqual({ code: 'last-copy-deleted' });
    runUntilIdle(loop);
    expect(recorded.events).toEqual(['leg-failed', 'leg-failed']);
  },
);
