/*
 * Mutants (injected bugs, see inject.ts) for the mirror's read, write, flush and resync paths and
 * for dm-io. Each entry gives the bug, a seed with which the simulator detects the bug, and the
 * patch that injects it.
 *
 * A region is inconsistent if the in-sync legs may differ there, for example after a crash. A
 * region is out of sync on a leg if that leg has missed a write. To promote a leg is to change its
 * state from resyncing to in-sync.
 */

import { Bio } from '../../../core/block/bio.ts';
import { RangeLock, type RangeLockRequest } from '../../../core/block/range-lock.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { DmIoMemory, MEMORY_KIND } from '../../../core/dm-io/memory.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import {
  SuperblockUpdateQueue,
  type CommitWaiter,
} from '../../../core/mirror/superblock/update-queue.ts';
import { Leg } from '../../../core/mirror/legs/leg.ts';
import { Resync } from '../../../core/mirror/resync/resync.ts';
import { RegionBitset } from '../../../core/mirror/bitmap/bitset.ts';
import { CopySourceSelector } from '../../../core/mirror/resync/copy-source.ts';
import { RegionCopy } from '../../../core/mirror/resync/region-copy.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { MirrorWrite } from '../../../core/mirror/io/write.ts';
import { patchSuperblockUpdate } from './faults.ts';
import { patchMethod, defineMutant, type Mutant } from './inject.ts';

/** The members of `RegionCopy`, mostly private, that the mutants use. */
interface RegionCopyInternals {
  readonly mirror: MirrorDevice;
  readonly targets: readonly Leg[];
  readonly region: number;
  finishChunk(): void;
}

/**
 * Bugs in code that all log types share. They run with the core log, which has no persistent
 * bitmap.
 */
export const CORE_MUTANTS: readonly Mutant[] = [
  defineMutant('acknowledge before the record of the miss is durable', 26, () =>
    patchMethod<SuperblockUpdateQueue, [CommitWaiter]>(
      SuperblockUpdateQueue.prototype,
      'wait',
      (_, call, [waiter]) => {
        const { mirror, isSubmitted } = waiter as unknown as {
          mirror: MirrorDevice;
          isSubmitted?: boolean;
        };
        if (isSubmitted === true) mirror.loop.defer({ complete: () => waiter.onCommitted(0) });
        else call();
      },
    ),
  ),
  defineMutant('answer a read before the record of who left is durable', 337, () =>
    patchMethod(SuperblockUpdateQueue.prototype, 'blocksReads', () => false),
  ),
  defineMutant('clear the bit before the copy has landed', 11, () => {
    patchMethod<RegionCopyInternals>(
      RegionCopy.prototype,
      'writeChunk',
      ({ mirror, targets, region }, call) => {
        for (const leg of targets) leg.outOfSync.clear(region);
        mirror.inconsistent.clear(region);
        return call();
      },
    );
    patchMethod<RegionCopyInternals>(RegionCopy.prototype, 'onChunkWritten', (copy) =>
      copy.finishChunk(),
    );
  }),
  defineMutant('copy from a leg that lacks the region', 2, () =>
    patchMethod<{ mirror: MirrorDevice; tried: Uint8Array }>(
      CopySourceSelector.prototype,
      'chooseLeg',
      ({ mirror, tried }) =>
        mirror.legs.find((leg) => leg.isActive && tried[leg.slot] === 0) ?? null,
    ),
  ),
  defineMutant('read a leg that lacks the region', 2, () =>
    patchMethod<Leg>(Leg.prototype, 'canRead', (leg) => leg.isActive),
  ),
  defineMutant('skip the flush on the last leg', 1, () =>
    patchMethod<DmIoClient, [DmIoRequest]>(DmIoClient.prototype, 'submit', (_, call, [request]) => {
      if (request.op === REQ_OP.FLUSH && request.regionCount > 1) request.regionCount -= 1;
      return call();
    }),
  ),
  defineMutant('forget FUA on the way to the legs', 1, () =>
    patchMethod<DmIoClient, [DmIoRequest]>(DmIoClient.prototype, 'submit', (_, call, [request]) => {
      request.flags &= ~REQ_FLAG.FUA;
      return call();
    }),
  ),
  defineMutant('forget the overlap lock', 1, () =>
    patchMethod(RangeLock.prototype, 'countBlockers', () => 0),
  ),
  defineMutant('forget the lock between a copy and a write', 14, () =>
    patchMethod<RangeLock, [RangeLockRequest]>(
      RangeLock.prototype,
      'countBlockers',
      (_, call, [claim]) => (claim.owner instanceof RegionCopy ? 0 : call()),
    ),
  ),
  defineMutant('forget the doubt after a write that failed, or that a leg did not support', 1, () =>
    patchMethod(MirrorDevice.prototype, 'markInconsistent', () => undefined),
  ),
  defineMutant('believe all members equal after a crash', 3, () =>
    patchMethod<MirrorDevice>(MirrorDevice.prototype, 'markInitialRegions', (mirror, call) => {
      const result = call();
      mirror.inconsistent.clearAll();
      return result;
    }),
  ),
  defineMutant('drop the last member', 17, () =>
    patchMethod<MirrorDevice, [Leg]>(MirrorDevice.prototype, 'ejectLeg', (mirror, _, [leg]) => {
      leg.state = 'failed';
      mirror.updateQueue.requestBarrierUpdate();
      return true;
    }),
  ),
  defineMutant('ignore the error bit of one leg', 74, () =>
    patchMethod<DmIoClient, [Bio]>(DmIoClient.prototype, 'onBioCompleted', (_, call, [bio]) => {
      if (bio.tag === 1 && bio.op === REQ_OP.WRITE) bio.error = 0;
      return call();
    }),
  ),
  defineMutant('acknowledge a write when it is sent, so its memory is used again early', 1, () =>
    patchMethod<{ mirror: MirrorDevice; bio: Bio }>(
      MirrorWrite.prototype,
      'submit',
      (write, call) => {
        call();
        const { bio } = write;
        write.bio = Object.assign(new Bio(), bio, { owner: { endIo: () => undefined } });
        write.mirror.loop.defer(bio);
      },
    ),
  ),
  defineMutant('forget to mark legs that have left while a write was under way', 244, () =>
    patchMethod(MirrorWrite.prototype, 'markEjectedLegsOutOfSync', () => undefined),
  ),
  defineMutant('forget what was not flushed when a leg fails', 9, () =>
    patchMethod(RegionBitset.prototype, 'addAll', () => undefined),
  ),
  defineMutant('record clean while members are unequal', 1, () =>
    patchSuperblockUpdate({ clean: true }),
  ),
  defineMutant('let writes out before the set is recorded as dirty', 3, () =>
    patchMethod(MirrorDevice.prototype, 'ensureMarkedDirty', () => true),
  ),
  defineMutant('admit a joining leg without what clients have flushed meanwhile', 115, () =>
    patchMethod<MirrorDevice, [(errno: number) => void]>(
      MirrorDevice.prototype,
      'flushForPromotion',
      (mirror, _, [done]) => mirror.flush(done),
    ),
  ),
  defineMutant('admit a joining leg without a flush', 177, () =>
    patchMethod<{ mirror: MirrorDevice; kick(): void }>(
      Resync.prototype,
      'promoteResyncedLegs',
      (resync) => {
        const { mirror } = resync;
        for (const leg of mirror.legs) {
          if (leg.state === 'resyncing' && leg.outOfSync.count === 0) mirror.promoteToInSync(leg);
        }
        resync.kick();
      },
    ),
  ),
  defineMutant('take the data of a failed read for good', 3, () =>
    patchMethod<DmIoClient, [Bio]>(DmIoClient.prototype, 'onBioCompleted', (_, call, [bio]) => {
      if (bio.op === REQ_OP.READ) bio.error = 0;
      return call();
    }),
  ),
  defineMutant('start the second piece of a read at the first', 3, () =>
    patchMethod<DmIoMemory, [number]>(
      DmIoMemory.prototype,
      'rewind',
      ({ kind }, call, [startBytes]) => call(kind === MEMORY_KIND.BVEC ? 0 : startBytes),
    ),
  ),
  defineMutant('forget the short last region', 11, () =>
    patchMethod<MirrorDevice>(
      MirrorDevice.prototype,
      'getRegionSectors',
      (mirror) => mirror.regionSectors,
    ),
  ),
  defineMutant('never try again what could not be healed', 17, () =>
    patchMethod(Resync.prototype, 'retryLater', () => undefined),
  ),
  defineMutant('a failed write is good on the first leg', 1, () =>
    patchMethod<MirrorDevice, [number, number]>(
      MirrorDevice.prototype,
      'markInconsistent',
      (mirror, _, [first, last]) => {
        for (const leg of mirror.legs) {
          if (leg !== mirror.findFirstInSyncLeg()) leg.outOfSync.setRange(first, last);
        }
      },
    ),
  ),
];
