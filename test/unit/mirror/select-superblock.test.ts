// Tests `planAssembly` (core/mirror/assemble/select-superblock.ts) on hand-made superblocks: its
// decision table for the state of each leg, and the scenarios behind its special rules.
// assemble-exhaustive.test.ts checks that the rules never lose a write.
//
// TERMS
//
// - The authoritative superblock is the one that assembly selects. Its leg table (`legs`) lists
//   each leg's state and the last update that the leg is known to have stored (`last`).
// - An incarnation (`run`) is one activation of the mirror. An update is one version of the
//   superblock, identified by `makeUpdateId(incarnation, sequence)`.
// - `history` lists the updates from which an incarnation and its ancestors started, newest first,
//   and has at most MAX_HISTORY entries.
// - `generation` increases at each activation and change of a leg's state. `clearedGeneration` is
//   the generation at which bitmap bits were last cleared, so a leg with a lower generation needs a
//   full resync.
//
// `makeSuperblock(slot)` defaults to incarnation 1, sequence 10, generation 5 and cleared
// generation 3, with legs 0 and 1 in sync.
//
// A slot is the number of a leg. An active leg is in sync or resyncing, and a stale leg is present
// but has missed writes and is not being resynced yet. A branch is a series of incarnations that
// each continue from the previous one. A rolled-back leg was restored from an old image.
import { planAssembly } from '../../../core/mirror/assemble/select-superblock.ts';
import type { LegInput } from '../../../core/mirror/assemble/no-divergent-writes.ts';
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
/** Wraps a superblock as an assembly input whose device is named /dev/SLOT. */
const toInput = (sb: Superblock): LegInput => ({
  name: `/dev/${sb.slot}`,
  metadata: { kind: 'superblock', superblock: sb, copy: 'a' },
});
/** Returns the assembly plan, or the refusal, for legs that hold the given superblocks. */
const assemble = (...superblocks: Superblock[]) => planAssembly(superblocks.map(toInput));
/**
 * Formats a plan as "SLOT:STATE" per leg, for example "0:in-sync+ 1:resyncing". A "+" means that
 * the leg does not need a full resync. A refusal becomes "refused: " and the first clause of its
 * reason.
 */
const summarize = (result: ReturnType<typeof planAssembly>): string =>
  result.kind === 'refused'
    ? `refused: ${result.reason.split(':')[0] ?? ''}`
    : result.legs
        .map((leg) => `${leg.entry.slot}:${leg.state}${leg.canResyncFromBitmap ? '+' : ''}`)
        .join(' ');

/**
 * Overrides for the superblock of leg 1, named by how the result relates to the default superblock
 * on leg 0.
 */
const RELATIONS = {
  'one update behind': { sequence: 9 },
  'one generation behind': { sequence: 9, generation: 4 },
  'older than the cleared bits': { sequence: 5, generation: 2 },
  'from an earlier incarnation': {
    run: makeIncarnationId(7),
    sequence: 6,
    generation: 4,
    firstSequence: 6,
  },
  'older than the history': {
    run: makeIncarnationId(99),
    sequence: 1,
    generation: 1,
    firstSequence: 1,
  },
  'that diverged in an earlier incarnation': {
    run: makeIncarnationId(7),
    sequence: 9,
    generation: 6,
    firstSequence: 6,
  },
} satisfies Readonly<Record<string, Partial<Superblock>>>;
type Relation = keyof typeof RELATIONS;
/** The full-length history of leg 0, whose incarnation started from update 7 of incarnation 7. */
const HISTORY = [
  makeUpdateId(7, 7),
  ...Array.from({ length: MAX_HISTORY - 1 }, (_, i) => makeUpdateId(20 + i, 5)),
];

/**
 * These tests cover the decision table row by row. Leg 0 is authoritative, and leg 1 is classified.
 */
describe('the planned state of a leg, given its recorded state and its own superblock', () => {
  /**
   * Returns the planned state of leg 1, in the notation of `summarize`, if leg 0 records leg 1 as
   * `state`. `relation` selects the superblock on leg 1. `clearedWhenLeft` is the cleared
   * generation at the time leg 1 became inactive.
   */
  const classify = (state: LegState, relation: Relation, clearedWhenLeft = 3): string => {
    const onLeg = makeSuperblock(1, RELATIONS[relation]);
    // Leg 0 records the superblock that is now on leg 1 as that leg's last update, unless leg 1 has
    // diverged.
    const hasDiverged = relation === 'that diverged in an earlier incarnation';
    const last = hasDiverged ? {} : { last: { run: onLeg.run, sequence: onLeg.sequence } };
    const ejectionFields = { clearedWhenLeft, changedGeneration: 4, ...last };
    const legs = [makeLegEntry(0, 'in-sync'), makeLegEntry(1, state, ejectionFields)];
    const result = assemble(makeSuperblock(0, { legs, history: HISTORY }), onLeg);
    return summarize(result).replace(/^0:in-sync\+ 1:/, '');
  };

  it.each([
    ['in-sync', 'one update behind', 'in-sync+'],
    ['in-sync', 'one generation behind', 'resyncing+'],
    ['in-sync', 'from an earlier incarnation', 'resyncing+'],
    ['in-sync', 'older than the cleared bits', 'resyncing'],
    ['in-sync', 'older than the history', 'resyncing'],
    ['resyncing', 'one update behind', 'resyncing+'],
    ['resyncing', 'one generation behind', 'resyncing+'],
    ['resyncing', 'older than the cleared bits', 'resyncing'],
    ['resyncing', 'that diverged in an earlier incarnation', 'resyncing+'],
    ['failed', 'one update behind', 'stale+'],
    ['failed', 'one generation behind', 'stale+'],
    ['failed', 'from an earlier incarnation', 'stale+'],
    ['failed', 'older than the cleared bits', 'stale'],
    ['missing', 'that diverged in an earlier incarnation', 'stale'],
    ['missing', 'from an earlier incarnation', 'stale+'],
    ['stale', 'older than the cleared bits', 'stale'],
  ] as const)(
    'a leg recorded as %s with a superblock %s becomes %s',
    (state, relation, expected) => {
      expect(classify(state, relation)).toBe(expected);
    },
  );

  it('marks an absent leg as missing, whatever its recorded state', () => {
    for (const state of STATES) {
      const legs = [makeLegEntry(0, 'in-sync'), makeLegEntry(1, state)];
      expect(summarize(assemble(makeSuperblock(0, { legs })))).toBe('0:in-sync+ 1:missing+');
    }
  });

  it('requires a full resync if bits were cleared between the superblock of a leg and its failure', () => {
    expect(classify('failed', 'one generation behind', 5)).toBe('stale');
  });
});

describe('assembly scenarios', () => {
  /** Returns a leg table entry for a leg that entered `state` at `changedGeneration`. */
  const changedEntry = (slot: number, state: LegState, changedGeneration: number) =>
    makeLegEntry(slot, state, { changedGeneration });

  it('refuses two legs that were started separately, and names both', () => {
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

  describe('a diverged branch without writes', () => {
    const history = [makeUpdateId(1, 10)];
    /**
     * Returns the superblock of a leg that was started alone from update 10 of incarnation 1, which
     * both legs had. `more` overrides the entry for the other leg.
     */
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
    const leg1 = startedAlone(1, 3);
    /**
     * Summarizes the plan for the given legs. Each leg is a superblock and a flag, which is true if
     * the bitmaps prove that the leg's branch wrote nothing.
     */
    const assembleWithEvidence = (...legs: readonly (readonly [Superblock, boolean])[]) =>
      summarize(
        planAssembly(
          legs.map(([sb, hasNoMissedWrites]) => ({ ...toInput(sb), hasNoMissedWrites })),
        ),
      );

    it('is resynced from the other branch in either input order, and the later branch wins if neither wrote', () => {
      expect(assembleWithEvidence([leg0, true], [leg1, false])).toBe('0:resyncing+ 1:in-sync+');
      expect(assembleWithEvidence([leg1, false], [leg0, true])).toBe('0:resyncing+ 1:in-sync+');
      expect(assembleWithEvidence([leg0, false], [leg1, true])).toBe('0:in-sync+ 1:resyncing+');
      expect(assembleWithEvidence([leg0, true], [leg1, true])).toBe('0:resyncing+ 1:in-sync+');
      expect(assembleWithEvidence([leg0, false], [leg1, false])).toBe('refused: split brain');
    });

    it('gets a full resync if it started from a rolled-back leg', () => {
      const old = makeSuperblock(0, {
        ...startedAlone(0, 2, { last: makeUpdateId(1, 7) }),
        history: [makeUpdateId(1, 8)],
      });
      expect(assembleWithEvidence([old, true], [leg1, false])).toBe('0:resyncing 1:in-sync+');
    });

    it('is refused if the other branch started from a rolled-back leg', () => {
      const old = makeSuperblock(1, {
        ...startedAlone(1, 3, { last: makeUpdateId(1, 7) }),
        history: [makeUpdateId(1, 8)],
      });
      expect(assembleWithEvidence([leg0, true], [old, false])).toBe('refused: split brain');
    });

    it('is refused if an operator failed, added or removed a leg on that branch', () => {
      const failed = startedAlone(0, 2, { failedByHand: true });
      expect(assembleWithEvidence([failed, true], [leg1, false])).toBe('refused: split brain');
      const more = makeSuperblock(0, { ...leg0, legs: [...leg0.legs, makeLegEntry(2, 'in-sync')] });
      expect(assembleWithEvidence([more, true], [leg1, false])).toBe('refused: split brain');
      const less = makeSuperblock(0, { ...leg0, legs: [makeLegEntry(0, 'in-sync')] });
      expect(assembleWithEvidence([less, true], [leg1, false])).toBe('refused: split brain');
    });
  });

  it('supersedes an uncommitted update that reached only one leg', () => {
    // Only leg 0 stored an update that advanced the generation from 5 to 9. After a crash, leg 1
    // was started alone.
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

  it('falls back to the previous update if the latest one reached no in-sync leg', () => {
    // Leg 1 was behind and started to resync, but the update that says so reached only leg 1.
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
    // The fallback does not accept an in-sync leg that was rolled back even further.
    const old = makeSuperblock(0, { sequence: 7, generation: 3 });
    expect(summarize(assemble(old, resyncingLeg))).toMatch(/^refused: no in-sync leg is available/);
  });

  it('refuses a leg that may be missing writes, and names the leg that is needed', () => {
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

  it('says so if a blank disk has the name of the leg that is needed', () => {
    const legs = [changedEntry(0, 'in-sync', 1), changedEntry(1, 'failed', 5)];
    const blank: LegInput = { name: 'leg0', metadata: { kind: 'none' } };
    const result = planAssembly([blank, toInput(makeSuperblock(1, { legs }))]);
    expect(result.kind === 'refused' && result.reason).toContain(
      'The disk that is now at leg0 has no dmiod superblock',
    );
  });

  it('refuses legs of different mirrors, duplicate legs, and inputs without any superblock', () => {
    const other = makeSuperblock(1, { mirrorUuid: makeUuid(0xeee) });
    expect(summarize(assemble(makeSuperblock(0), other))).toMatch(/belong to different mirrors/);
    expect(summarize(assemble(makeSuperblock(0), makeSuperblock(0)))).toMatch(
      /have the same leg UUID/,
    );
    const none: LegInput = { name: '/x', metadata: { kind: 'none' } };
    const bad: LegInput = { name: '/y', metadata: { kind: 'invalid', reason: 'torn' } };
    expect(planAssembly([none, bad])).toEqual({
      kind: 'refused',
      reason: 'no leg has a valid superblock (/x: no dmiod superblock; /y: torn)',
      wouldLoseData: false,
    });
  });

  it('excludes a device with damaged metadata and assembles a degraded mirror', () => {
    const bad: LegInput = { name: '/y', metadata: { kind: 'invalid', reason: 'torn' } };
    const result = planAssembly([bad, toInput(makeSuperblock(0))]);
    expect(summarize(result)).toBe('0:in-sync+ 1:missing+');
    expect(result).toMatchObject({ excluded: [{ input: 0, reason: 'torn' }] });
  });

  describe('a resyncing leg whose superblock names an in-sync leg that has since been removed', () => {
    /**
     * Returns the superblock of leg 1, the only remaining leg. Leg 2, once in sync, was removed.
     * Leg 0 was removed too, at a time when its superblock could not be wiped.
     */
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
    /**
     * Returns the superblock left on leg 0, which says that leg 0 was resyncing and leg 2 was in
     * sync.
     */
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
    /** Asserts that assembling both superblocks gives a mirror with leg 1 as its only leg. */
    const expectExcluded = (one: Superblock, other: Superblock) => {
      expect(summarize(assemble(one, other))).toBe('1:in-sync+');
    };

    it('is no evidence of a split brain if it is ahead by only one interrupted update', () => {
      expectExcluded(authoritative(), removedLeg());
      // Here the update is the first of its incarnation, which does not appear in the history of
      // leg 1.
      expectExcluded(
        authoritative({ history: [makeUpdateId(7, 19), makeUpdateId(1, 9)] }),
        removedLeg({ sequence: 10 }),
      );
    });

    it('is evidence of a split brain if it is ahead by two updates or has no common history', () => {
      expect(summarize(assemble(authoritative(), removedLeg({ sequence: 21 })))).toBe(
        'refused: split brain',
      );
      const unknown = authoritative({ history: [makeUpdateId(7, 19), makeUpdateId(6, 9)] });
      expect(summarize(assemble(unknown, removedLeg()))).toBe('refused: split brain');
    });

    it('is evidence of a split brain if the in-sync leg is still in the leg table or is present', () => {
      const ejectionFields = { ...changedEntry(2, 'missing', 19), last: makeUpdateId(2, 19) };
      const known = authoritative({ legs: [makeLegEntry(1, 'in-sync'), ejectionFields] });
      expect(summarize(assemble(known, removedLeg()))).toBe('refused: split brain');
      const namedLeg = makeSuperblock(2, { ...removedLeg(), legUuid: makeUuid(2), slot: 2 });
      expect(summarize(assemble(authoritative(), namedLeg))).toBe('refused: split brain');
    });

    it('is stale if it predates the history, unless it may have diverged', () => {
      const history = Array.from({ length: MAX_HISTORY }, (_, i) => makeUpdateId(90 - i, 60 - i));
      const legs = [changedEntry(0, 'missing', 15), makeLegEntry(1, 'in-sync')];
      const later = authoritative({ run: makeIncarnationId(91), sequence: 70, history, legs });
      expect(summarize(assemble(later, removedLeg()))).toBe('0:stale 1:in-sync+');
      // A leg that calls itself in sync may have been started alone.
      const startedAlone = removedLeg({
        legs: [makeLegEntry(0, 'in-sync'), changedEntry(2, 'failed', 12)],
      });
      expect(summarize(assemble(later, startedAlone))).toBe('refused: split brain');
      // The old superblock of leg 0 names leg 2 as in sync, and leg 2 may have been started
      // separately too.
      const named = authoritative({
        ...later,
        legs: [...legs, { ...changedEntry(2, 'missing', 15), last: makeUpdateId(1, 9) }],
      });
      expect(summarize(assemble(named, removedLeg()))).toBe('refused: split brain');
      // There is no split brain if the leg table records the superblock on leg 0 as the last update
      // of some leg, because that superblock is then part of the mirror's past.
      const remembered = authoritative({
        ...later,
        legs: [...legs, { ...changedEntry(3, 'stale', 15), last: makeUpdateId(2, 20) }],
      });
      expect(summarize(assemble(remembered, startedAlone))).toBe('0:stale 1:in-sync+ 3:missing+');
    });
  });

  describe('a leg that has missed the update that a crash interrupted', () => {
    const last = makeUpdateId(1, 9);
    const inSync = (slot: number, overrides: Partial<LegEntry> = {}) =>
      makeLegEntry(slot, 'in-sync', { last, ...overrides });
    const newer = (overrides: Partial<Superblock>) =>
      makeSuperblock(0, { legs: [inSync(0), inSync(1)], ...overrides });
    const older = (overrides: Partial<Superblock> = {}) =>
      makeSuperblock(1, { sequence: 9, generation: 4, ...overrides });
    const thirdStart = {
      run: makeIncarnationId(3),
      sequence: 11,
      firstSequence: 11,
      generation: 6,
      startGeneration: 5,
      history: [makeUpdateId(2, 10), last],
    };

    it.each<[string, Partial<Superblock>]>([
      ['the cleaner', {}],
      ['two starts in a row', thirdStart],
      ['a growth', { dataSectors: 1200 }],
      ['a shrink', { dataSectors: 800 }],
    ])('stays in sync after %s', (_, overrides) => {
      expect(summarize(assemble(newer(overrides), older()))).toMatch(/^0:in-sync\+ 1:in-sync/);
    });

    it('stays in sync if the update records the failure of another leg', () => {
      const legs = [inSync(0), inSync(1), makeLegEntry(2, 'failed', { changedGeneration: 5 })];
      expect(summarize(assemble(newer({ legs }), older()))).toBe(
        '0:in-sync+ 1:in-sync+ 2:missing+',
      );
    });

    it('resyncs if the update promotes that leg', () => {
      const promoted = newer({ legs: [inSync(0), inSync(1, { changedGeneration: 5 })] });
      const resyncing = older({ legs: [inSync(0), makeLegEntry(1, 'resyncing')] });
      expect(summarize(assemble(promoted, resyncing))).toBe('0:in-sync+ 1:resyncing+');
    });

    it('is the source if two interrupted starts have reached only a resyncing leg', () => {
      const legs = [makeLegEntry(0, 'resyncing', { last }), inSync(1)];
      expect(summarize(assemble(newer({ ...thirdStart, legs }), older({ legs })))).toBe(
        '0:resyncing+ 1:in-sync+',
      );
    });
  });

  it('requires a full resync of a leg that is older than the last update it is known to have stored', () => {
    // No bits have been cleared and no leg has changed state, so only the update ID reveals the
    // rollback.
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
    expect(summarize(assemble(withLastUpdate(8), old(4)))).toBe('0:in-sync+ 1:in-sync+');
    expect(summarize(assemble(withLastUpdate(9), old(5)))).toBe('0:in-sync+ 1:resyncing');
    expect(summarize(assemble(withLastUpdate(9), old(4)))).toBe('0:in-sync+ 1:resyncing');
    // Both superblock copies of leg 0 hold update 10, which proves that leg 1 stored that update
    // too.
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

  it('resyncs a leg that predates the history, unless it ran without the authoritative leg', () => {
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

  it('excludes a leg that was removed from the mirror', () => {
    const result = assemble(makeSuperblock(0), makeSuperblock(5, { sequence: 9, generation: 4 }));
    expect(result).toMatchObject({
      excluded: [{ input: 1, reason: 'was removed from the mirror' }],
    });
  });
});

describe('a leg whose superblock predates the history of the authoritative superblock', () => {
  const history = Array.from({ length: MAX_HISTORY }, (_, i) => makeUpdateId(90 - i, 60 - i));
  /**
   * Returns the superblock of leg 0 with the given leg table and a full history. No bitmap bit has
   * been cleared since generation 3, so the generations alone would allow a bitmap resync.
   */
  const authoritative = (...legs: LegEntry[]): Superblock =>
    makeSuperblock(0, { run: makeIncarnationId(91), sequence: 70, generation: 30, history, legs });

  it.each(['resyncing', 'in-sync'] as const)(
    'gets a full resync if it was rolled back to a time when it was %s',
    (ownState) => {
      // The old image on leg 1 is not in the history of leg 0. Only the superblock of leg 2 links
      // the two: it has that image in its history, and leg 0 records it as the last update of leg
      // 2.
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
        `/dev/0 records 512000 bytes with 4096-byte regions, but /dev/1 records ${description}. ` +
        'Assemble the mirror without the incorrect leg, then add that leg again with a full resync',
      wouldLoseData: false,
    });
  });
});
