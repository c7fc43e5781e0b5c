// What `npm test` plays of the simulator: every seed that once found a bug, and a few of each kind. CI plays many more
// (swarm.test.ts), all small stories and the planted bugs; see README.md.
import { drawClientOptions } from './clients/options.ts';
import { failuresOf, KIND_NAMES, KINDS, type KindName } from './runner/kinds.ts';
import { REGRESSIONS } from './runner/regressions.ts';
import { runSeed } from './scenarios/swarm.ts';

const FOUND = Object.entries(REGRESSIONS).flatMap(([kind, seeds]) =>
  Object.entries(seeds).map(([seed, bug]) => [kind as KindName, Number(seed), bug] as const),
);

describe('the mirror, simulated', () => {
  it.each(FOUND)('holds in %s seed %i, which has found: %s', (kind, seed) => {
    expect(KINDS[kind].play(seed).failure).toBeNull();
  });

  it.each(KIND_NAMES)('holds in the first seeds of %s', (kind) => {
    const { play, seedsInCi } = KINDS[kind];
    expect(failuresOf(play, Math.ceil(seedsInCi / 50))).toEqual([]);
  });

  it('plays a seed the same way twice', () => {
    const lines = (): string[] => {
      const trace: string[] = [];
      runSeed(drawClientOptions(7), (line) => trace.push(line));
      return trace;
    };
    const first = lines();
    expect(first.filter((line) => line.includes('nbd: ')).length).toBeGreaterThan(10);
    expect(lines()).toEqual(first);
  });
});
