// Legs that are started apart from each other, by the code that does it for real: each life on some of them, written or
// not, stopped or killed. What comes together again has all that was written, on every leg, or does not start.
import { Prng } from '../../../core/base/prng.ts';
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { NativeFixture, REGION_SECTORS } from './native-fixture.ts';

const LEGS = [0, 1, 2];
const SUBSETS = [[0], [1], [2], [0, 1], [0, 2], [1, 2], LEGS];
const REGIONS = 8;

interface Incarnation {
  readonly present: readonly number[];
  readonly isWritten: boolean;
  readonly isKilled: boolean;
}

const INCARNATIONS: readonly Incarnation[] = SUBSETS.flatMap((present) =>
  [false, true].flatMap((isWritten) =>
    [false, true].map((isKilled) => ({ present, isWritten, isKilled })),
  ),
);

/** A set that was written, stopped cleanly, and then lived these lives. The n-th write is of region n. */
class Scenario {
  private readonly fixture = new NativeFixture(REGIONS, { legs: LEGS.length });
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

  /** False: refused, as a split brain. */
  start(present: readonly number[]): boolean {
    try {
      this.fixture.start(present);
      return true;
    } catch (error) {
      expect(String(error)).toMatch(/split brain/);
      return false;
    }
  }

  /** It shows all that was ever written. */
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

/** All legs together. True: they are refused. */
function isRefused(incarnations: readonly Incarnation[]): boolean {
  const scenario = new Scenario(incarnations);
  const anyLegHasAllWrites = LEGS.some((leg) => scenario.hasAllWrites(leg));
  const hasStarted = scenario.start(LEGS);
  const label = JSON.stringify(incarnations);
  if (hasStarted) {
    expect([label, scenario.states]).toEqual([label, 'in-sync in-sync in-sync']);
    expect([label, LEGS.map((leg) => scenario.hasAllWrites(leg))]).toEqual([
      label,
      [true, true, true],
    ]);
  } else if (incarnations.length <= 2) {
    // Later a leg may have missed what another one of its side has.
    expect([label, anyLegHasAllWrites]).toEqual([label, false]);
  }
  return !hasStarted;
}

describe('lives of three legs', () => {
  it('are refused after two of them only where no leg has all that was written', () => {
    // The legs are alike: it does not matter which of them are first.
    const firstIncarnations = INCARNATIONS.filter(({ present }) =>
      present.every((leg, i) => leg === i),
    );
    const refused = firstIncarnations.flatMap((first) =>
      INCARNATIONS.map((second) => isRefused([first, second])),
    );
    // Four pairs of subsets have no leg in common, and each life has two ends.
    expect(refused.filter(Boolean)).toHaveLength(4 * 4);
  });

  it('lose nothing after many', () => {
    const prng = new Prng(20261220);
    let refused = 0;
    for (let i = 0; i < 100; i += 1) {
      const incarnations = Array.from({ length: 3 + prng.below(4) }, () => prng.pick(INCARNATIONS));
      if (isRefused(incarnations)) refused += 1;
    }
    expect(refused).toBeGreaterThan(10);
    expect(refused).toBeLessThan(50);
  });

  it('lose nothing where a leg that has changed sides is away, and the one it left comes back', () => {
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

  it('do not part legs that nobody has written, whichever are started', () => {
    const prng = new Prng(7);
    const incarnations = Array.from({ length: 12 }, (): Incarnation => {
      return { present: prng.pick(SUBSETS), isWritten: false, isKilled: prng.ratio(1, 3) };
    });
    expect(isRefused(incarnations)).toBe(false);
  });
});

it('keeps a manually failed leg inactive when a branch without writes is merged', () => {
  const fixture = new NativeFixture(REGIONS, { legs: 3 });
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
  // The next assembly must accept leg 2 although the resync has overwritten the bitmaps of leg 1.
  expect(fixture.stop()).toBe(0);
  fixture.start();
  expect(fixture.states()).toBe('in-sync in-sync stale');
});
