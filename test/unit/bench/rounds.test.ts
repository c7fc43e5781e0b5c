// Tests the order of the benchmark's trials, and the arithmetic of its A/B comparison.
import { renderBuildComparison } from '../../bench/compare-builds.ts';
import { defineTrial, runRounds } from '../../bench/rounds.ts';

const context = { rounds: 3, signal: new AbortController().signal };

it('reverses the order of the trials every round', async () => {
  let calls = 0;
  const measure = () => Promise.resolve({ p50Us: (calls += 1) });
  const trials = [defineTrial('a', measure), defineTrial('b', measure)];
  expect(await runRounds(context, 'load', trials)).toEqual({
    load: { a: { p50Us: [1, 4, 5] }, b: { p50Us: [2, 3, 6] } },
  });
});

it('names the candidate whose trial fails', async () => {
  const trial = defineTrial('nbdkit', () => Promise.reject(new Error('EIO')));
  await expect(runRounds(context, 'load', [trial])).rejects.toThrow('nbdkit: EIO');
});

it('divides this build by the baseline within each round, so that a slow round cancels out', () => {
  const load = {
    'dmiod, before': { mibPerSecond: [100, 10, 100, 100, 100, 100] },
    dmiod: { mibPerSecond: [200, 20, 190, 200, 200, 210] },
  };
  expect(renderBuildComparison({ load })).toMatch(
    /\| load +\| dmiod +\| MiB\/s +\| +100 \| +200 \| +2\.00x \| +1\.90x to 2\.10x \|$/,
  );
});
