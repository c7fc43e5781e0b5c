// Simulator checker for invariant I21, which scenarios/hard-disks.ts applies.

import type { Checker } from './checker.ts';

export const rebuildProgressChecker: Checker = {
  name: 'I21',
  description:
    'a rebuild is given up only if it makes no progress, and a pause fails a leg only if a client waits',
};
