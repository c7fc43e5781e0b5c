// Mutants (injected bugs, see inject.ts) in the handling of disks that drop writes (invariants S5 to S7).
import { ChecksumCache } from '../../../core/mirror/checksums/cache.ts';
import { CrossCheck } from '../../../core/mirror/checksums/cross-check.ts';
import { CHECKSUM } from '../../../core/mirror/checksums/block-checksum.ts';
import { ChecksumPrefetcher } from '../../../core/mirror/checksums/prefetch.ts';
import { ChecksumTable } from '../../../core/mirror/checksums/table.ts';
import { Leg } from '../../../core/mirror/legs/leg.ts';
import { RegionCopy } from '../../../core/mirror/resync/region-copy.ts';
import { RegionScrubber } from '../../../core/mirror/scrub/scrub-region.ts';
import {
  runDroppedWrites,
  runFaultyCrossCheck,
  runForeignData,
  runUnlistedConflict,
} from '../scenarios/dropped-writes.ts';
import { mutantFactory, patchMethod, type Mutant } from './inject.ts';

const dropMutant = mutantFactory(runDroppedWrites);
const crossCheckMutant = mutantFactory(runFaultyCrossCheck);
const unlistedMutant = mutantFactory(runUnlistedConflict);
const foreignMutant = mutantFactory(runForeignData);

export const DROPPED_WRITE_MUTANTS: readonly Mutant[] = [
  dropMutant('verify a read with the checksums of the same leg', 97, () =>
    patchMethod(ChecksumPrefetcher.prototype, 'isNear', () => false),
  ),
  dropMutant('forget which leg has supplied prefetched checksums', 63, () => {
    patchMethod(ChecksumPrefetcher.prototype, 'isFromOtherLeg', () => true);
    patchMethod(ChecksumPrefetcher.prototype, 'wait', () => false);
  }),
  dropMutant('accept data that matches any of several checksums', 8, () =>
    patchMethod(ChecksumCache.prototype, 'isDisputed', () => false),
  ),
  dropMutant('treat every disputed checksum as a conflict', 2, () =>
    patchMethod(CrossCheck.prototype, 'decide', () => 'conflict'),
  ),
  dropMutant('list a conflict without an event', 8, () =>
    patchMethod(CrossCheck.prototype, 'report', () => undefined),
  ),
  dropMutant('keep the checksums of a conflict', 24, () =>
    patchMethod<ChecksumTable, [number, number]>(
      ChecksumTable.prototype,
      'put',
      (_, call, [, checksum]) => (checksum === CHECKSUM.CONFLICT ? undefined : call()),
    ),
  ),
  dropMutant('believe a checksum of a conflict that one disk has failed to replace', 97, () =>
    patchMethod(ChecksumCache.prototype, 'listStored', (_, call) =>
      (call() as number[]).filter((checksum) => checksum !== CHECKSUM.CONFLICT),
    ),
  ),
  dropMutant('copy a hole without verifying it', 62, () =>
    patchMethod(RegionCopy.prototype, 'verifyHole', (_, call) => call({ mayDifferOnDisk: true })),
  ),
  crossCheckMutant('accept the only matching checksum although a leg is unreadable', 2, () =>
    patchMethod(CrossCheck.prototype, 'decide', (_, call, [block, versions]) =>
      call(block, versions, true),
    ),
  ),
  unlistedMutant('protect a conflict only by the bad block list', 1, () =>
    patchMethod<ChecksumTable, [number, number]>(
      ChecksumTable.prototype,
      'put',
      (_, call, [block, checksum]) =>
        call(block, checksum === CHECKSUM.CONFLICT ? CHECKSUM.UNKNOWN : checksum),
    ),
  ),
  foreignMutant('leave the former content of a new leg at a bad block', 5, () =>
    patchMethod(Leg.prototype, 'markForeign', () => undefined),
  ),
  foreignMutant('accept a bad block from a rebuilt leg', 1, () =>
    patchMethod(RegionScrubber.prototype, 'canAccept', () => true),
  ),
  foreignMutant('accept any data in a block that was never written', 8, () =>
    patchMethod(ChecksumCache.prototype, 'expectsZeros', () => false),
  ),
];
