/*
 * Mutants (injected bugs, see inject.ts) for the mirror's read, write, flush and resync paths and
 * for dm-io.
 *
 * A region is inconsistent if the in-sync legs may differ there, for example after a crash. A
 * region is out of sync on a leg if that leg has missed a write. To promote a leg is to change its
 * state from resyncing to in-sync. An active leg is in-sync or resyncing. A leg failure is durable
 * once the stored metadata records it. That metadata also records whether the mirror is clean,
 * which means that all in-sync legs are identical.
 */

import { FlushRouter } from '../../../core/mirror/io/flush.ts';
import { LegTransitions } from '../../../core/mirror/legs/transitions.ts';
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
import { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { Leg } from '../../../core/mirror/legs/leg.ts';
import { Resync } from '../../../core/mirror/resync/resync.ts';
import { RegionBitset } from '../../../core/mirror/bitset.ts';
import { CopySourceSelector } from '../../../core/mirror/resync/copy-source.ts';
import { CopyIo } from '../../../core/mirror/resync/copy-io.ts';
import { CopyTargets } from '../../../core/mirror/resync/copy-targets.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { MirrorWrite } from '../../../core/mirror/io/write.ts';
import { mutantFactory, patchMethod, defineMutant, type Mutant } from './inject.ts';
import { editable } from '../../support/editable.ts';
import { runFlushDuringPromotion } from '../scenarios/resync-races.ts';
import { runSwarm } from '../scenarios/swarm.ts';
import { genChecksumOptions } from '../harness/options.ts';

/** The members of `CopyTargets`, mostly private, that the mutants use. */
interface CopyTargetsInternals {
  readonly mirror: MirrorDevice;
  readonly legs: readonly Leg[];
  readonly copy: { readonly region: number };
}

export const CORE_MUTANTS: readonly Mutant[] = [
  defineMutant('acknowledge a write before the leg failure is durable', 39, () =>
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
  defineMutant('complete a read before the leg failure is durable', 248, () =>
    patchMethod(SuperblockUpdateQueue.prototype, 'blocksReads', () => false),
  ),
  defineMutant('clear the out-of-sync bit before the copy completes', 11, () => {
    patchMethod<CopyTargetsInternals>(
      CopyTargets.prototype,
      'write',
      ({ mirror, legs, copy: { region } }, call) => {
        for (const leg of legs) editable(leg.outOfSync).clear(region);
        mirror.regionStates.onLegsEqual(region);
        return call();
      },
    );
    patchMethod(CopyTargets.prototype, 'tryDropTargets', () => true);
  }),
  defineMutant('resync from a leg on which the region is out of sync', 2, () =>
    patchMethod<{ mirror: MirrorDevice; tried: Uint8Array }>(
      CopySourceSelector.prototype,
      'chooseLeg',
      ({ mirror, tried }) =>
        mirror.legs.find((leg) => leg.isActive && tried[leg.slot] === 0) ?? null,
    ),
  ),
  defineMutant('read from a leg on which the region is out of sync', 2, () =>
    patchMethod<Leg>(Leg.prototype, 'canRead', (leg) => leg.isActive),
  ),
  defineMutant('skip the flush on the last leg', 1, () =>
    patchMethod<DmIoClient, [DmIoRequest]>(DmIoClient.prototype, 'submit', (_, call, [request]) => {
      if (request.op === REQ_OP.FLUSH && request.regionCount > 1) request.regionCount -= 1;
      return call();
    }),
  ),
  defineMutant('drop the FUA flag in dm-io', 1, () =>
    patchMethod<DmIoClient, [DmIoRequest]>(DmIoClient.prototype, 'submit', (_, call, [request]) => {
      if ((request.flags & REQ_FLAG.META) === 0) request.flags &= ~REQ_FLAG.FUA;
      return call();
    }),
  ),
  defineMutant('grant overlapping range locks', 1, () =>
    patchMethod(RangeLock.prototype, 'countBlockers', () => 0),
  ),
  defineMutant('let a resync copy ignore the range locks of writes', 14, () =>
    patchMethod<RangeLock, [RangeLockRequest]>(
      RangeLock.prototype,
      'countBlockers',
      (_, call, [request]) => (request.owner instanceof CopyIo ? 0 : call()),
    ),
  ),
  defineMutant('do not mark a region inconsistent after a failed or unsupported write', 18, () =>
    patchMethod(MirrorDevice.prototype, 'markInconsistent', () => undefined),
  ),
  defineMutant('assume that all in-sync legs are identical after a crash', 3, () =>
    patchMethod<MirrorDevice>(MirrorDevice.prototype, 'markInitialRegions', (mirror, call) => {
      const result = call();
      editable(mirror.regionStates.inconsistent).clearAll();
      return result;
    }),
  ),
  defineMutant('eject the last in-sync leg', 17, () =>
    patchMethod<{ mirror: MirrorDevice }, [Leg]>(
      LegTransitions.prototype,
      'ejectLeg',
      ({ mirror }, _, [leg]) => {
        leg.transition('fail');
        mirror.updateQueue.requestBarrierUpdate();
        return true;
      },
    ),
  ),
  defineMutant('ignore the write errors of one leg', 53, () =>
    patchMethod<DmIoClient, [Bio]>(DmIoClient.prototype, 'onBioCompleted', (_, call, [bio]) => {
      if (bio.tag === 1 && bio.op === REQ_OP.WRITE) bio.error = 0;
      return call();
    }),
  ),
  defineMutant('acknowledge a write on submission, so that its buffer is reused early', 1, () =>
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
  defineMutant(
    'do not mark a write as missed on legs that were ejected while it was in flight',
    87,
    () => patchMethod(MirrorWrite.prototype, 'markEjectedLegsOutOfSync', () => undefined),
  ),
  defineMutant('do not mark unflushed regions as out of sync when a leg fails', 9, () =>
    patchMethod(RegionBitset.prototype, 'addAll', () => undefined),
  ),
  defineMutant('record the mirror as clean while its legs differ', 3, () =>
    // Falsify only the stored flag. If the mirror saw it, it would repeat the update forever.
    patchMethod<LegSuperblockStore, [SuperblockUpdate, unknown]>(
      LegSuperblockStore.prototype,
      'commit',
      (_, call, [update, done]) => call({ ...update, clean: true }, done),
    ),
  ),
  defineMutant('submit writes before the mirror is recorded as dirty', 4, () =>
    patchMethod(SuperblockUpdateQueue.prototype, 'ensureMarkedDirty', () => true),
  ),
  mutantFactory(runFlushDuringPromotion)(
    'promote a resynced leg without the writes that clients flushed in the meantime',
    37,
    () =>
      patchMethod<FlushRouter, [(errno: number) => void]>(
        FlushRouter.prototype,
        'flushForPromotion',
        (flushes, _, [done]) => flushes.flush(done),
      ),
  ),
  defineMutant('promote a resynced leg without a flush', 82, () =>
    patchMethod<{ mirror: MirrorDevice; kick(): void }>(
      Resync.prototype,
      'promoteResyncedLegs',
      (resync) => {
        const { mirror } = resync;
        for (const leg of mirror.legs) {
          if (leg.state === 'resyncing' && leg.outOfSync.count === 0)
            mirror.transitions.promoteToInSync(leg);
        }
        resync.kick();
      },
    ),
  ),
  defineMutant('treat a failed read as successful', 3, () =>
    patchMethod<DmIoClient, [Bio]>(DmIoClient.prototype, 'onBioCompleted', (_, call, [bio]) => {
      if (bio.op === REQ_OP.READ) bio.error = 0;
      return call();
    }),
  ),
  defineMutant('use the start of the buffer for every part of a split read', 17, () =>
    patchMethod<DmIoMemory, [number]>(
      DmIoMemory.prototype,
      'rewind',
      ({ kind }, call, [startBytes]) => call(kind === MEMORY_KIND.BVEC ? 0 : startBytes),
    ),
  ),
  // The checksums follow the last region, and reveal a copy that runs over its end.
  mutantFactory((seed) => runSwarm(genChecksumOptions(seed)))(
    'treat the shorter last region as a full region',
    40,
    () =>
      patchMethod<MirrorDevice>(
        MirrorDevice.prototype,
        'getRegionSectors',
        (mirror) => mirror.regionSectors,
      ),
  ),
  defineMutant('never retry a failed resync', 17, () =>
    patchMethod(Resync.prototype, 'retryLater', () => undefined),
  ),
  defineMutant('trust the first in-sync leg after a failed write', 291, () =>
    patchMethod<MirrorDevice, [number, number]>(
      MirrorDevice.prototype,
      'markInconsistent',
      (mirror, _, [first, last]) => {
        for (const leg of mirror.legs) {
          if (leg !== mirror.findFirstInSyncLeg()) editable(leg.outOfSync).setRange(first, last);
        }
      },
    ),
  ),
];
