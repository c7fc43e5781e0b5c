// Mutants (injected bugs, see inject.ts) for the disk log, which keeps the write-intent bitmap on a
// separate log device in the format of the kernel's dm-log. Each entry gives the bug, a seed with
// which the simulator detects the bug, and the patch that injects it.
//
// In the patches, 'A' is dm-mirror's health character for a log device that is alive.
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
  reuseNativeMutant('data before the dirty mark', 4),
  reuseNativeMutant('a mark is good when it is sent', 144),
  reuseNativeMutant('clean before the flush', 11),
  reuseNativeMutant('clean what is being written', 47),
  forgottenLossMutant(17, 'disk'),
  defineMutant('no flush of the log device', 3, () =>
    patchMethod<{ finishWrite(errno: number, health: string): void }, [DmIoRequest]>(
      DmLogStore.prototype,
      'dmIoDone',
      (log, call, [request]) =>
        request.errorBits.isEmpty ? log.finishWrite(ERRNO.OK, 'A') : call(),
    ),
  ),
  defineMutant('an error of the log device is overlooked', 254, () =>
    patchMethod(DmLogStore.prototype, 'finishWrite', (_, call) => call(ERRNO.OK, 'A')),
  ),
  defineMutant('data goes out when the mark has failed', 3, () =>
    patchMethod(DirtyLog.prototype, 'onWriteDone', (_, call) => call(ERRNO.OK)),
  ),
  defineMutant('the bits of the region beside it', 228, () =>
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
  defineMutant('a start puts nothing in doubt', 14, () =>
    patchMethod(DirtyLog.prototype, 'addInitialDirtyTo', () => undefined),
  ),
  defineMutant('a region stays writable while it is being cleaned', 62, () =>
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
