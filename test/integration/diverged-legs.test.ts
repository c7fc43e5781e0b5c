// Tests assembly after subsets of a three-leg mirror were activated separately. Each activation (an
// incarnation) uses some of the legs, may write, and ends with a clean stop or a crash. When all
// legs are finally assembled, either every leg must end up with every write, or assembly must
// report a split brain. The tests run the real mirror code on in-memory legs (`MirrorFixture`).
//
// A branch is a series of incarnations that each continue from the previous one. A split brain
// means that assembly refuses the legs because two branches may each have writes that the other
// does not.
import { Prng } from '../support/util/prng.ts';
import { failLeg } from '../../core/mirror/legs/membership.ts';
import { at } from '../sim/util/at.ts';
import { MirrorFixture, REGION_SECTORS } from '../unit/mirror/mirror-fixture.ts';

const LEGS = [0, 1, 2];
const SUBSETS = [[0], [1], [2], [0, 1], [0, 2], [1, 2], LEGS];
const REGIONS = 8;

/**
 * One activation of the mirror: the legs that take part, whether a client writes, and whether the
 * activation ends with a crash instead of a clean stop.
 */
interface Incarnation {
  readonly present: readonly number[];
  readonly isWritten: boolean;
  readonly isKilled: boolean;
}

/** Every combination of present legs, written or not, and stopped or crashed. */
const INCARNATIONS: readonly Incarnation[] = SUBSETS.flatMap((present) =>
  [false, true].flatMap((isWritten) =>
    [false, true].map((isKilled) => ({ present, isWritten, isKilled })),
  ),
);

/**
 * A mirror that is written once and stopped cleanly, and then runs the given incarnations, skipping
 * those that are refused. Write number n fills region n with the byte n.
 */
class Scenario {
  private readonly fixture = new MirrorFixture(REGIONS, { legs: LEGS.length });
  private writes = 0;

  constructor(incarnations: readonly Incarnation[]) {
    this.fixture.reAddsStaleLegs = true;
    this.write();
    expect(this.fixture.stop()).toBe(0);
    for (const { present, isWritten, isKilled } of incarnations) {
      if (!this.start(present)) continue;
      if (isWritten) this.write();
      if (!isKilled) expect(this.fixture.stop()).toBe(0);
    }
  }

  private write(): void {
    this.writes += 1;
    expect(this.fixture.write(this.writes, this.writes)).toBe(0);
  }

  /** Starts the mirror on the `present` legs. Returns false if assembly reports a split brain. */
  start(present: readonly number[]): boolean {
    try {
      this.fixture.start(present);
      return true;
    } catch (error) {
      expect(String(error)).toMatch(/split brain/);
      return false;
    }
  }

  /** Returns true if the leg contains every write of the scenario. */
  hasAllWrites(leg: number): boolean {
    const { fixture, writes } = this;
    const image = fixture.readImage(at(fixture.legs, leg), fixture.dataSectors);
    return Array.from({ length: writes }, (_, i) => i + 1).every(
      (region) => image[region * REGION_SECTORS * 512] === region,
    );
  }

  get states(): string {
    return this.fixture.states();
  }
}

/**
 * Runs the incarnations and then assembles all legs. Returns true if assembly reports a split
 * brain, and false if the mirror starts.
 *
 * If the mirror starts, asserts that all legs are in sync and contain every write. After a split
 * brain with at most two incarnations, asserts that no single leg had all the writes.
 */
function isRefused(incarnations: readonly Incarnation[]): boolean {
  const scenario = new Scenario(incarnations);
  const anyLegHasAllWrites = LEGS.some((leg) => scenario.hasAllWrites(leg));
  const hasStarted = scenario.start(LEGS);
  const label = JSON.stringify(incarnations);
  if (hasStarted) {
    expect({ label, states: scenario.states }).toEqual({
      label,
      states: 'in-sync in-sync in-sync',
    });
    const hasAllWrites = LEGS.map((leg) => scenario.hasAllWrites(leg));
    expect({ label, hasAllWrites }).toEqual({ label, hasAllWrites: [true, true, true] });
  } else if (incarnations.length <= 2) {
    // A refusal is justified only if no leg has all the writes. This check is limited to short
    // histories, because in longer ones the legs of one branch can differ from each other.
    expect({ label, anyLegHasAllWrites }).toEqual({ label, anyLegHasAllWrites: false });
  }
  return !hasStarted;
}

describe('three legs that were activated separately', () => {
  it('are refused after two incarnations only if no leg has all the writes', () => {
    // The legs are interchangeable, so the first incarnation needs only [0], [0, 1] and [0, 1, 2].
    const firstIncarnations = INCARNATIONS.filter(({ present }) =>
      present.every((leg, i) => leg === i),
    );
    const refused = firstIncarnations.flatMap((first) =>
      INCARNATIONS.map((second) => isRefused([first, second])),
    );
    // Four pairs of subsets have no leg in common, and each of the two incarnations can stop or
    // crash.
    expect(refused.filter(Boolean)).toHaveLength(4 * 4);
  });

  it('lose no write in random histories of three to six incarnations', () => {
    const prng = new Prng(20261220);
    let refused = 0;
    for (let i = 0; i < 100; i += 1) {
      const incarnations = Array.from({ length: 3 + prng.below(4) }, () => prng.pick(INCARNATIONS));
      if (isRefused(incarnations)) refused += 1;
    }
    expect(refused).toBeGreaterThan(10);
    expect(refused).toBeLessThan(50);
  });

  it('lose no write if a leg changes branches and is absent when the leg from its old branch returns', () => {
    const incarnation = (isWritten: boolean, ...present: number[]): Incarnation => {
      return { present, isWritten, isKilled: false };
    };
    const incarnations = [
      incarnation(false, 1, 2),
      incarnation(true, 0),
      incarnation(false, 0, 2),
      incarnation(true, 0, 1),
    ];
    expect(isRefused(incarnations)).toBe(false);
  });

  it('never cause a split brain if no incarnation wrote', () => {
    const prng = new Prng(7);
    const incarnations = Array.from({ length: 12 }, (): Incarnation => {
      return { present: prng.pick(SUBSETS), isWritten: false, isKilled: prng.ratio(1, 3) };
    });
    expect(isRefused(incarnations)).toBe(false);
  });
});

it('keeps a manually failed leg inactive when a branch without writes is merged', () => {
  const fixture = new MirrorFixture(REGIONS, { legs: 3 });
  expect(fixture.stop()).toBe(0);
  const failLastLeg = (): void => {
    expect(failLeg(fixture.mirror, at(fixture.mirror.legs, 2), () => undefined)).toBe(true);
    fixture.drain();
  };
  // Both branches fail leg 2, and only the branch of leg 0 is written.
  fixture.start([1, 2]);
  failLastLeg();
  expect(fixture.stop()).toBe(0);
  fixture.start([0]);
  failLastLeg();
  expect(fixture.write(1)).toBe(0);
  expect(fixture.stop()).toBe(0);

  fixture.start();
  expect(fixture.states()).toBe('in-sync in-sync stale');
  // The bitmaps of leg 1 showed that the branch of legs 1 and 2 wrote nothing, but the resync has
  // overwritten them. The next assembly must still not report a split brain for leg 2.
  expect(fixture.stop()).toBe(0);
  fixture.start();
  expect(fixture.states()).toBe('in-sync in-sync stale');
});
