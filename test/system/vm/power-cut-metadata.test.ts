import { itSurvivesPowerCuts } from './support/power-cut.ts';

// Kills a user-mode-linux guest three times while it writes to a mirror, and checks that all
// fsynced data survives and that repeated reads return the same data. The mirror stores its
// write-intent bitmap on the legs, which are two files. Unflushed writes are in
// the guest's page cache, so the power cut discards them.
itSurvivesPowerCuts({
  cuts: 3,
  legKind: 'buffered files',
  a: '/var/legs/a',
  b: '/var/legs/b',
});
