import { itSurvivesPowerCuts } from './support/power-cut.ts';

// Runs the power-cut scenario with the persistent (native) log on two files. Unflushed writes are
// in the guest's page cache, so the cut discards them.
itSurvivesPowerCuts({
  cuts: 3,
  log: 'native',
  legKind: 'buffered files',
  a: '/var/legs/a',
  b: '/var/legs/b',
});
