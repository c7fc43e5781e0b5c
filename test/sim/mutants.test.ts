// The judge is judged: bugs are planted into core one by one, and each must be found.
import { PATIENCE_MS, sim } from './runner/spawn.ts';
import { HUNTS, type HuntName } from './mutants/runner.ts';

const NAMES = Object.keys(HUNTS) as HuntName[];

describe('the simulator', () => {
  it.each(NAMES)(
    'finds every bug planted for %s',
    (name) => {
      const { status, stdout } = sim('--mutants', '--kind', name);
      console.log(stdout);
      expect(stdout).not.toContain('SURVIVED');
      // A line a bug, and the head of the table.
      expect(stdout.trim().split('\n').length).toBe(HUNTS[name].length + 2);
      expect(status).toBe(0);
    },
    PATIENCE_MS,
  );
});
