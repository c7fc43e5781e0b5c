// Runs the mirror in the simulator with thousands of seeds, covering every kind (family) of
// scenarios. A seed selects one reproducible run, which passes if none of the simulator's invariant
// checks fails. All seeds run in one process, because V8 needs several seconds to optimize the
// simulator.
import { IS_LONG_RUN } from '../../support/long-run.ts';
import { SIM_TIMEOUT_MS } from '../../sim/runner/spawn.ts';
import type { ZeroReporting } from '../../sim/devices/disk.ts';
import {
  collectFailures,
  KIND_NAMES,
  SCENARIO_KINDS,
  type ScenarioKind,
} from '../../sim/runner/kinds.ts';
import { genLegChangeOptions, genOptions } from '../../sim/harness/options.ts';
import { runSwarm } from '../../sim/scenarios/swarm.ts';

/** CI runs a sample of the seeds if a kind has at least this many, and otherwise all of them. */
const MIN_SEEDS_TO_SAMPLE = 100;
/** A prime, because scenarios derive some of their parameters from small divisors of the seed. */
const SAMPLE_INTERVAL = 13;

describe('the simulated mirror', () => {
  it.each(KIND_NAMES)(
    'keeps its invariants in %s scenarios',
    (kind) => {
      const { run, seeds } = SCENARIO_KINDS[kind];
      const isSelected = (seed: number): boolean =>
        IS_LONG_RUN || seeds < MIN_SEEDS_TO_SAMPLE || seed % SAMPLE_INTERVAL === 0;
      expect(collectFailures(run, seeds, isSelected)).toEqual([]);
    },
    SIM_TIMEOUT_MS,
  );
});

// A resync does not read ranges that a leg reports as zero. Files report those ranges synchronously
// ('at once'), and NBD servers in reply to a query ('when asked'). The mode 'falsely' reports all
// data as zero. It must cause a failure, which proves that the resync uses the reports.
describe('the simulated mirror on legs that report zero ranges', () => {
  const withZeroReporting =
    (zeroReporting: ZeroReporting): ScenarioKind['run'] =>
    (seed) =>
      runSwarm({
        ...(seed % 2 === 0 ? genOptions(seed) : genLegChangeOptions(seed)),
        zeroReporting,
      });

  it.each(['at once', 'when asked'] as const)(
    'keeps its invariants if the legs report zero ranges %s',
    (mode) => {
      expect(collectFailures(withZeroReporting(mode), 120)).toEqual([]);
    },
  );

  it('violates an invariant if the legs report data as zero', () => {
    expect(collectFailures(withZeroReporting('falsely'), 20)).not.toEqual([]);
  });
});
