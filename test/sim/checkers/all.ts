import { answeredOnce } from './c1-answered-once.ts';
import { afterEnd } from './c2-no-io-after-close.ts';
import { neighbours } from './c3-client-isolation.ts';
import { nothingLeft } from './c4-no-leaks.ts';
import { allocation } from './c5-allocation.ts';
import { slots } from './c6-use-after-free.ts';
import type { Checker } from './checker.ts';
import { mapCovers } from './d03-bitmap.ts';
import { failureCommitted } from './d2-failure-committed.ts';
import { outNotice } from './failure-notice.ts';
import { lossTold } from './d8-writeback-error.ts';
import { READ_LAWS } from './i01-i02-i03-i06-i15-reads.ts';
import { flushAll } from './i04-flush-all.ts';
import { anyLegAlone } from './i05-any-leg-alone.ts';
import { staleNeverServed } from './i07-stale-never-served.ts';
import { bitsSuperset } from './i08-out-of-sync-bitmap.ts';
import { convergence } from './i09-convergence.ts';
import { lastCopy } from './i10-last-copy.ts';
import { splitBrain } from './i11-split-brain.ts';
import { fencing } from './i12-fencing.ts';
import { overlap } from './i13-overlap.ts';
import { boundedWait } from './i14-bounded-wait.ts';
import { metadata } from './i16-metadata.ts';
import { zeroes } from './i17-zeroes.ts';
import { resources } from './i18-resources.ts';
import { memory } from './memory.ts';
import { sumsAreRight } from './s1-checksums.ts';

/** What a client sees comes first, so that a failure is named after the gravest law it breaks. */
export const CHECKERS: readonly Checker[] = [
  ...READ_LAWS,
  lastCopy,
  lossTold,
  flushAll,
  anyLegAlone,
  failureCommitted,
  staleNeverServed,
  bitsSuperset,
  mapCovers,
  sumsAreRight,
  splitBrain,
  fencing,
  outNotice,
  overlap,
  boundedWait,
  metadata,
  zeroes,
  convergence,
  resources,
  memory,
  answeredOnce,
  afterEnd,
  neighbours,
  nothingLeft,
  allocation,
  slots,
];
