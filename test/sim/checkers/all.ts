/*
 * Lists the checkers of the simulator. Each checker verifies one invariant of the mirror or the NBD
 * server; checker.ts defines the interface.
 */

import { answeredOnceChecker } from './c1-answered-once.ts';
import { noIoAfterCloseChecker } from './c2-no-io-after-close.ts';
import { clientIsolationChecker } from './c3-client-isolation.ts';
import { noLeaksChecker } from './c4-no-leaks.ts';
import { allocationChecker } from './c5-allocation.ts';
import { useAfterFreeChecker } from './c6-use-after-free.ts';
import type { Checker } from './checker.ts';
import { bitmapCoverageChecker } from './d03-bitmap.ts';
import { superblockCopiesChecker } from './d1-superblock-copies.ts';
import { failureCommittedChecker } from './d2-failure-committed.ts';
import { failureNoticeChecker } from './failure-notice.ts';
import { writebackErrorChecker } from './d8-writeback-error.ts';
import { READ_CHECKERS } from './i01-i02-i03-i06-i15-reads.ts';
import { flushDurabilityChecker } from './i04-flush-all.ts';
import { anyLegAloneChecker } from './i05-any-leg-alone.ts';
import { noStaleReadChecker } from './i07-stale-never-served.ts';
import { outOfSyncBitmapChecker } from './i08-out-of-sync-bitmap.ts';
import { convergenceChecker } from './i09-convergence.ts';
import { lastCopyChecker } from './i10-last-copy.ts';
import { splitBrainChecker } from './i11-split-brain.ts';
import { fencingChecker } from './i12-fencing.ts';
import { overlapChecker } from './i13-overlap.ts';
import { boundedWaitChecker } from './i14-bounded-wait.ts';
import { metadataChecker } from './i16-metadata.ts';
import { zeroesChecker } from './i17-zeroes.ts';
import { resourcesChecker } from './i18-resources.ts';
import { readRepairChecker } from './i20-read-repair.ts';
import { rebuildProgressChecker } from './i21-rebuild-progress.ts';
import { powerCutChecker } from './i23-power-cut.ts';
import { memoryChecker } from './memory.ts';
import { checksumsChecker } from './s1-checksums.ts';
import { checksumCoverageChecker } from './s3-checksum-coverage.ts';

/**
 * All checkers, in the order in which they run. Checks of client-visible behavior come first, so
 * that a failure is reported under the most serious invariant that it violates.
 */
export const CHECKERS: readonly Checker[] = [
  ...READ_CHECKERS,
  lastCopyChecker,
  writebackErrorChecker,
  flushDurabilityChecker,
  anyLegAloneChecker,
  failureCommittedChecker,
  noStaleReadChecker,
  outOfSyncBitmapChecker,
  bitmapCoverageChecker,
  checksumsChecker,
  splitBrainChecker,
  fencingChecker,
  failureNoticeChecker,
  overlapChecker,
  boundedWaitChecker,
  metadataChecker,
  superblockCopiesChecker,
  zeroesChecker,
  convergenceChecker,
  checksumCoverageChecker,
  resourcesChecker,
  readRepairChecker,
  rebuildProgressChecker,
  powerCutChecker,
  memoryChecker,
  answeredOnceChecker,
  noIoAfterCloseChecker,
  clientIsolationChecker,
  noLeaksChecker,
  allocationChecker,
  useAfterFreeChecker,
];
