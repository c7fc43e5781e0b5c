// The command line of the long judges.
import { PATIENCE_MS, sim } from './runner/spawn.ts';

it.each([
  ['--kind scrub --count 2 --jobs 1', /^2 seeds, 0 failed/],
  ['--small 1 --faults 0', /^[1-9]\d* small stories, .*, 0 failed/],
])(
  'npm run test:sim -- %s',
  (words, said) => {
    const { status, stdout } = sim(...words.split(' '));
    expect(stdout.trim().split('\n').at(-1)).toMatch(said);
    expect(status).toBe(0);
  },
  PATIENCE_MS,
);
