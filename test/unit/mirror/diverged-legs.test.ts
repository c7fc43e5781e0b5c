// Legs that are started apart from each other, by the code that does it for real: each life on some of them, written or
// not, stopped or killed. What comes together again has all that was written, on every leg, or does not start.
import { Prng } from '../../../core/base/prng.ts';
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { NativeWorld, REGION } from './native-fixture.ts';

const LEGS = [0, 1, 2];
const SUBSETS = [[0], [1], [2], [0, 1], [0, 2], [1, 2], LEGS];
const REGIONS = 8;

interface Life {
  readonly present: readonly number[];
  readonly isWritten: boolean;
  readonly isKilled: boolean;
}

const LIVES: readonly Life[] = SUBSETS.flatMap((present) =>
  [false, true].flatMap((isWritten) =>
    [false, true].map((isKilled) => ({ present, isWritten, isKilled })),
  ),
);

/** A set that was written, stopped cleanly, and then lived these lives. The n-th write is of region n. */
class Story {
  private readonly world = new NativeWorld(REGIONS, { legs: LEGS.length });
  private writes = 0;

  constructor(lives: readonly Life[]) {
    this.world.takesAll = true;
    this.write();
    expect(this.world.stop()).toBe(0);
    for (const { present, isWritten, isKilled } of lives) {
      if (!this.start(present)) continue;
      if (isWritten) this.write();
      if (!isKilled) expect(this.world.stop()).toBe(0);
    }
  }

  private write(): void {
    this.writes += 1;
    expect(this.world.write(this.writes, this.writes)).toBe(0);
  }

  /** False: refused, as a split brain. */
  start(present: readonly number[]): boolean {
    try {
      this.world.start(present);
      return true;
    } catch (error) {
      expect(String(error)).toMatch(/split brain/);
      return false;
    }
  }

  /** It shows all that was ever written. */
  hasAll(leg: number): boolean {
    const { world, writes } = this;
    const image = world.image(at(world.legs, leg), world.dataSectors);
    return Array.from({ length: writes }, (_, i) => i + 1).every(
      (region) => image[region * REGION * 512] === region,
    );
  }

  get states(): string {
    return this.world.states();
  }
}

/** All legs together. True: they are refused. */
function isRefused(lives: readonly Life[]): boolean {
  const story = new Story(lives);
  const isWhole = LEGS.some((leg) => story.hasAll(leg));
  const hasStarted = story.start(LEGS);
  const told = JSON.stringify(lives);
  if (hasStarted) {
    expect([told, story.states]).toEqual([told, 'in-sync in-sync in-sync']);
    expect([told, LEGS.map((leg) => story.hasAll(leg))]).toEqual([told, [true, true, true]]);
  } else if (lives.length <= 2) {
    // Later a leg may have missed what another one of its side has.
    expect([told, isWhole]).toEqual([told, false]);
  }
  return !hasStarted;
}

describe('lives of three legs', () => {
  it('are refused after two of them only where no leg has all that was written', () => {
    // The legs are alike: it does not matter which of them are first.
    const firsts = LIVES.filter(({ present }) => present.every((leg, i) => leg === i));
    const refused = firsts.flatMap((one) => LIVES.map((other) => isRefused([one, other])));
    // Four pairs of subsets have no leg in common, and each life has two ends.
    expect(refused.filter(Boolean)).toHaveLength(4 * 4);
  });

  it('lose nothing after many', () => {
    const prng = new Prng(20261220);
    let refused = 0;
    for (let i = 0; i < 100; i += 1) {
      const lives = Array.from({ length: 3 + prng.below(4) }, () => prng.pick(LIVES));
      if (isRefused(lives)) refused += 1;
    }
    expect(refused).toBeGreaterThan(10);
    expect(refused).toBeLessThan(50);
  });

  it('lose nothing where a leg that has changed sides is away, and the one it left comes back', () => {
    const life = (isWritten: boolean, ...present: number[]): Life => {
      return { present, isWritten, isKilled: false };
    };
    const lives = [life(false, 1, 2), life(true, 0), life(false, 0, 2), life(true, 0, 1)];
    expect(isRefused(lives)).toBe(false);
  });

  it('do not part legs that nobody has written, whichever are started', () => {
    const prng = new Prng(7);
    const lives = Array.from({ length: 12 }, (): Life => {
      return { present: prng.pick(SUBSETS), isWritten: false, isKilled: prng.ratio(1, 3) };
    });
    expect(isRefused(lives)).toBe(false);
  });
});

it('keeps a manually failed leg inactive when a branch without writes is merged', () => {
  const world = new NativeWorld(REGIONS, { legs: 3 });
  expect(world.stop()).toBe(0);
  const failLastLeg = (): void => {
    expect(failLeg(world.set, at(world.set.legs, 2), () => undefined)).toBe(true);
    world.settle();
  };
  // Both branches fail leg 2, and only the branch of leg 0 is written.
  world.start([1, 2]);
  failLastLeg();
  expect(world.stop()).toBe(0);
  world.start([0]);
  failLastLeg();
  expect(world.write(1)).toBe(0);
  expect(world.stop()).toBe(0);

  world.start();
  expect(world.states()).toBe('in-sync in-sync stale');
  // The next assembly must accept leg 2 although the resync has overwritten the bitmaps of leg 1.
  expect(world.stop()).toBe(0);
  world.start();
  expect(world.states()).toBe('in-sync in-sync stale');
});
