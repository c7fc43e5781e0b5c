import { itSurvivesPowerCuts } from './support/power-cut.ts';

// What was not flushed was in the page cache, and is gone.
itSurvivesPowerCuts({
  cuts: 3,
  log: 'native',
  legKind: 'files of the page cache',
  a: '/var/legs/a',
  b: '/var/legs/b',
});
