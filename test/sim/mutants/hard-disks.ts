// Mutants (injected bugs, see inject.ts) for invariants I20 and I21. They are part of the `core` suite.
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { ChecksumUnitRepair } from '../../../core/mirror/checksums/unit-repair.ts';
import { RequestPool } from '../../../core/mirror/io/request-pool.ts';
import { LegErrorHandler } from '../../../core/mirror/legs/errors.ts';
import { LegIoAccounting } from '../../../core/mirror/legs/io-accounting.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { CopySourceSelector } from '../../../core/mirror/resync/copy-source.ts';
import { RegionScrubber } from '../../../core/mirror/scrub/scrub-region.ts';
import { ScrubPass } from '../../../core/mirror/scrub/scrub-pass.ts';
import { ReAddBackoff } from '../../../daemon/devices/membership/backoff.ts';
import { runLateErrors, runPausedRebuild } from '../scenarios/hard-disks.ts';
import { mutantFactory, patchMethod, type Mutant } from './inject.ts';

const lateErrorMutant = mutantFactory(runLateErrors);
const rebuildMutant = mutantFactory(runPausedRebuild);

export const HARD_DISK_MUTANTS: readonly Mutant[] = [
  lateErrorMutant('discard the error of an abandoned read', 9, () =>
    patchMethod(LegIoAccounting.prototype, 'onLateError', () => undefined),
  ),
  lateErrorMutant('forget the failed reads of an ejected leg', 5, () =>
    patchMethod(LegErrorHandler.prototype, 'rewriteAfterReAdd', () => undefined),
  ),
  lateErrorMutant('rewrite a read that timed out only when its error arrives', 6, () =>
    patchMethod(DmIoClient.prototype, 'forEachAbandoned', () => undefined),
  ),
  lateErrorMutant('forget pending repairs at a stop', 7, () =>
    patchMethod(LegErrorHandler.prototype, 'leaveRepairsToScrub', () => undefined),
  ),
  lateErrorMutant('ignore read errors in the checksum area', 3, () =>
    patchMethod(ChecksumUnitRepair.prototype, 'add', () => undefined),
  ),
  lateErrorMutant('count a scrub without one leg as complete', 8, () =>
    patchMethod(ScrubPass.prototype, 'isIncomplete', () => false),
  ),
  lateErrorMutant('search for a slow bad block in a scrub by halving', 2, () =>
    patchMethod(RegionScrubber.prototype, 'rememberSlowErrors', () => undefined),
  ),
  rebuildMutant('read each sector of a slow bad block in a resync', 3, () =>
    patchMethod(CopySourceSelector.prototype, 'isLostAsWhole', () => false),
  ),
  rebuildMutant('apply the timeout of clients to background work', 2, () =>
    patchMethod(MirrorDevice.prototype, 'pollWaiters', () => true),
  ),
  rebuildMutant('let clients wait for the timeout of background work', 2, () =>
    patchMethod(MirrorDevice.prototype, 'pollWaiters', () => false),
  ),
  rebuildMutant('overlook a read that waits for the lock of a paused copy', 2, () =>
    patchMethod(RequestPool.prototype, 'pollStalled', () => false),
  ),
  rebuildMutant('count re-add attempts regardless of progress', 4, () =>
    patchMethod<ReAddBackoff, [object, number]>(
      ReAddBackoff.prototype,
      'observe',
      (_, call, [status, nowMs]) => call({ ...status, outOfSyncBytes: Infinity }, nowMs),
    ),
  ),
  rebuildMutant('count every re-add as progress', 1, () =>
    patchMethod<ReAddBackoff, [string]>(
      ReAddBackoff.prototype,
      'recordResyncStart',
      (backoff, _, [leg]) => backoff.reset(leg),
    ),
  ),
];
