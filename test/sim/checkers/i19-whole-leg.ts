// Simulator checker for invariant I19, which scenarios/whole-leg.ts applies.

import type { Checker } from './checker.ts';

export const wholeLegChecker: Checker = {
  name: 'I19',
  description: 'a changed or older leg is not a source, and a crash alone costs no full resync',
};
