// The worker process of jobs.ts. Runs every `step`-th simulator seed from `firstSeed` up to but
// excluding `end`, and sends each result to the parent. Stops early at the deadline or when the
// parent disconnects. The arguments are the scenario kind, `firstSeed`, `step`, `end` and the
// deadline as a `Date.now()` value. Each result is a pair of the seed and its failure message, or
// null if the seed passed.
import { SCENARIO_KINDS, resolveKind, type KindName } from './runner/kinds.ts';

const [kind = '', ...numbers] = process.argv.slice(2);
const [firstSeed = 0, step = 1, end = 0, deadlineMs = 0] = numbers.map(Number);

process.on('disconnect', () => process.exit());
for (let seed = firstSeed; seed < end && Date.now() < deadlineMs; seed += step) {
  const { failure } = SCENARIO_KINDS[resolveKind(kind as KindName | 'mix', seed)].run(seed);
  await new Promise((resolve) => process.send?.([seed, failure?.message ?? null], resolve));
}
process.disconnect?.();
