// Bugs in what the disk log adds: the log device, its bits, what a start makes of them.
import { ERRNO } from '../../../core/base/errno.ts';
import { KernelLogMap } from '../../../core/mirror/bitmap/dm-log-store.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { DirtyLog } from '../../../core/mirror/bitmap/write-intent.ts';
import { MARK, RegionMarks } from '../../../core/mirror/bitmap/dirty-state.ts';
import { forgottenLoss } from './faults.ts';
import { nativeBug } from './native.ts';
import { change, planted, type Mutant } from './inject.ts';

export const DISK_MUTANTS: readonly Mutant[] = [
  nativeBug('data before the dirty mark', 4),
  nativeBug('a mark is good when it is sent', 144),
  nativeBug('clean before the flush', 11),
  nativeBug('clean what is being written', 47),
  forgottenLoss(17, 'disk'),
  planted('no flush of the log device', 3, () =>
    change<{ end(errno: number, health: string): void }, [DmIoRequest]>(
      KernelLogMap.prototype,
      'dmIoDone',
      (log, call, [request]) => (request.errorBits.isEmpty ? log.end(ERRNO.OK, 'A') : call()),
    ),
  ),
  planted('an error of the log device is overlooked', 254, () =>
    change(KernelLogMap.prototype, 'end', (_, call) => call(ERRNO.OK, 'A')),
  ),
  planted('data goes out when the mark has failed', 3, () =>
    change(DirtyLog.prototype, 'written', (_, call) => call(ERRNO.OK)),
  ),
  planted('the bits of the region beside it', 228, () =>
    change<KernelLogMap, [number, DirtyLog, ...unknown[]]>(
      KernelLogMap.prototype,
      'encode',
      (_, call, [block, log, ...others]) => {
        const beside = { stateOf: (region: number) => log.stateOf(Math.max(0, region - 1)) };
        return call(block, beside, ...others);
      },
    ),
  ),
  planted('a start puts nothing in doubt', 14, () =>
    change(DirtyLog.prototype, 'addMarked', () => undefined),
  ),
  planted('a region stays writable while it is being cleaned', 62, () =>
    change<RegionMarks, [number, number]>(
      RegionMarks.prototype,
      'mayWrite',
      ({ marks }, _, [first, last]) =>
        marks
          .subarray(first, last + 1)
          .every((mark) => mark === MARK.DIRTY || mark === MARK.CLEANING),
    ),
  ),
];
