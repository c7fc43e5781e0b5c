// Mutants (injected bugs, see inject.ts) for the disk log, which keeps the write-intent bitmap on a
// separate log device in the format of the kernel's dm-log. Each entry gives the bug, a seed with
// which the simulator detects the bug, and the patch that injects it.
//
// In the patches, 'A' is dm-mirror's health character for a log device that is alive.
// `reuseNativeMutant` takes a bug from native.ts, which tests bitmaps stored on the legs, and gives
// it a seed for the disk log. With `forgottenLossMutant`, the mirror does not record in its
// metadata that a flush has failed on every in-sync leg.
import { ERRNO } from '../../../core/base/errno.ts';
import type { RegionStateSource } from '../../../core/mirror/bitmap/store.ts';
import { DmLogStore } from '../../../core/mirror/bitmap/dm-log-store.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { DirtyLog } from '../../../core/mirror/bitmap/write-intent.ts';
import { DIRTY_STATE, RegionDirtyState } from '../../../core/mirror/bitmap/dirty-state.ts';
import { forgottenLossMutant } from './faults.ts';
import { reuseNativeMutant } from './native.ts';
import { patchMethod, defineMutant, type Mutant } from './inject.ts';

export const DISK_MUTANTS: readonly Mutant[] = [
  reuseNativeMutant('write data before the dirty bit', 3),
  reuseNativeMutant('treat a dirty bit as durable on submission', 144),
  reuseNativeMutant('clear dirty bits before the flush', 11),
  reuseNativeMutant('clear the dirty bit of a region that is being written', 361),
  forgottenLossMutant(41, 'disk'),
  defineMutant('do not flush the log device', 3, () =>
    patchMethod<{ finishWrite(errno: number, health: string): void }, [DmIoRequest]>(
      DmLogStore.prototype,
      'dmIoDone',
      (log, call, [request]) =>
        request.errorBits.isEmpty ? log.finishWrite(ERRNO.OK, 'A') : call(),
    ),
  ),
  defineMutant('ignore an error of the log device', 254, () =>
    patchMethod(DmLogStore.prototype, 'finishWrite', (_, call) => call(ERRNO.OK, 'A')),
  ),
  defineMutant('write data although setting the dirty bit failed', 3, () =>
    patchMethod(DirtyLog.prototype, 'onWriteDone', (_, call) => call(ERRNO.OK)),
  ),
  defineMutant('store the dirty bit of the neighboring region', 228, () =>
    patchMethod<DmLogStore, [number, DirtyLog, ...unknown[]]>(
      DmLogStore.prototype,
      'encode',
      (_, call, [block, log, ...others]) => {
        const shifted: RegionStateSource = {
          getRegionState: (region: number) => log.getRegionState(Math.max(0, region - 1)),
        };
        return call(block, shifted, ...others);
      },
    ),
  ),
  defineMutant('do not resync dirty regions at startup', 14, () =>
    patchMethod(DirtyLog.prototype, 'addInitialDirtyTo', () => undefined),
  ),
  defineMutant('allow writes to a region while its dirty bit is being cleared', 1164, () =>
    patchMethod<RegionDirtyState, [number, number]>(
      RegionDirtyState.prototype,
      'tryBeginWrite',
      ({ states }, _, [first, last]) =>
        states
          .subarray(first, last + 1)
          .every((mark) => mark === DIRTY_STATE.DIRTY || mark === DIRTY_STATE.CLEARING),
    ),
  ),
];
