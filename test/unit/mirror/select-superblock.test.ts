// The table of core/mirror/assemble/select-superblock.ts, and the stories that it was made for. That it loses
// nothing is shown by assemble-exhaustive.test.ts.
import { planAssembly } from '../../../core/mirror/assemble/select-superblock.ts';
import type { NativeLegInput } from '../../../core/mirror/assemble/no-divergent-writes.ts';
import type { LegState } from '../../../core/mirror/legs/leg.ts';
import {
  MAX_HISTORY,
  type LegEntry,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import {
  makeLegEntry,
  makeUpdateId,
  makeIncarnationId,
  makeSuperblock,
  makeUuid,
} from './superblock-builders.ts';

const STATES: readonly LegState[] = ['in-sync', 'resyncing', 'failed', 'missing', 'stale'];
const toInput = (sb: Superblock): NativeLegInput => ({
  name: `/dev/${sb.slot}`,
  metadata: { kind: 'superblock', superblock: sb, copy: 'a' },
});
const assemble = (...superblocks: Superblock[]) => planAssembly(superblocks.map(toInput));
/** `0:in-sync 1:resyncing+`: `+` is a delta. Or `refused`, or the reason's first words. */
const summarize = (result: ReturnType<typeof planAssembly>): string =>
  result.kind === 'refused'
    ? `refused: ${result.reason.split(':')[0] ?? ''}`
    : result.legs
        .map((leg) => `${leg.entry.slot}:${leg.state}${leg.canResyncFromBitmap ? '+' : ''}`)
        .join(' ');

/** How leg 1's superblock stands to leg 0's, which is at run 1, sequence 10, generation 5, cleared 3. */
const RELATIONS = {
  'one behind': { sequence: 9 },
  older: { sequence: 9, generation: 4 },
  'older than what was cleared': { sequence: 5, generation: 2 },
  'of a past run': { run: makeIncarnationId(7), sequence: 6, generation: 4, firstSequence: 6 },
  'older than all runs known': {
    run: makeIncarnationId(99),
    sequence: 1,
    generation: 1,
    firstSequence: 1,
  },
  'gone on alone in a past run': {
    run: makeIncarnationId(7),
    sequence: 9,
    generation: 6,
    firstSequence: 6,
  },
} satisfies Readonly<Record<string, Partial<Superblock>>>;
type Relation = keyof typeof RELATIONS;
const HISTORY = [
  makeUpdateId(7, 7),
  ...Array.from({ length: MAX_HISTORY - 1 }, (_, i) => makeUpdateId(20 + i, 5)),
];

/** The table of assemble.ts, row by row: leg 0 rules, leg 1 is judged. */
describe('what the ruler calls a leg, and how it stands', () => {
  const classify = (state: LegState, relation: Relation, clearedWhenLeft = 3): string => {
    const onLeg = makeSuperblock(1, RELATIONS[relation]);
    // It was put aside as it left, unless it went on by itself.
    const hasDiverged = relation === 'gone on alone in a past run';
    const last = hasDiverged ? {} : { last: { run: onLeg.run, sequence: onLeg.sequence } };
    const ejectionFields = { clearedWhenLeft, changedGeneration: 4, ...last };
    const legs = [makeLegEntry(0, 'in-sync'), makeLegEntry(1, state, ejectionFields)];
    const result = assemble(makeSuperblock(0, { legs, history: HISTORY }), onLeg);
    return summarize(result).replace(/^0:in-sync\+ 1:/, '');
  };

  it.each([
    ['in-sync', 'one behind', 'in-sync+'],
    ['in-sync', 'older', 'resyncing+'],
    ['in-sync', 'of a past run', 'resyncing+'],
    ['in-sync', 'older than what was cleared', 'resyncing'],
    ['in-sync', 'older than all runs known', 'resyncing'],
    ['resyncing', 'one behind', 'resyncing+'],
    ['resyncing', 'older', 'resyncing+'],
    ['resyncing', 'older than what was cleared', 'resyncing'],
    ['resyncing', 'gone on alone in a past run', 'resyncing+'],
    ['failed', 'one behind', 'stale+'],
    ['failed', 'older', 'stale+'],
    ['failed', 'of a past run', 'stale+'],
    ['failed', 'older than what was cleared', 'stale'],
    ['missing', 'gone on alone in a past run', 'stale'],
    ['missing', 'of a past run', 'stale+'],
    ['stale', 'older than what was cleared', 'stale'],
  ] as const)('%s, %s: %s', (state, relation, expected) => {
    expect(classify(state, relation)).toBe(expected);
  });

  it('says missing of a leg that is not there, whatever it was', () => {
    for (const state of STATES) {
      const legs = [makeLegEntry(0, 'in-sync'), makeLegEntry(1, state)];
      expect(summarize(assemble(makeSuperblock(0, { legs })))).toBe('0:in-sync+ 1:missing+');
    }
  });

  it('demands everything of a leg that left before bits were cleared', () => {
    expect(classify('failed', 'older', 5)).toBe('stale');
  });
});

describe('stories', () => {
  const changedEntry = (slot: number, state: LegState, changedGeneration: number) =>
    makeLegEntry(slot, state, { changedGeneration });

  it('refuses two halves that were started apart, and names both', () => {
    const history = [makeUpdateId(1, 10)];
    const diverged = (slot: number, run: number) =>
      makeSuperblock(slot, {
        run: makeIncarnationId(run),
        sequence: 11,
        generation: 6,
        history,
        legs: [0, 1].map((entrySlot) =>
          entrySlot === slot
            ? makeLegEntry(entrySlot, 'in-sync')
            : changedEntry(entrySlot, 'missing', 6),
        ),
      });
    const result = assemble(diverged(0, 2), diverged(1, 3));
    expect(result.kind === 'refused' && result.reason).toMatch(
      /^split brain: \/dev\/0 \(generation 6, 2026-02-28T23:59:58Z\) and \/dev\/1 \(generation 6, .*Assemble only/,
    );
  });

  describe('a life apart that was not written', () => {
    const history = [makeUpdateId(1, 10)];
    /** Started alone after sequence 10 of run 1, which both legs had. */
    const startedAlone = (slot: number, run: number, more: Partial<LegEntry> = {}) =>
      makeSuperblock(slot, {
        run: makeIncarnationId(run),
        sequence: 11 + slot,
        generation: 6,
        history,
        clean: true,
        legs: [0, 1].map((entrySlot) => {
          const ejectionFields = {
            ...changedEntry(entrySlot, 'missing', 6),
            last: makeUpdateId(1, 9),
            ...more,
          };
          return entrySlot === slot ? makeLegEntry(entrySlot, 'in-sync') : ejectionFields;
        }),
      });
    const leg0 = startedAlone(0, 2);
    const one = startedAlone(1, 3);
    const assembleWithEvidence = (...legs: readonly (readonly [Superblock, boolean])[]) =>
      summarize(
        planAssembly(
          legs.map(([sb, hasNoMissedWrites]) => ({ ...toInput(sb), hasNoMissedWrites })),
        ),
      );

    it('is behind the other, whichever is named first; the later of two rules', () => {
      expect(assembleWithEvidence([leg0, true], [one, false])).toBe('0:resyncing+ 1:in-sync+');
      expect(assembleWithEvidence([one, false], [leg0, true])).toBe('0:resyncing+ 1:in-sync+');
      expect(assembleWithEvidence([leg0, false], [one, true])).toBe('0:in-sync+ 1:resyncing+');
      expect(assembleWithEvidence([leg0, true], [one, true])).toBe('0:resyncing+ 1:in-sync+');
      expect(assembleWithEvidence([leg0, false], [one, false])).toBe('refused: split brain');
    });

    it('is copied whole where the leg was put back to a day before it left', () => {
      const old = makeSuperblock(0, {
        ...startedAlone(0, 2, { last: makeUpdateId(1, 7) }),
        history: [makeUpdateId(1, 8)],
      });
      expect(assembleWithEvidence([old, true], [one, false])).toBe('0:resyncing 1:in-sync+');
    });

    it('is refused where the other was put back to a day before it left', () => {
      const old = makeSuperblock(1, {
        ...startedAlone(1, 3, { last: makeUpdateId(1, 7) }),
        history: [makeUpdateId(1, 8)],
      });
      expect(assembleWithEvidence([leg0, true], [old, false])).toBe('refused: split brain');
    });

    it('is refused where an operator has failed a leg, added or removed one', () => {
      const failed = startedAlone(0, 2, { failedByHand: true });
      expect(assembleWithEvidence([failed, true], [one, false])).toBe('refused: split brain');
      const more = makeSuperblock(0, { ...leg0, legs: [...leg0.legs, makeLegEntry(2, 'in-sync')] });
      expect(assembleWithEvidence([more, true], [one, false])).toBe('refused: split brain');
      const less = makeSuperblock(0, { ...leg0, legs: [makeLegEntry(0, 'in-sync')] });
      expect(assembleWithEvidence([less, true], [one, false])).toBe('refused: split brain');
    });
  });

  it('knows a superblock that one leg got and the other never saw', () => {
    // Leg 0 got a record with three changes at once, then all died; leg 1 was started alone.
    const partialUpdate = makeSuperblock(0, {
      sequence: 11,
      generation: 9,
      legs: [makeLegEntry(0, 'in-sync'), makeLegEntry(1, 'in-sync'), changedEntry(2, 'failed', 9)],
    });
    const startedAlone = makeSuperblock(1, {
      run: makeIncarnationId(2),
      sequence: 11,
      generation: 6,
      history: [makeUpdateId(1, 10)],
      legs: [
        { ...changedEntry(0, 'missing', 6), last: makeUpdateId(1, 10) },
        makeLegEntry(1, 'in-sync'),
        changedEntry(2, 'missing', 6),
      ],
    });
    expect(summarize(assemble(partialUpdate, startedAlone))).toBe('0:stale+ 1:in-sync+ 2:missing+');
  });

  it('goes back to the one before when a superblock reached no member', () => {
    // Leg 1 was behind and joined; the record that says so reached only leg 1.
    const inSyncLeg = makeSuperblock(0, { sequence: 10, generation: 5 });
    const resyncingLeg = makeSuperblock(1, {
      run: makeIncarnationId(2),
      sequence: 11,
      generation: 6,
      firstSequence: 11,
      startGeneration: 5,
      history: [makeUpdateId(1, 10)],
      legs: [makeLegEntry(0, 'in-sync'), changedEntry(1, 'resyncing', 6)],
    });
    expect(summarize(assemble(inSyncLeg, resyncingLeg))).toBe('0:in-sync+ 1:resyncing+');
    // But a member that was rolled back further is not believed.
    const old = makeSuperblock(0, { sequence: 7, generation: 3 });
    expect(summarize(assemble(old, resyncingLeg))).toMatch(/^refused: no in-sync leg is available/);
  });

  it('refuses what misses writes, and says what is wanted', () => {
    const legs = [changedEntry(0, 'in-sync', 1), changedEntry(1, 'failed', 5)];
    const result = assemble(makeSuperblock(1, { legs }));
    expect(result).toEqual({
      kind: 'refused',
      reason:
        'no in-sync leg is available: /dev/1 (generation 5) may be missing ' +
        `writes that are on leg0 (leg ${makeUuid(0)})`,
      wouldLoseData: true,
    });
  });

  it('refuses another set, a copy of a leg, and nothing at all', () => {
    const other = makeSuperblock(1, { mirrorUuid: makeUuid(0xeee) });
    expect(summarize(assemble(makeSuperblock(0), other))).toMatch(/belong to different mirrors/);
    expect(summarize(assemble(makeSuperblock(0), makeSuperblock(0)))).toMatch(
      /have the same leg UUID/,
    );
    const none: NativeLegInput = { name: '/x', metadata: { kind: 'none' } };
    const bad: NativeLegInput = { name: '/y', metadata: { kind: 'invalid', reason: 'torn' } };
    expect(planAssembly([none, bad])).toEqual({
      kind: 'refused',
      reason: 'no leg has a valid superblock (/x: no dmiod superblock; /y: torn)',
      wouldLoseData: false,
    });
  });

  it('leaves out a device whose metadata is damaged, and goes on degraded', () => {
    const bad: NativeLegInput = { name: '/y', metadata: { kind: 'invalid', reason: 'torn' } };
    const result = planAssembly([bad, toInput(makeSuperblock(0))]);
    expect(summarize(result)).toBe('0:in-sync+ 1:missing+');
    expect(result).toMatchObject({ excluded: [{ input: 0, reason: 'torn' }] });
  });

  describe('a leg that is no member, where the member it names was removed', () => {
    /** Leg 1 has gone on; leg 2, a member once, was removed, and so was leg 0 while it could not be wiped. */
    const authoritative = (more: Partial<Superblock> = {}) =>
      makeSuperblock(1, {
        run: makeIncarnationId(3),
        sequence: 30,
        generation: 20,
        firstSequence: 20,
        history: [makeUpdateId(2, 19), makeUpdateId(1, 9)],
        legs: [makeLegEntry(1, 'in-sync')],
        ...more,
      });
    const removedLeg = (more: Partial<Superblock> = {}) =>
      makeSuperblock(0, {
        run: makeIncarnationId(2),
        sequence: 20,
        generation: 12,
        firstSequence: 10,
        history: [makeUpdateId(1, 9)],
        legs: [changedEntry(0, 'resyncing', 12), makeLegEntry(2, 'in-sync')],
        ...more,
      });
    const expectExcluded = (one: Superblock, other: Superblock) => {
      expect(summarize(assemble(one, other))).toBe('1:in-sync+');
    };

    it('bears witness to nothing with a superblock that was cut short', () => {
      expectExcluded(authoritative(), removedLeg());
      // The first of its run; the runs between are gone, too.
      expectExcluded(
        authoritative({ history: [makeUpdateId(7, 19), makeUpdateId(1, 9)] }),
        removedLeg({ sequence: 10 }),
      );
    });

    it('bears witness to a life apart with two of them', () => {
      expect(summarize(assemble(authoritative(), removedLeg({ sequence: 21 })))).toBe(
        'refused: split brain',
      );
      const unknown = authoritative({ history: [makeUpdateId(7, 19), makeUpdateId(6, 9)] });
      expect(summarize(assemble(unknown, removedLeg()))).toBe('refused: split brain');
    });

    it('bears witness to one of a member that is still a leg, or is there', () => {
      const ejectionFields = { ...changedEntry(2, 'missing', 19), last: makeUpdateId(2, 19) };
      const known = authoritative({ legs: [makeLegEntry(1, 'in-sync'), ejectionFields] });
      expect(summarize(assemble(known, removedLeg()))).toBe('refused: split brain');
      const namedLeg = makeSuperblock(2, { ...removedLeg(), legUuid: makeUuid(2), slot: 2 });
      expect(summarize(assemble(authoritative(), namedLeg))).toBe('refused: split brain');
    });

    it('is of a forgotten past as others are', () => {
      const history = Array.from({ length: MAX_HISTORY }, (_, i) => makeUpdateId(90 - i, 60 - i));
      const legs = [changedEntry(0, 'missing', 15), makeLegEntry(1, 'in-sync')];
      const later = authoritative({ run: makeIncarnationId(91), sequence: 70, history, legs });
      expect(summarize(assemble(later, removedLeg()))).toBe('0:stale 1:in-sync+');
      // As a member by its own word it may have been started alone.
      const startedAlone = removedLeg({
        legs: [makeLegEntry(0, 'in-sync'), changedEntry(2, 'failed', 12)],
      });
      expect(summarize(assemble(later, startedAlone))).toBe('refused: split brain');
      // Or the member it names has.
      const named = authoritative({
        ...later,
        legs: [...legs, { ...changedEntry(2, 'missing', 15), last: makeUpdateId(1, 9) }],
      });
      expect(summarize(assemble(named, removedLeg()))).toBe('refused: split brain');
      // The run is not forgotten where any leg was given its last in it.
      const remembered = authoritative({
        ...later,
        legs: [...legs, { ...changedEntry(3, 'stale', 15), last: makeUpdateId(2, 20) }],
      });
      expect(summarize(assemble(remembered, startedAlone))).toBe('0:stale 1:in-sync+ 3:missing+');
    });
  });

  it('demands everything of a leg that does not show the last superblock it was given', () => {
    // Nothing has been cleared since, and nobody has come or gone.
    const withLastUpdate = (sequence: number) =>
      makeSuperblock(0, {
        clearedGeneration: 1,
        legs: [
          makeLegEntry(0, 'in-sync'),
          makeLegEntry(1, 'in-sync', { last: makeUpdateId(1, sequence) }),
        ],
      });
    const old = (generation: number): Superblock =>
      makeSuperblock(1, { sequence: 8, generation, clearedGeneration: 1 });
    expect(summarize(assemble(withLastUpdate(8), old(5)))).toBe('0:in-sync+ 1:in-sync+');
    expect(summarize(assemble(withLastUpdate(8), old(4)))).toBe('0:in-sync+ 1:resyncing+');
    expect(summarize(assemble(withLastUpdate(9), old(5)))).toBe('0:in-sync+ 1:resyncing');
    expect(summarize(assemble(withLastUpdate(9), old(4)))).toBe('0:in-sync+ 1:resyncing');
    // Both copies of leg 0 are the last: so it came to leg 1, too.
    const confirmed = {
      kind: 'superblock',
      superblock: withLastUpdate(8),
      copy: 'a',
      isConfirmed: true,
    } as const;
    const other = { kind: 'superblock', superblock: old(5), copy: 'a' } as const;
    const legs = [confirmed, other].map((metadata, i) => ({ name: `leg${i}`, metadata }));
    expect(summarize(planAssembly(legs))).toBe('0:in-sync+ 1:resyncing');
  });

  it('takes a leg of a forgotten day for a copy, but not one that went on without the leg that rules', () => {
    const history = Array.from({ length: MAX_HISTORY }, (_, i) => makeUpdateId(90 - i, 60 - i));
    const legs = [makeLegEntry(0, 'in-sync'), makeLegEntry(1, 'resyncing')];
    const authoritative = makeSuperblock(0, {
      run: makeIncarnationId(91),
      sequence: 70,
      generation: 30,
      history,
      legs,
    });
    const old = (leg0: LegState): Superblock =>
      makeSuperblock(1, {
        run: makeIncarnationId(99),
        sequence: 8,
        legs: [makeLegEntry(0, leg0), makeLegEntry(1, 'in-sync')],
      });
    expect(summarize(assemble(authoritative, old('in-sync')))).toBe('0:in-sync+ 1:resyncing');
    expect(summarize(assemble(authoritative, old('missing')))).toBe('refused: split brain');
  });

  it('leaves out a leg that was removed', () => {
    const result = assemble(makeSuperblock(0), makeSuperblock(5, { sequence: 9, generation: 4 }));
    expect(result).toMatchObject({
      excluded: [{ input: 1, reason: 'was removed from the mirror' }],
    });
  });
});

describe('a leg whose superblock predates the history of the authoritative superblock', () => {
  const history = Array.from({ length: MAX_HISTORY }, (_, i) => makeUpdateId(90 - i, 60 - i));
  /** No bitmap bit has been cleared since generation 3, so generations alone allow a bitmap resync. */
  const authoritative = (...legs: LegEntry[]): Superblock =>
    makeSuperblock(0, { run: makeIncarnationId(91), sequence: 70, generation: 30, history, legs });

  it.each(['resyncing', 'in-sync'] as const)(
    'gets a full resync if it was rolled back to a time when it was %s',
    (ownState) => {
      // Only leg 2, which has been inactive since, links the image of leg 1 to leg 0.
      const legs = [
        makeLegEntry(0, 'missing'),
        makeLegEntry(1, ownState),
        makeLegEntry(2, 'in-sync'),
      ];
      const image = makeSuperblock(1, { legs });
      const link = makeSuperblock(2, {
        run: makeIncarnationId(2),
        sequence: 12,
        history: [makeUpdateId(1, 10)],
        legs,
      });
      const current = authoritative(
        makeLegEntry(0, 'in-sync'),
        makeLegEntry(1, 'resyncing', { last: makeUpdateId(91, 69) }),
        makeLegEntry(2, 'stale', { last: makeUpdateId(2, 12) }),
      );
      expect(summarize(assemble(current, image, link))).toBe('0:in-sync+ 1:resyncing 2:stale+');
    },
  );

  it('gets a bitmap resync if it has been missing since it stored that superblock', () => {
    const current = authoritative(
      makeLegEntry(0, 'in-sync'),
      makeLegEntry(1, 'missing', { last: makeUpdateId(1, 9) }),
    );
    expect(summarize(assemble(current, makeSuperblock(1)))).toBe('0:in-sync+ 1:stale+');
  });
});

describe('in-sync legs that disagree about the geometry', () => {
  it.each([
    [{ dataSectors: 992 }, '507904 bytes with 4096-byte regions'],
    [{ dataSectors: 1008 }, '516096 bytes with 4096-byte regions'],
    [{ regionSectors: 16 }, '512000 bytes with 8192-byte regions'],
  ])('are refused: %j', (geometry, description) => {
    expect(assemble(makeSuperblock(0), makeSuperblock(1, geometry))).toEqual({
      kind: 'refused',
      reason:
        'the superblocks of two in-sync legs disagree about the mirror: ' +
        `/dev/0 records 512000 bytes with 4096-byte regions, but /dev/1 records ${description}; ` +
        'assemble without the leg that is wrong, then add that leg again with a full resync',
      wouldLoseData: false,
    });
  });
});
