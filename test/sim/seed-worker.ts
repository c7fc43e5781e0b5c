// A process that plays every so-many-th seed and tells its parent of each (jobs.ts).
import { KINDS, kindOf, type KindName } from './runner/kinds.ts';

const [kind = '', ...numbers] = process.argv.slice(2);
const [first = 0, step = 1, end = 0, untilMs = 0] = numbers.map(Number);

process.on('disconnect', () => process.exit());
for (let seed = first; seed < end && Date.now() < untilMs; seed += step) {
  const { failure } = KINDS[kindOf(kind as KindName | 'mix', seed)].play(seed);
  await new Promise((sent) => process.send?.([seed, failure?.message ?? null], sent));
}
process.disconnect();
