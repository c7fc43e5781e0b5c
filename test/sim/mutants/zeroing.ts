// Mutants (injected bugs, see inject.ts) for core/mirror/zeroing. They are part of the `native` suite.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Task } from '../../../core/block/task.ts';
import type { LegPlan } from '../../../core/mirror/assemble/select-superblock.ts';
import { UnzeroedMap } from '../../../core/mirror/bitmap/unzeroed-map.ts';
import { DirtyLog } from '../../../core/mirror/bitmap/write-intent.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import type { ZeroingContext } from '../../../core/mirror/state.ts';
import { ZeroingBatch } from '../../../core/mirror/zeroing/batch.ts';
import { Zeroing } from '../../../core/mirror/zeroing/zeroing.ts';
import { MirrorWrite } from '../../../core/mirror/io/write.ts';
import { FormattedLegs } from '../devices/formatted-legs.ts';
import { SCENARIO_KINDS } from '../runner/kinds.ts';
import { mutantFactory, patchMethod, type Mutant } from './inject.ts';

const defineMutant = mutantFactory(SCENARIO_KINDS.unzeroed.run);
const defineLegMutant = mutantFactory(SCENARIO_KINDS['unzeroed-legs'].run);
const defineLossMutant = mutantFactory(SCENARIO_KINDS['lost-zeros'].run);

export const ZEROING_MUTANTS: readonly Mutant[] = [
  defineMutant('a write does not wait for its space to be zeroed', 1, () => {
    patchMethod(MirrorWrite.prototype, 'needsZeroing', () => false);
  }),
  defineMutant(
    'a first write zeroes only its own sectors, which exposes the old content beside it',
    1,
    () => {
      patchMethod<UnzeroedMap, [number, number]>(
        UnzeroedMap.prototype,
        'plan',
        (_, call, [from, end]) =>
          (call() as ReturnType<UnzeroedMap['plan']>).map(({ firstSector, sectors }) => {
            const start = Math.max(firstSector, from);
            return { firstSector: start, sectors: Math.min(firstSector + sectors, end) - start };
          }),
      );
    },
  ),
  defineMutant('space counts as zeroed before the zeros are flushed', 3, () => {
    patchMethod<{ record(): void }>(
      ZeroingBatch.prototype,
      'commit',
      function* (batch): Task<number> {
        batch.record();
        yield* [];
        return ERRNO.OK;
      },
    );
  }),
  defineMutant(
    'a write to a dirty region does not wait until its zeroed part is stored',
    11,
    () => {
      patchMethod<DirtyLog, [number, number]>(
        DirtyLog.prototype,
        'markZeroed',
        (log, call, [region, code]) => {
          if (log.dirtyState.isWritable(region)) log.unzeroed.setCode(region, code);
          else call();
        },
      );
    },
  ),
  defineLegMutant('a leg that was added during a batch counts as having its zeros', 10, () => {
    patchMethod<ZeroingBatch, [Leg]>(
      ZeroingBatch.prototype,
      'hasAllZeros',
      (_, __, [leg]) => leg.isActive,
    );
  }),
  defineLossMutant('a batch ignores a failed sync between its zeros and its flush', 1, () => {
    patchMethod<{ errorSerial: number; mirror: ZeroingContext }>(
      ZeroingBatch.prototype,
      'isOutdated',
      (batch, call) => {
        batch.errorSerial = batch.mirror.writebackErrors.serial;
        return call();
      },
    );
  }),
  defineMutant('a write counts as stored although its batch has not written the data', 6, () => {
    patchMethod(ZeroingBatch.prototype, 'addPayloads', function* (): Task<number> {
      yield* [];
      return ERRNO.OK;
    });
  }),
  defineMutant(
    'a start trusts the unwritten regions of a leg that has missed some zeros',
    165,
    () => {
      patchMethod(FormattedLegs.prototype, 'prepareReAdds', (_, call) => {
        const assembly = call() as { legs: readonly LegPlan[] };
        const legs = assembly.legs.map((plan) => {
          const { state, onDisk } = plan;
          if (state === 'in-sync' || onDisk === null) return plan;
          const superblock = { ...onDisk.superblock, isZeroing: false };
          return { ...plan, onDisk: { ...onDisk, superblock } };
        });
        return { ...assembly, legs };
      });
    },
  ),
  defineLegMutant('a rebuild leaves space unzeroed without setting the flag', 1, () => {
    patchMethod<Zeroing>(
      Zeroing.prototype,
      'markUnwrittenAsUnzeroed',
      function* (zeroing, call): Task<number> {
        const { isRecorded } = zeroing;
        const errno = yield* call() as Task<number>;
        zeroing.isRecorded = isRecorded;
        return errno;
      },
    );
  }),
];
