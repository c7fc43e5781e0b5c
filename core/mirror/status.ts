import { sectorsToBytes } from '../base/units.ts';
import type { Leg, LegErrorKind, LegState, ErrorCounts } from './legs/leg.ts';
import type { ResyncProgress } from './resync/resync.ts';
import { RegionBitset } from './bitmap/bitset.ts';
import type { ScrubStatus } from './scrub/scrub-report.ts';
import { getErrorCounts } from './mirror-init.ts';
import type { MirrorDevice } from './mirror.ts';
import type { LegReason, MirrorReason } from '../base/reasons.ts';

/** `failed`: no member is left, or the last one failed the latest write. */
type MirrorState = 'in-sync' | 'degraded' | 'resyncing' | 'failed';

/** The mirror's part of `dmio status --json` (CONTRACT section 4). */
export interface MirrorStatus {
  readonly state: MirrorState;
  /** What is wrong with it, where that is no matter of its legs. */
  readonly reason: MirrorReason | null;
  readonly eventNr: number;
  readonly regions: {
    readonly sizeBytes: number;
    readonly total: number;
    /** Regions with a write under way. */
    readonly dirty: number;
    /** Regions that at least one leg lacks, or that are in doubt. */
    readonly outOfSync: number;
  };
  readonly resync: ResyncProgress | null;
  /** The last scrub, or the one that runs; null: none since the set was assembled. */
  readonly scrub: ScrubStatus | null;
  readonly legs: readonly LegStatus[];
}

interface LegStatus {
  readonly index: number;
  readonly leg: string;
  readonly state: LegState;
  readonly reason: LegReason | null;
  readonly errors: ErrorCounts;
  readonly outOfSyncBytes: number;
  /** Read only where no other leg is good. */
  readonly writeMostly: boolean;
  readonly failedByHand: boolean;
  /** The leg that leaves when this one is in sync. */
  readonly replaces: string | null;
  /** Microseconds, lately; null: nobody knows. */
  readonly readLatencyUs: number | null;
  readonly slow: boolean;
  readonly healedBlocks: number;
}

/** A disk loses a block now and then, and a dying one many. */
const REPAIRED_BLOCKS_WARNING = 10;

export function getMirrorStatus(mirror: MirrorDevice): MirrorStatus {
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
    resync: mirror.resync.progress(),
    scrub: mirror.scrub.status(),
    legs: mirror.legs.map((leg) => ({
      slow: mirror.slowLegs.isSlow(leg),
      readLatencyUs: leg.readMs === 0 ? null : Math.round(leg.readMs * 1000),
      index: leg.slot,
      leg: leg.name,
      state: leg.reportedState,
      reason: leg.reason ?? slowReason(mirror, leg) ?? checksumReason(mirror, leg),
      errors: getReportedErrors(leg),
      healedBlocks: leg.healedBlocks,
      outOfSyncBytes: countOutOfSyncBytes(mirror, leg),
      writeMostly: leg.writeMostly,
      failedByHand: leg.failedByHand,
      replaces: mirror.findReplacedLeg(leg)?.name ?? null,
    })),
  };
}

/** A resync has left out what no leg has right: it was lost, or written past the mirror, as by fsck. */
function corruptionReason({ badBlocks, legs }: MirrorDevice): MirrorReason | null {
  const isUnrepairable =
    badBlocks.count > 0 && legs.some((leg) => leg.isActive && leg.corruptBlocks.size > 0);
  return isUnrepairable ? { code: 'unrecoverable-corruption' } : null;
}

function checksumReason(mirror: MirrorDevice, leg: Leg): LegReason | null {
  if (leg.healedBlocks >= REPAIRED_BLOCKS_WARNING) return { code: 'recurring-corruption' };
  const hasChecksumArea = mirror.checksums?.hasChecksumArea(leg) ?? true;
  return hasChecksumArea ? null : { code: 'no-space-for-checksums' };
}

function slowReason(mirror: MirrorDevice, leg: Leg): LegReason | null {
  const slowdown = mirror.slowLegs.getReportedSlowdown(leg);
  if (slowdown === null) return null;
  return {
    code: 'slow',
    factor: slowdown.factor,
    fasterLeg: slowdown.fastestLeg.name,
    durationMs: Math.round(mirror.clock.nowMs() - slowdown.sinceMs),
    readsAvoided: leg.isSlow,
  };
}

/** Time-outs are said when there were some: scripts know the other four. */
function getReportedErrors(leg: Leg): ErrorCounts {
  const { timeout } = leg.errors;
  return timeout === 0 ? getErrorCounts(leg) : { ...getErrorCounts(leg), timeout };
}

function computeMirrorState(mirror: MirrorDevice): MirrorState {
  if (mirror.isBroken) return 'failed';
  if (mirror.inconsistent.count > 0) return 'resyncing';
  if (mirror.legs.some((leg) => leg.reportedState === 'resyncing')) return 'resyncing';
  const isFullyRedundant =
    mirror.legs.length > 1 && mirror.legs.every((leg) => leg.reportedState === 'in-sync');
  return isFullyRedundant ? 'in-sync' : 'degraded';
}

const HEALTH_LETTERS: Readonly<Record<LegErrorKind, string>> = {
  write: 'D',
  flush: 'F',
  resync: 'S',
  read: 'R',
  // dm-mirror knows no time-outs; one that does not answer is dead to it.
  timeout: 'D',
};

/** `2 /a /b 1023/1024 1 AD 1 core`: the arguments of the kernel's status line (dm-raid1), paths as words. */
export function formatKernelStatus(
  mirror: MirrorDevice,
  escapeWord: (path: string) => string,
): string {
  const names = mirror.legs.map((leg) => escapeWord(leg.name)).join(' ');
  const inSync = mirror.regions - countOutOfSync(mirror);
  const letters = mirror.legs.map(getHealthLetter).join('');
  const logStatus =
    mirror.dirtyLog.store === null
      ? '1 core'
      : (mirror.dirtyLog.store.kernelStatusArgs ?? '1 native');
  return `${String(mirror.legs.length)} ${names} ${String(inSync)}/${String(mirror.regions)} 1 ${letters} ${logStatus}`;
}

/** A leg that is out without an error of its own (missing, stale, failed by hand) counts as D. */
function getHealthLetter(leg: Leg): string {
  if (leg.worstError !== null) return HEALTH_LETTERS[leg.worstError];
  return leg.isActive ? 'A' : 'D';
}

/** Whole words at a time: clients wait while it is counted. */
function countOutOfSync({ inconsistent, legs, regions }: MirrorDevice): number {
  const [first, ...rest] = [inconsistent, ...legs.map(({ outOfSync }) => outOfSync)].filter(
    ({ count }) => count > 0,
  );
  if (first === undefined || rest.length === 0) return first?.count ?? 0;
  const union = new RegionBitset(regions);
  for (const bitset of [first, ...rest]) union.addAll(bitset);
  return union.count;
}

/** What the leg has to be given. */
export function countOutOfSyncBytes(mirror: MirrorDevice, leg: Leg): number {
  const { count } = leg.outOfSync;
  if (count === 0) return 0;
  const last = mirror.regions - 1;
  const lastRegionShortfall = mirror.regionSectors - mirror.getRegionSectors(last);
  const sectors =
    count * mirror.regionSectors - (leg.outOfSync.test(last) ? lastRegionShortfall : 0);
  return sectorsToBytes(sectors);
}
