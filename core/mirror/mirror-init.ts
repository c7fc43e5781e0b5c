import { stackLimits, type QueueLimits } from '../block/limits.ts';
import type { SuperblockUpdateQueue } from './superblock/update-queue.ts';
import { Leg } from './legs/leg.ts';
import type { MirrorOptions } from './options.ts';
import type { LegRecord } from './superblock/update.ts';
import type { SuperblockStore } from './superblock/store.ts';
import type { ErrorCounts } from './legs/leg.ts';
import type { RegionBitset } from './bitmap/bitset.ts';

/** A DISCARD goes to the legs only if all of them answer it with zeros: else they would differ (I17). */
export function computeMirrorLimits(legs: readonly Leg[]): QueueLimits {
  const deviceLimits = legs.flatMap((leg) => (leg.device === null ? [] : [leg.device.limits]));
  const limits = stackLimits(deviceLimits);
  return limits.discardZeroes ? limits : { ...limits, maxDiscardSectors: 0 };
}

export function createLeg(
  options: MirrorOptions['legs'][number],
  index: number,
  regions: number,
): Leg {
  const { name, startSector, device, state, slot = index, writeMostly } = options;
  const leg = new Leg(slot, name, startSector, device, state, regions, writeMostly);
  leg.reason = options.reason ?? null;
  leg.uuid = options.uuid ?? null;
  leg.deviceSectors = options.deviceSectors ?? leg.deviceSectors;
  leg.canResyncFromBitmap = options.canResyncFromBitmap ?? false;
  leg.failedByHand = options.failedByHand ?? false;
  leg.hasVote &&= options.hasVote ?? true;
  leg.hasChecksums = options.hasChecksums ?? false;
  leg.replaces = options.replaces ?? -1;
  if (options.errors !== undefined) Object.assign(leg.errors, options.errors);
  return leg;
}

/** A leg that is no member lacks what the log says; everything, where that says nothing. */
export function initOutOfSync(leg: Leg, outOfSync: RegionBitset | undefined): void {
  if (leg.state === 'in-sync') return;
  if (outOfSync === undefined) leg.outOfSync.setAll();
  else leg.outOfSync.addAll(outOfSync);
}

export function toLegRecord(leg: Leg, replaced: Leg | null): LegRecord {
  return {
    path: leg.name,
    slot: leg.slot,
    startSector: leg.startSector,
    writeMostly: leg.writeMostly,
    failedByHand: leg.failedByHand,
    hasVote: leg.hasVote,
    replaces: replaced?.slot ?? null,
    state: leg.state,
    reason: leg.reason,
    errors: getErrorCounts(leg),
    ...(leg.uuid !== null && { uuid: leg.uuid, deviceSectors: leg.deviceSectors }),
  };
}

export function getErrorCounts({ errors: { read, write, flush, resync } }: Leg): ErrorCounts {
  return { read, write, flush, resync };
}

/** Nothing may be on its way to a leg when the set is gone. */
export function drainUpdates(
  updateQueue: SuperblockUpdateQueue,
  store: SuperblockStore,
  errno: number,
  done: (errno: number) => void,
): void {
  const onDrained = (): void => {
    if (errno !== 0 || !updateQueue.blocksWrites) {
      done(errno);
      return;
    }
    const onCommitted = (commitErrno: number): void => {
      drainUpdates(updateQueue, store, commitErrno, done);
    };
    updateQueue.wait({ requiredVersion: 0, onCommitted });
  };
  if (store.drain === undefined) onDrained();
  else store.drain(onDrained);
}
