// Small stories are not drawn: all of them are played. The longer ones take too long for CI: README.md has them.
import { PATIENCE_MS, sim } from './cli.ts';

describe('the mirror, in every small story', () => {
  it.each([
    [1, 2, 1440],
    [2, 1, 2198],
  ])(
    'holds: up to %i requests and %i faults',
    (requests, faults, stories) => {
      const { status, stdout } = sim('--small', String(requests), '--faults', String(faults));
      const held = `^${stories} small stories, \\d+ cases, \\d+ of them played, 0 failed$`;
      expect(stdout).toMatch(new RegExp(held, 'm'));
      expect(status).toBe(0);
    },
    PATIENCE_MS,
  );
});
