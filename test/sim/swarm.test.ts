// Thousands of seeds, of every kind. In one process: V8 takes seconds to compile the simulator well.
import { SIM_TIMEOUT_MS } from './runner/spawn.ts';
import type { ZeroReporting } from './devices/disk.ts';
import { collectFailures, KIND_NAMES, SCENARIO_KINDS, type ScenarioKind } from './runner/kinds.ts';
import { genLegChangeOptions, genOptions } from './harness/options.ts';
import { runSwarm } from './scenarios/swarm.ts';

describe('the mirror, simulated', () => {
  it.each(KIND_NAMES.map((kind) => [kind, SCENARIO_KINDS[kind].seedsInCi] as const))(
    'holds with %s in %i seeds',
    (kind, count) => {
      expect(collectFailures(SCENARIO_KINDS[kind].run, count)).toEqual([]);
    },
    SIM_TIMEOUT_MS,
  );
});

// Copies do not read what legs say is zero: files say so at once, servers when they are asked.
describe('the mirror, simulated on legs that say what is zero', () => {
  const withZeroReporting =
    (zeroReporting: ZeroReporting): ScenarioKind['run'] =>
    (seed) =>
      runSwarm({
        ...(seed % 2 === 0 ? genOptions(seed) : genLegChangeOptions(seed)),
        zeroReporting,
      });

  it.each(['at once', 'when asked'] as const)('holds: %s', (mode) => {
    expect(collectFailures(withZeroReporting(mode), 120)).toEqual([]);
  });

  it('would not hold if they lied', () => {
    expect(collectFailures(withZeroReporting('falsely'), 20)).not.toEqual([]);
  });
});
