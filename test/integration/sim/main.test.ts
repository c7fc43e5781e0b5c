// Smoke tests for the simulator's command line (test/sim/main.ts), which runs as a child process.
import { SIM_TIMEOUT_MS, runSimCli } from '../../sim/runner/spawn.ts';

it.each([
  ['--kind scrub --count 2 --jobs 1', /^2 seeds, 0 failed/],
  ['--small 0 --faults 0', /^[1-9]\d* small scenarios, .*, 0 failed/],
])(
  'prints a summary and exits with status 0 for npm run soak -- sim %s',
  (args, expectedOutput) => {
    const { status, stdout } = runSimCli(...args.split(' '));
    expect(stdout.trim().split('\n').at(-1)).toMatch(expectedOutput);
    expect(status).toBe(0);
  },
  SIM_TIMEOUT_MS,
);
