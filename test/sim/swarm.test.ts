// Thousands of seeds: the swarm under every log, with legs that come and go, behind a network, damaged under a scrub.
import { PATIENCE_MS, playKind } from './cli.ts';
import { DEPARTURES } from './departures.ts';
import { GROWTHS } from './growth-story.ts';

describe('the mirror, simulated', () => {
  it.each([
    ['core', 1500],
    ['legs', 300],
    ['disk', 300],
    ['disk-legs', 100],
    ['native', 300],
    ['native-legs', 200],
    ['native-meta', 40],
    ['native-grow', 60],
    ['remote', 300],
    ['remote-swaps', 200],
    ['remote-renewals', 200],
    ['cut', 200],
    ['scrub', 1000],
    ['departures', DEPARTURES],
    ['growth', GROWTHS],
    ['apart', 600],
    ['two-hosts', 300],
  ])(
    'holds with %s in %i seeds',
    (kind, count) => {
      expect(playKind(kind, count)).toMatch(/exit 0$/);
    },
    PATIENCE_MS,
  );
});
