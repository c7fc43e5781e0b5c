/*
 * Helpers for `MirrorDevice` (mirror.ts), the RAID 1 device. They build the legs and queue limits
 * from the mirror's options, and convert legs to their persistent form.
 */

import type { LegErrors } from '../base/status.ts';
import { stackLimits, type QueueLimits } from '../block/limits.ts';
import { Leg } from './legs/leg.ts';
import type { MirrorOptions } from './options.ts';
import type { LegRecord } from './superblock/update.ts';
import type { RegionBitset } from './bitmap/bitset.ts';

/**
 * Returns the combined queue limits of all legs that have a device. DISCARD is disabled unless
 * every leg reads zeros after a discard, because the legs could otherwise differ (invariant I17:
 * all legs hold the same data after a discard).
 */
export function computeMirrorLimits(legs: readonly Leg[]): QueueLimits {
  const deviceLimits = legs.flatMap((leg) => (leg.device === null ? [] : [leg.device.limits]));
  const limits = stackLimits(deviceLimits);
  return limits.discardZeroes ? limits : { ...limits, maxDiscardSectors: 0 };
}

/**
 * Creates a leg from its options. `index`, the position in the leg list, is the default for the
 * slot, which is the leg's permanent number. `regions` is the number of regions (fixed-size ranges)
 * of the mirror, and so the number of bits in each of the leg's bitmaps.
 */
export function createLeg(
  options: MirrorOptions['legs'][number],
  index: number,
  regions: number,
): Leg {
  const { name, startSector, device, state, slot = index } = options;
  const leg = new Leg(slot, name, startSector, device, state, regions, options);
  leg.health.reason = options.reason ?? null;
  leg.uuid = options.uuid ?? null;
  leg.deviceSectors = options.deviceSectors ?? leg.deviceSectors;
  leg.metadata.canResyncFromBitmap = options.canResyncFromBitmap ?? false;
  leg.metadata.oldMetadata = options.oldMetadata ?? null;
  leg.hasVote &&= options.hasVote ?? true;
  leg.needsScrub = options.needsScrub ?? false;
  leg.hasChecksums = options.hasChecksums ?? false;
  leg.replaces = options.replaces ?? -1;
  if (options.errors !== undefined) Object.assign(leg.health.errors, options.errors);
  return leg;
}

/**
 * Initializes the bitmap of the regions that a resync must copy to the leg, from the stored bitmap
 * `outOfSync`. Without a stored bitmap, every region must be copied. Does nothing for an in-sync
 * leg.
 */
export function initOutOfSync(leg: Leg, outOfSync: RegionBitset | undefined): void {
  if (leg.state === 'in-sync') return;
  if (outOfSync === undefined) leg.outOfSync.setAll();
  else leg.outOfSync.addAll(outOfSync);
}

/**
 * Returns the state of a leg in the form that a superblock update stores. `replaced` is the leg
 * that will be removed once `leg` is in sync, or null.
 */
export function toLegRecord(leg: Leg, replaced: Leg | null): LegRecord {
  return {
    path: leg.name,
    slot: leg.slot,
    startSector: leg.startSector,
    writeMostly: leg.writeMostly,
    failedByHand: leg.membership.failedByHand,
    hasVote: leg.hasVote,
    ...(leg.needsScrub && { needsScrub: true }),
    replaces: replaced?.slot ?? null,
    state: leg.isEvacuating ? 'failed' : leg.state,
    reason: leg.health.reason,
    errors: getErrorCounts(leg),
    ...(leg.uuid !== null && { uuid: leg.uuid, deviceSectors: leg.deviceSectors }),
  };
}

/** Returns the persistent error counters of a leg, which do not include timeouts. */
export function getErrorCounts(leg: Leg): LegErrors {
  const { read, write, flush, resync } = leg.health.errors;
  return { read, write, flush, resync };
}
