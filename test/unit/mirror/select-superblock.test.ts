// The table of core/mirror/assemble/select-superblock.ts, and the stories that it was made for. That it loses
// nothing is shown by assemble-exhaustive.test.ts.
import { assembleNative } from '../../../core/mirror/assemble/select-superblock.ts';
import type { NativeLegInput } from '../../../core/mirror/assemble/no-divergent-writes.ts';
import type { LegState } from '../../../core/mirror/legs/leg.ts';
import {
  MAX_HISTORY,
  type LegEntry,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import { entry, mark, runOf, superblock, uuidOf } from './superblock-builders.ts';

const STATES: readonly LegState[] = ['in-sync', 'resyncing', 'failed', 'missing', 'stale'];
const input = (sb: Superblock): NativeLegInput => ({
  name: `/dev/${sb.slot}`,
  metadata: { kind: 'superblock', superblock: sb, copy: 'a' },
});
const decide = (...superblocks: Superblock[]) => assembleNative(superblocks.map(input));
/** `0:in-sync 1:resyncing+`: `+` is a delta. Or `refused`, or the reason's first words. */
const told = (result: ReturnType<typeof assembleNative>): string =>
  result.kind === 'refused'
    ? `refused: ${result.reason.split(':')[0] ?? ''}`
    : result.legs
        .map((leg) => `${leg.entry.slot}:${leg.state}${leg.deltaPossible ? '+' : ''}`)
        .join(' ');

/** How leg 1's superblock stands to leg 0's, which is at run 1, sequence 10, generation 5, cleared 3. */
const RELATIONS = {
  'one behind': { sequence: 9 },
  older: { sequence: 9, generation: 4 },
  'older than what was cleared': { sequence: 5, generation: 2 },
  'of a past run': { run: runOf(7), sequence: 6, generation: 4, runStart: 6 },
  'older than all runs known': { run: runOf(99), sequence: 1, generation: 1, runStart: 1 },
  'gone on alone in a past run': { run: runOf(7), sequence: 9, generation: 6, runStart: 6 },
} satisfies Readonly<Record<string, Partial<Superblock>>>;
type Relation = keyof typeof RELATIONS;
const HISTORY = [mark(7, 7), ...Array.from({ length: MAX_HISTORY - 1 }, (_, i) => mark(20 + i, 5))];

/** The table of assemble.ts, row by row: leg 0 rules, leg 1 is judged. */
describe('what the ruler calls a leg, and how it stands', () => {
  const judged = (state: LegState, relation: Relation, clearedWhenLeft = 3): string => {
    const own = superblock(1, RELATIONS[relation]);
    // It was put aside as it left, unless it went on by itself.
    const isAlone = relation === 'gone on alone in a past run';
    const last = isAlone ? {} : { last: { run: own.run, sequence: own.sequence } };
    const left = { clearedWhenLeft, changedGeneration: 4, ...last };
    const legs = [entry(0, 'in-sync'), entry(1, state, left)];
    const result = decide(superblock(0, { legs, history: HISTORY }), own);
    return told(result).replace(/^0:in-sync\+ 1:/, '');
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
  ] as const)('%s, %s: %s', (state, relation, wanted) => {
    expect(judged(state, relation)).toBe(wanted);
  });

  it('says missing of a leg that is not there, whatever it was', () => {
    for (const state of STATES) {
      const legs = [entry(0, 'in-sync'), entry(1, state)];
      expect(told(decide(superblock(0, { legs })))).toBe('0:in-sync+ 1:missing+');
    }
  });

  it('demands everything of a leg that left before bits were cleared', () => {
    expect(judged('failed', 'older', 5)).toBe('stale');
  });
});

describe('stories', () => {
  const out = (slot: number, state: LegState, changedGeneration: number) =>
    entry(slot, state, { changedGeneration });

  it('refuses two halves that were started apart, and names both', () => {
    const history = [mark(1, 10)];
    const apart = (slot: number, run: number) =>
      superblock(slot, {
        run: runOf(run),
        sequence: 11,
        generation: 6,
        history,
        legs: [0, 1].map((each) =>
          each === slot ? entry(each, 'in-sync') : out(each, 'missing', 6),
        ),
      });
    const result = decide(apart(0, 2), apart(1, 3));
    expect(result.kind === 'refused' && result.reason).toMatch(
      /^split brain: \/dev\/0 \(generation 6, 2026-02-28T23:59:58Z\) and \/dev\/1 \(generation 6, .*Assemble only/,
    );
  });

  describe('a life apart that was not written', () => {
    const history = [mark(1, 10)];
    /** Started alone after sequence 10 of run 1, which both legs had. */
    const alone = (slot: number, run: number, more: Partial<LegEntry> = {}) =>
      superblock(slot, {
        run: runOf(run),
        sequence: 11 + slot,
        generation: 6,
        history,
        clean: true,
        legs: [0, 1].map((each) => {
          const left = { ...out(each, 'missing', 6), last: mark(1, 9), ...more };
          return each === slot ? entry(each, 'in-sync') : left;
        }),
      });
    const zero = alone(0, 2);
    const one = alone(1, 3);
    const decideBy = (...legs: readonly (readonly [Superblock, boolean])[]) =>
      told(assembleNative(legs.map(([sb, isUnwritten]) => ({ ...input(sb), isUnwritten }))));

    it('is behind the other, whichever is named first; the later of two rules', () => {
      expect(decideBy([zero, true], [one, false])).toBe('0:resyncing+ 1:in-sync+');
      expect(decideBy([one, false], [zero, true])).toBe('0:resyncing+ 1:in-sync+');
      expect(decideBy([zero, false], [one, true])).toBe('0:in-sync+ 1:resyncing+');
      expect(decideBy([zero, true], [one, true])).toBe('0:resyncing+ 1:in-sync+');
      expect(decideBy([zero, false], [one, false])).toBe('refused: split brain');
    });

    it('is copied whole where the leg was put back to a day before it left', () => {
      const old = superblock(0, { ...alone(0, 2, { last: mark(1, 7) }), history: [mark(1, 8)] });
      expect(decideBy([old, true], [one, false])).toBe('0:resyncing 1:in-sync+');
    });

    it('is refused where the other was put back to a day before it left', () => {
      const old = superblock(1, { ...alone(1, 3, { last: mark(1, 7) }), history: [mark(1, 8)] });
      expect(decideBy([zero, true], [old, false])).toBe('refused: split brain');
    });

    it('is refused where an operator has failed a leg, added or removed one', () => {
      const failed = alone(0, 2, { failedByHand: true });
      expect(decideBy([failed, true], [one, false])).toBe('refused: split brain');
      const more = superblock(0, { ...zero, legs: [...zero.legs, entry(2, 'in-sync')] });
      expect(decideBy([more, true], [one, false])).toBe('refused: split brain');
      const less = superblock(0, { ...zero, legs: [entry(0, 'in-sync')] });
      expect(decideBy([less, true], [one, false])).toBe('refused: split brain');
    });
  });

  it('knows a superblock that one leg got and the other never saw', () => {
    // Leg 0 got a record with three changes at once, then all died; leg 1 was started alone.
    const half = superblock(0, {
      sequence: 11,
      generation: 9,
      legs: [entry(0, 'in-sync'), entry(1, 'in-sync'), out(2, 'failed', 9)],
    });
    const alone = superblock(1, {
      run: runOf(2),
      sequence: 11,
      generation: 6,
      history: [mark(1, 10)],
      legs: [
        { ...out(0, 'missing', 6), last: mark(1, 10) },
        entry(1, 'in-sync'),
        out(2, 'missing', 6),
      ],
    });
    expect(told(decide(half, alone))).toBe('0:stale+ 1:in-sync+ 2:missing+');
  });

  it('goes back to the one before when a superblock reached no member', () => {
    // Leg 1 was behind and joined; the record that says so reached only leg 1.
    const member = superblock(0, { sequence: 10, generation: 5 });
    const joining = superblock(1, {
      run: runOf(2),
      sequence: 11,
      generation: 6,
      runStart: 11,
      runGeneration: 5,
      history: [mark(1, 10)],
      legs: [entry(0, 'in-sync'), out(1, 'resyncing', 6)],
    });
    expect(told(decide(member, joining))).toBe('0:in-sync+ 1:resyncing+');
    // But a member that was rolled back further is not believed.
    const old = superblock(0, { sequence: 7, generation: 3 });
    expect(told(decide(old, joining))).toMatch(/^refused: no in-sync leg is available/);
  });

  it('refuses what misses writes, and says what is wanted', () => {
    const legs = [out(0, 'in-sync', 1), out(1, 'failed', 5)];
    const result = decide(superblock(1, { legs }));
    expect(result).toEqual({
      kind: 'refused',
      reason:
        'no in-sync leg is available: /dev/1 (generation 5) may be missing ' +
        `writes that are on leg0 (leg ${uuidOf(0)})`,
      wouldLoseData: true,
    });
  });

  it('refuses another set, a copy of a leg, and nothing at all', () => {
    const other = superblock(1, { setUuid: uuidOf(0xeee) });
    expect(told(decide(superblock(0), other))).toMatch(/belong to different mirrors/);
    expect(told(decide(superblock(0), superblock(0)))).toMatch(/have the same leg UUID/);
    const none: NativeLegInput = { name: '/x', metadata: { kind: 'none' } };
    const bad: NativeLegInput = { name: '/y', metadata: { kind: 'invalid', reason: 'torn' } };
    expect(assembleNative([none, bad])).toEqual({
      kind: 'refused',
      reason: 'no leg has a valid superblock (/x: no dmiod superblock; /y: torn)',
      wouldLoseData: false,
    });
  });

  it('leaves out a device whose metadata is damaged, and goes on degraded', () => {
    const bad: NativeLegInput = { name: '/y', metadata: { kind: 'invalid', reason: 'torn' } };
    const result = assembleNative([bad, input(superblock(0))]);
    expect(told(result)).toBe('0:in-sync+ 1:missing+');
    expect(result).toMatchObject({ excluded: [{ input: 0, reason: 'torn' }] });
  });

  describe('a leg that is no member, where the member it names was removed', () => {
    /** Leg 1 has gone on; leg 2, a member once, was removed, and so was leg 0 while it could not be wiped. */
    const ruler = (more: Partial<Superblock> = {}) =>
      superblock(1, {
        run: runOf(3),
        sequence: 30,
        generation: 20,
        runStart: 20,
        history: [mark(2, 19), mark(1, 9)],
        legs: [entry(1, 'in-sync')],
        ...more,
      });
    const witness = (more: Partial<Superblock> = {}) =>
      superblock(0, {
        run: runOf(2),
        sequence: 20,
        generation: 12,
        runStart: 10,
        history: [mark(1, 9)],
        legs: [out(0, 'resyncing', 12), entry(2, 'in-sync')],
        ...more,
      });
    const isLeftOut = (one: Superblock, other: Superblock) => {
      expect(told(decide(one, other))).toBe('1:in-sync+');
    };

    it('bears witness to nothing with a superblock that was cut short', () => {
      isLeftOut(ruler(), witness());
      // The first of its run; the runs between are gone, too.
      isLeftOut(ruler({ history: [mark(7, 19), mark(1, 9)] }), witness({ sequence: 10 }));
    });

    it('bears witness to a life apart with two of them', () => {
      expect(told(decide(ruler(), witness({ sequence: 21 })))).toBe('refused: split brain');
      const unknown = ruler({ history: [mark(7, 19), mark(6, 9)] });
      expect(told(decide(unknown, witness()))).toBe('refused: split brain');
    });

    it('bears witness to one of a member that is still a leg, or is there', () => {
      const left = { ...out(2, 'missing', 19), last: mark(2, 19) };
      const known = ruler({ legs: [entry(1, 'in-sync'), left] });
      expect(told(decide(known, witness()))).toBe('refused: split brain');
      const itself = superblock(2, { ...witness(), legUuid: uuidOf(2), slot: 2 });
      expect(told(decide(ruler(), itself))).toBe('refused: split brain');
    });

    it('is of a forgotten past as others are', () => {
      const history = Array.from({ length: MAX_HISTORY }, (_, i) => mark(90 - i, 60 - i));
      const legs = [out(0, 'missing', 15), entry(1, 'in-sync')];
      const later = ruler({ run: runOf(91), sequence: 70, history, legs });
      expect(told(decide(later, witness()))).toBe('0:stale 1:in-sync+');
      // As a member by its own word it may have been started alone.
      const alone = witness({ legs: [entry(0, 'in-sync'), out(2, 'failed', 12)] });
      expect(told(decide(later, alone))).toBe('refused: split brain');
      // Or the member it names has.
      const named = ruler({
        ...later,
        legs: [...legs, { ...out(2, 'missing', 15), last: mark(1, 9) }],
      });
      expect(told(decide(named, witness()))).toBe('refused: split brain');
      // The run is not forgotten where any leg was given its last in it.
      const remembered = ruler({
        ...later,
        legs: [...legs, { ...out(3, 'stale', 15), last: mark(2, 20) }],
      });
      expect(told(decide(remembered, alone))).toBe('0:stale 1:in-sync+ 3:missing+');
    });
  });

  it('demands everything of a leg that does not show the last superblock it was given', () => {
    // Nothing has been cleared since, and nobody has come or gone.
    const given = (sequence: number) =>
      superblock(0, {
        clearedGeneration: 1,
        legs: [entry(0, 'in-sync'), entry(1, 'in-sync', { last: mark(1, sequence) })],
      });
    const old = (generation: number): Superblock =>
      superblock(1, { sequence: 8, generation, clearedGeneration: 1 });
    expect(told(decide(given(8), old(5)))).toBe('0:in-sync+ 1:in-sync+');
    expect(told(decide(given(8), old(4)))).toBe('0:in-sync+ 1:resyncing+');
    expect(told(decide(given(9), old(5)))).toBe('0:in-sync+ 1:resyncing');
    expect(told(decide(given(9), old(4)))).toBe('0:in-sync+ 1:resyncing');
    // Both copies of leg 0 are the last: so it came to leg 1, too.
    const whole = { kind: 'superblock', superblock: given(8), copy: 'a', isWhole: true } as const;
    const other = { kind: 'superblock', superblock: old(5), copy: 'a' } as const;
    const legs = [whole, other].map((metadata, i) => ({ name: `leg${i}`, metadata }));
    expect(told(assembleNative(legs))).toBe('0:in-sync+ 1:resyncing');
  });

  it('takes a leg of a forgotten day for a copy, but not one that went on without the leg that rules', () => {
    const history = Array.from({ length: MAX_HISTORY }, (_, i) => mark(90 - i, 60 - i));
    const legs = [entry(0, 'in-sync'), entry(1, 'resyncing')];
    const ruler = superblock(0, { run: runOf(91), sequence: 70, generation: 30, history, legs });
    const old = (zero: LegState): Superblock =>
      superblock(1, { run: runOf(99), sequence: 8, legs: [entry(0, zero), entry(1, 'in-sync')] });
    expect(told(decide(ruler, old('in-sync')))).toBe('0:in-sync+ 1:resyncing');
    expect(told(decide(ruler, old('missing')))).toBe('refused: split brain');
  });

  it('leaves out a leg that was removed', () => {
    const result = decide(superblock(0), superblock(5, { sequence: 9, generation: 4 }));
    expect(result).toMatchObject({
      excluded: [{ input: 1, reason: 'was removed from the mirror' }],
    });
  });
});

describe('a leg whose superblock predates the history of the authoritative superblock', () => {
  const history = Array.from({ length: MAX_HISTORY }, (_, i) => mark(90 - i, 60 - i));
  /** No bitmap bit has been cleared since generation 3, so generations alone allow a bitmap resync. */
  const authoritative = (...legs: LegEntry[]): Superblock =>
    superblock(0, { run: runOf(91), sequence: 70, generation: 30, history, legs });

  it.each(['resyncing', 'in-sync'] as const)(
    'gets a full resync if it was rolled back to a time when it was %s',
    (ownState) => {
      // Only leg 2, which has been inactive since, links the image of leg 1 to leg 0.
      const legs = [entry(0, 'missing'), entry(1, ownState), entry(2, 'in-sync')];
      const image = superblock(1, { legs });
      const link = superblock(2, { run: runOf(2), sequence: 12, history: [mark(1, 10)], legs });
      const current = authoritative(
        entry(0, 'in-sync'),
        entry(1, 'resyncing', { last: mark(91, 69) }),
        entry(2, 'stale', { last: mark(2, 12) }),
      );
      expect(told(decide(current, image, link))).toBe('0:in-sync+ 1:resyncing 2:stale+');
    },
  );

  it('gets a bitmap resync if it has been missing since it stored that superblock', () => {
    const current = authoritative(entry(0, 'in-sync'), entry(1, 'missing', { last: mark(1, 9) }));
    expect(told(decide(current, superblock(1)))).toBe('0:in-sync+ 1:stale+');
  });
});

describe('in-sync legs that disagree about the geometry', () => {
  it.each([
    [{ dataSectors: 992 }, '507904 bytes with 4096-byte regions'],
    [{ dataSectors: 1008 }, '516096 bytes with 4096-byte regions'],
    [{ regionSectors: 16 }, '512000 bytes with 8192-byte regions'],
  ])('are refused: %j', (geometry, description) => {
    expect(decide(superblock(0), superblock(1, geometry))).toEqual({
      kind: 'refused',
      reason:
        'the superblocks of two in-sync legs disagree about the mirror: ' +
        `/dev/0 records 512000 bytes with 4096-byte regions, but /dev/1 records ${description}; ` +
        'assemble without the leg that is wrong, then add that leg again with a full resync',
      wouldLoseData: false,
    });
  });
});
