// Thousands of seeds, of every kind. In one process: V8 takes seconds to compile the simulator well.
import { PATIENCE_MS } from './runner/spawn.ts';
import type { TellsZeroes } from './devices/disk.ts';
import { failuresOf, KIND_NAMES, KINDS, type Kind } from './runner/kinds.ts';
import { drawLegOptions, drawOptions } from './harness/options.ts';
import { runSeed } from './scenarios/swarm.ts';

describe('the mirror, simulated', () => {
  it.each(KIND_NAMES.map((kind) => [kind, KINDS[kind].seedsInCi] as const))(
    'holds with %s in %i seeds',
    (kind, count) => {
      expect(failuresOf(KINDS[kind].play, count)).toEqual([]);
    },
    PATIENCE_MS,
  );
});

// Copies do not read what legs say is zero: files say so at once, servers when they are asked.
describe('the mirror, simulated on legs that say what is zero', () => {
  const telling =
    (tellsZeroes: TellsZeroes): Kind['play'] =>
    (seed) =>
      runSeed({ ...(seed % 2 === 0 ? drawOptions(seed) : drawLegOptions(seed)), tellsZeroes });

  it.each(['at once', 'when asked'] as const)('holds: %s', (tells) => {
    expect(failuresOf(telling(tells), 120)).toEqual([]);
  });

  it('would not hold if they lied', () => {
    expect(failuresOf(telling('falsely'), 20)).not.toEqual([]);
  });
});
