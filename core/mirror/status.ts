// Reports the status of a mirror for `dmio status`.

import { sectorsToBytes } from '../base/units.ts';
import type {
  BitmapStatus,
  LegErrors,
  MirrorLegStatus,
  MirrorScrubStatus,
  RegionsStatus,
  ResyncStatus,
  ZeroingStatus,
} from '../base/status.ts';
import type { Leg } from './legs/leg.ts';
import type { SectorRange } from './format/layout.ts';
import { RegionBitset } from './bitset.ts';
import { acceptsDiscards, type MirrorDevice } from './mirror.ts';
import type { LegReason, MirrorReason } from '../base/reasons.ts';
import { isNeverWritten } from './block-status.ts';

/** The overall state. `failed` means that the mirror cannot serve I/O (`MirrorDevice.isBroken`). */
type MirrorState = 'in-sync' | 'degraded' | 'resyncing' | 'failed';

export interface MirrorStatus {
  readonly state: MirrorState;
  /** A problem of the mirror as a whole, as opposed to a problem of one leg, or null. */
  readonly reason: MirrorReason | null;
  readonly eventNr: number;
  readonly regions: RegionsStatus;
  /** Null if the mirror is read-only. */
  readonly bitmap: BitmapStatus | null;
  readonly resync: ResyncStatus | null;
  readonly zeroing?: ZeroingStatus;
  /** The running or most recent scrub, or null if none is known. */
  readonly scrub: MirrorScrubStatus | null;
  /** The fraction (0 to 1) of written data that has a valid checksum, or null without checksums. */
  readonly checksumCoverage: number | null;
  readonly badBlocks: readonly SectorRange[];
  readonly legs: readonly MirrorLegStatus[];
}

const MAX_LISTED_RANGES = 8;

/** Returns the current status of the mirror and all its legs. */
export function getMirrorStatus(mirror: MirrorDevice): MirrorStatus {
  const zeroing = mirror.zeroing.progress();
  return {
    state: computeMirrorState(mirror),
    reason:
      mirror.takeoverMessage ??
      mirror.storeError ??
      (mirror.isOutOfSpace ? { code: 'no-space' } : corruptionReason(mirror)),
    eventNr: mirror.eventNr,
    regions: {
      sizeBytes: sectorsToBytes(mirror.regionSectors),
      total: mirror.regions,
      dirty: mirror.pendingWrites.regionCount,
      outOfSync: countOutOfSync(mirror),
    },
    bitmap: mirror.dirtyLog.status(),
    resync: mirror.resync.progress(),
    ...(zeroing !== null && { zeroing }),
    scrub: mirror.scrub.status(),
    checksumCoverage: mirror.checksums?.computeCoverage() ?? null,
    badBlocks: mirror.badBlocks.ranges,
    legs: mirror.legs.map((leg) => ({
      slow: mirror.slowLegs.isSlow(leg),
      readLatencyUs: leg.latency.readMs === 0 ? null : Math.round(leg.latency.readMs * 1000),
      index: leg.slot,
      leg: leg.name,
      state: leg.reportedState,
      ...(leg.membership.phase === 'in-sync' &&
        leg.reportedState === 'resyncing' && { repairing: true }),
      reason: leg.health.reason ?? slowReason(mirror, leg) ?? checksumReason(mirror, leg),
      errors: getReportedErrors(leg),
      healedBlocks: leg.healedBlocks,
      ...(leg.needsScrub && { needsScrub: true }),
      ...explainMissingDiscards(mirror, leg),
      outOfSyncBytes: countOutOfSyncBytes(mirror, leg),
      writeMostly: leg.writeMostly,
      failedByHand: leg.membership.failedByHand,
      replaces: mirror.findReplacedLeg(leg)?.name ?? null,
    })),
  };
}

/**
 * Reports the bad blocks. The data was either damaged on all legs or modified behind the mirror's
 * back, for example by running fsck on a leg.
 */
function corruptionReason({ badBlocks, legs }: MirrorDevice): MirrorReason | null {
  const { ranges, hasConflict } = badBlocks;
  if (ranges.length === 0) return null;
  const inactiveLegs = legs.filter((leg) => !leg.isActive && !leg.metadata.needsWipe);
  return {
    code: 'unrecoverable-corruption',
    ranges: ranges.slice(0, MAX_LISTED_RANGES),
    hasMoreRanges: ranges.length > MAX_LISTED_RANGES,
    inactiveLegs: inactiveLegs.map(({ name }) => name),
    ...(hasConflict && { hasConflict }),
  };
}

/** Returns the key `noDiscards` if the leg receives writes, but no discards. */
function explainMissingDiscards(
  mirror: MirrorDevice,
  leg: Leg,
): Pick<MirrorLegStatus, 'noDiscards'> {
  if (mirror.passesDiscards || mirror.limits.readOnly || !leg.isActive) return {};
  return { noDiscards: acceptsDiscards(leg) ? 'other-leg' : 'unsupported' };
}

function checksumReason(mirror: MirrorDevice, leg: Leg): LegReason | null {
  const hasChecksumArea = mirror.checksums?.hasChecksumArea(leg) ?? true;
  return hasChecksumArea ? null : { code: 'no-space-for-checksums' };
}

function slowReason(mirror: MirrorDevice, leg: Leg): LegReason | null {
  const slowdown = mirror.slowLegs.warnings.find(leg);
  if (slowdown === null) return null;
  return {
    code: 'slow',
    operation: slowdown.operation,
    factor: slowdown.factor,
    fasterLeg: slowdown.fasterLeg,
    durationMs: Math.round(mirror.clock.nowMs() - slowdown.sinceMs),
    readsAvoided: leg.latency.isSlow,
  };
}

/**
 * Returns the leg's error counters. The timeout counter is included only if it is nonzero, because
 * scripts expect exactly the counters `read`, `write`, `flush` and `resync`.
 */
function getReportedErrors(leg: Leg): LegErrors {
  const { timeout } = leg.health.errors;
  return timeout === 0
    ? leg.health.getPersistentErrors()
    : { ...leg.health.getPersistentErrors(), timeout };
}

function computeMirrorState(mirror: MirrorDevice): MirrorState {
  if (mirror.isBroken) return 'failed';
  const needsResync =
    mirror.regionStates.inconsistent.count > 0 ||
    mirror.legs.some((leg) => leg.reportedState === 'resyncing' || leg.awaitsCheck);
  if (needsResync) return mirror.limits.readOnly ? 'degraded' : 'resyncing';
  const isFullyRedundant =
    mirror.legs.length > 1 && mirror.legs.every((leg) => leg.reportedState === 'in-sync');
  return isFullyRedundant ? 'in-sync' : 'degraded';
}

/**
 * Returns the number of regions that are inconsistent or out of sync on any leg. The bitmaps are
 * combined a word at a time, because client I/O waits while this function runs.
 */
function countOutOfSync({ regionStates, legs, regions }: MirrorDevice): number {
  const { inconsistent } = regionStates;
  const [first, ...rest] = [inconsistent, ...legs.map(({ outOfSync }) => outOfSync)].filter(
    ({ count }) => count > 0,
  );
  if (first === undefined || rest.length === 0) return first?.count ?? 0;
  const union = new RegionBitset(regions);
  for (const bitset of [first, ...rest]) union.addAll(bitset);
  return union.count;
}

/** Returns the number of bytes that a resync has to copy to the leg. */
export function countOutOfSyncBytes(mirror: MirrorDevice, leg: Leg): number {
  const { count } = leg.outOfSync;
  if (count === 0) return 0;
  const last = mirror.regions - 1;
  const lastRegionShortfall = mirror.regionSectors - mirror.getRegionSectors(last);
  const sectors =
    count * mirror.regionSectors - (leg.outOfSync.test(last) ? lastRegionShortfall : 0);
  return sectorsToBytes(sectors);
}

/**
 * Returns a map of the mirror with at most `cells` characters. Each character covers the same
 * number of regions, except that the last covers the remainder. Legs that are being replaced are
 * ignored. A cell shows the first of these symbols that applies:
 *
 *     x   a region must be copied to some leg, which missed a write or had a read error
 *     ?   a region is inconsistent: the in-sync legs may differ until it is resynced
 *     d   a region has a write in flight
 *     _   no region has ever been written (only a persistent bitmap records this)
 *     .   all regions are identical on every in-sync leg
 */
export function formatStatusMap(mirror: MirrorDevice, cells: number): string {
  const replacedLegs = mirror.legs.map((leg) => mirror.findReplacedLeg(leg));
  const legs = mirror.legs.filter((leg) => !replacedLegs.includes(leg));
  const regionsPerCell = Math.ceil(mirror.regions / cells);
  let line = '';
  for (let first = 0; first < mirror.regions; first += regionsPerCell) {
    line += getCellSymbol(
      mirror,
      legs,
      first,
      Math.min(first + regionsPerCell, mirror.regions) - 1,
    );
  }
  return line;
}

function getCellSymbol(
  mirror: MirrorDevice,
  legs: readonly Leg[],
  first: number,
  last: number,
): string {
  if (legs.some((leg) => leg.outOfSync.anyInRange(first, last))) return 'x';
  if (mirror.regionStates.inconsistent.anyInRange(first, last)) return '?';
  if (mirror.pendingWrites.next(first, last) >= 0) return 'd';
  return isNeverWritten(mirror, first, last) ? '_' : '.';
}
