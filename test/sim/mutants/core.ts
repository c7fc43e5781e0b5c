import { Bio } from '../../../core/block/bio.ts';
import { RangeLock, type RangeClaim } from '../../../core/block/range-lock.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { DmIoMemory, MEMORY_KIND } from '../../../core/dm-io/memory.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { Commits, type RecordWaiter } from '../../../core/mirror/superblock/update-queue.ts';
import { Leg } from '../../../core/mirror/legs/leg.ts';
import { Resync } from '../../../core/mirror/resync/resync.ts';
import { RegionBits } from '../../../core/mirror/bitmap/bitset.ts';
import { CopySource } from '../../../core/mirror/resync/copy-source.ts';
import { RegionCopy } from '../../../core/mirror/resync/region-copy.ts';
import { MirrorSet } from '../../../core/mirror/mirror.ts';
import { MirrorWrite } from '../../../core/mirror/io/write.ts';
import { changeRecord } from './faults.ts';
import { change, planted, type Mutant } from './inject.ts';

interface CopyInsides {
  readonly set: MirrorSet;
  readonly targets: readonly Leg[];
  readonly region: number;
  pieceDone(): void;
}

/** Bugs in what both logs share, played with the core log. */
export const MUTANTS: readonly Mutant[] = [
  planted('acknowledge before the record of the miss is durable', 26, () =>
    change<Commits, [RecordWaiter]>(Commits.prototype, 'wait', (_, call, [waiter]) => {
      const { set, issued } = waiter as unknown as { set: MirrorSet; issued?: boolean };
      if (issued === true) set.loop.defer({ complete: () => waiter.recorded(0) });
      else call();
    }),
  ),
  planted('answer a read before the record of who left is durable', 337, () =>
    change(Commits.prototype, 'isGuardBehind', () => false),
  ),
  planted('clear the bit before the copy has landed', 11, () => {
    change<CopyInsides>(RegionCopy.prototype, 'writePiece', ({ set, targets, region }, call) => {
      for (const leg of targets) leg.outOfSync.clear(region);
      set.doubt.clear(region);
      return call();
    });
    change<CopyInsides>(RegionCopy.prototype, 'pieceWritten', (copy) => copy.pieceDone());
  }),
  planted('copy from a leg that lacks the region', 2, () =>
    change<{ set: MirrorSet; tried: Uint8Array }>(
      CopySource.prototype,
      'choose',
      ({ set, tried }) => set.legs.find((leg) => leg.isActive && tried[leg.slot] === 0) ?? null,
    ),
  ),
  planted('read a leg that lacks the region', 2, () =>
    change<Leg>(Leg.prototype, 'canRead', (leg) => leg.isActive),
  ),
  planted('skip the flush on the last leg', 1, () =>
    change<DmIoClient, [DmIoRequest]>(DmIoClient.prototype, 'submit', (_, call, [request]) => {
      if (request.op === REQ_OP.FLUSH && request.regionCount > 1) request.regionCount -= 1;
      return call();
    }),
  ),
  planted('forget FUA on the way to the legs', 1, () =>
    change<DmIoClient, [DmIoRequest]>(DmIoClient.prototype, 'submit', (_, call, [request]) => {
      request.flags &= ~REQ_FLAG.FUA;
      return call();
    }),
  ),
  planted('forget the overlap lock', 1, () =>
    change(RangeLock.prototype, 'countBlockers', () => 0),
  ),
  planted('forget the lock between a copy and a write', 14, () =>
    change<RangeLock, [RangeClaim]>(RangeLock.prototype, 'countBlockers', (_, call, [claim]) =>
      claim.owner instanceof RegionCopy ? 0 : call(),
    ),
  ),
  planted('forget the doubt after a write that failed, or that a leg did not support', 1, () =>
    change(MirrorSet.prototype, 'putInDoubt', () => undefined),
  ),
  planted('believe all members equal after a crash', 3, () =>
    change<MirrorSet>(MirrorSet.prototype, 'markInitialRegions', (set, call) => {
      const result = call();
      set.doubt.clearAll();
      return result;
    }),
  ),
  planted('drop the last member', 17, () =>
    change<MirrorSet, [Leg]>(MirrorSet.prototype, 'expel', (set, _, [leg]) => {
      leg.state = 'failed';
      set.commits.memberLeft();
      return true;
    }),
  ),
  planted('ignore the error bit of one leg', 74, () =>
    change<DmIoClient, [Bio]>(DmIoClient.prototype, 'bioEnded', (_, call, [bio]) => {
      if (bio.tag === 1 && bio.op === REQ_OP.WRITE) bio.error = 0;
      return call();
    }),
  ),
  planted('acknowledge a write when it is sent, so its memory is used again early', 1, () =>
    change<{ set: MirrorSet; bio: Bio }>(MirrorWrite.prototype, 'issue', (write, call) => {
      call();
      const { bio } = write;
      write.bio = Object.assign(new Bio(), bio, { owner: { endIo: () => undefined } });
      write.set.loop.defer(bio);
    }),
  ),
  planted('forget to mark legs that have left while a write was under way', 244, () =>
    change(MirrorWrite.prototype, 'markLegsThatLeft', () => undefined),
  ),
  planted('forget what was not flushed when a leg fails', 9, () =>
    change(RegionBits.prototype, 'addAll', () => undefined),
  ),
  planted('record clean while members are unequal', 1, () => changeRecord({ clean: true })),
  planted('let writes out before the set is recorded as dirty', 3, () =>
    change(MirrorSet.prototype, 'isDirtyDurably', () => true),
  ),
  planted('admit a joining leg without what clients have flushed meanwhile', 115, () =>
    change<MirrorSet, [(errno: number) => void]>(
      MirrorSet.prototype,
      'flushJoined',
      (set, _, [done]) => set.flush(done),
    ),
  ),
  planted('admit a joining leg without a flush', 177, () =>
    change<{ set: MirrorSet; kick(): void }>(Resync.prototype, 'admitJoined', (resync) => {
      const { set } = resync;
      for (const leg of set.legs) {
        if (leg.state === 'resyncing' && leg.outOfSync.count === 0) set.admit(leg);
      }
      resync.kick();
    }),
  ),
  planted('take the data of a failed read for good', 3, () =>
    change<DmIoClient, [Bio]>(DmIoClient.prototype, 'bioEnded', (_, call, [bio]) => {
      if (bio.op === REQ_OP.READ) bio.error = 0;
      return call();
    }),
  ),
  planted('start the second piece of a read at the first', 3, () =>
    change<DmIoMemory, [number]>(DmIoMemory.prototype, 'rewind', ({ kind }, call, [startBytes]) =>
      call(kind === MEMORY_KIND.BVEC ? 0 : startBytes),
    ),
  ),
  planted('forget the short last region', 11, () =>
    change<MirrorSet>(MirrorSet.prototype, 'sectorsOfRegion', (set) => set.regionSectors),
  ),
  planted('never try again what could not be healed', 17, () =>
    change(Resync.prototype, 'retryLater', () => undefined),
  ),
  planted('a failed write is good on the first leg', 1, () =>
    change<MirrorSet, [number, number]>(
      MirrorSet.prototype,
      'putInDoubt',
      (set, _, [first, last]) => {
        for (const leg of set.legs) {
          if (leg !== set.firstMember()) leg.outOfSync.setRange(first, last);
        }
      },
    ),
  ),
];
