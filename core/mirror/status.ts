import { bytesOfSectors } from '../base/units.ts';
import type { Leg, LegErrorKind, LegState, ErrorCounts } from './legs/leg.ts';
import type { ResyncProgress } from './resync/resync.ts';
import { RegionBits } from './bitmap/bitset.ts';
import type { ScrubStatus } from './scrub/scrub-report.ts';
import { errorsOf } from './mirror-init.ts';
import type { MirrorSet } from './mirror.ts';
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
const MANY_HEALED = 10;

export function mirrorStatus(set: MirrorSet): MirrorStatus {
  return {
    state: mirrorState(set),
    reason:
      set.otherHost ??
      set.memoryProblem ??
      (set.isFull ? { code: 'no-space' } : corruptionReason(set)),
    eventNr: set.eventNr,
    regions: {
      sizeBytes: bytesOfSectors(set.regionSectors),
      total: set.regions,
      dirty: set.pending.dirty,
      outOfSync: countOutOfSync(set),
    },
    resync: set.resync.progress(),
    scrub: set.scrub.status(),
    legs: set.legs.map((leg) => ({
      slow: set.slowLegs.isSlow(leg),
      readLatencyUs: leg.readMs === 0 ? null : Math.round(leg.readMs * 1000),
      index: leg.slot,
      leg: leg.name,
      state: leg.shownState,
      reason: leg.reason ?? slowReason(set, leg) ?? checksumReason(set, leg),
      errors: shownErrors(leg),
      healedBlocks: leg.healedBlocks,
      outOfSyncBytes: outOfSyncBytes(set, leg),
      writeMostly: leg.writeMostly,
      failedByHand: leg.failedByHand,
      replaces: set.replacedBy(leg)?.name ?? null,
    })),
  };
}

/** A resync has left out what no leg has right: it was lost, or written past the mirror, as by fsck. */
function corruptionReason({ gapped, legs }: MirrorSet): MirrorReason | null {
  const isLost = gapped.count > 0 && legs.some((leg) => leg.isActive && leg.wrongBlocks.size > 0);
  return isLost ? { code: 'unrecoverable-corruption' } : null;
}

function checksumReason(set: MirrorSet, leg: Leg): LegReason | null {
  if (leg.healedBlocks >= MANY_HEALED) return { code: 'recurring-corruption' };
  const hasRoom = set.checksums?.hasRoom(leg) ?? true;
  return hasRoom ? null : { code: 'no-space-for-checksums' };
}

function slowReason(set: MirrorSet, leg: Leg): LegReason | null {
  const told = set.slowLegs.toldOf(leg);
  if (told === null) return null;
  return {
    code: 'slow',
    factor: told.times,
    fasterLeg: told.than.name,
    durationMs: Math.round(set.clock.nowMs() - told.sinceMs),
    readsAvoided: leg.isSlow,
  };
}

/** Time-outs are said when there were some: scripts know the other four. */
function shownErrors(leg: Leg): ErrorCounts {
  const { timeout } = leg.errors;
  return timeout === 0 ? errorsOf(leg) : { ...errorsOf(leg), timeout };
}

function mirrorState(set: MirrorSet): MirrorState {
  if (set.isBroken) return 'failed';
  if (set.doubt.count > 0) return 'resyncing';
  if (set.legs.some((leg) => leg.shownState === 'resyncing')) return 'resyncing';
  const isWhole = set.legs.length > 1 && set.legs.every((leg) => leg.shownState === 'in-sync');
  return isWhole ? 'in-sync' : 'degraded';
}

const LETTERS: Readonly<Record<LegErrorKind, string>> = {
  write: 'D',
  flush: 'F',
  resync: 'S',
  read: 'R',
  // dm-mirror knows no time-outs; one that does not answer is dead to it.
  timeout: 'D',
};

/** `2 /a /b 1023/1024 1 AD 1 core`: the arguments of the kernel's status line (dm-raid1), paths as words. */
export function kernelStatus(set: MirrorSet, escapeWord: (path: string) => string): string {
  const names = set.legs.map((leg) => escapeWord(leg.name)).join(' ');
  const inSync = set.regions - countOutOfSync(set);
  const letters = set.legs.map(healthLetter).join('');
  const log =
    set.dirtyLog.store === null ? '1 core' : (set.dirtyLog.store.statusWords ?? '1 native');
  return `${String(set.legs.length)} ${names} ${String(inSync)}/${String(set.regions)} 1 ${letters} ${log}`;
}

/** A leg that is out without an error of its own (missing, stale, failed by hand) counts as D. */
function healthLetter(leg: Leg): string {
  if (leg.worstError !== null) return LETTERS[leg.worstError];
  return leg.isActive ? 'A' : 'D';
}

/** Whole words at a time: clients wait while it is counted. */
function countOutOfSync({ doubt, legs, regions }: MirrorSet): number {
  const [only, ...more] = [doubt, ...legs.map(({ outOfSync }) => outOfSync)].filter(
    ({ count }) => count > 0,
  );
  if (only === undefined || more.length === 0) return only?.count ?? 0;
  const any = new RegionBits(regions);
  for (const set of [only, ...more]) any.addAll(set);
  return any.count;
}

/** What the leg has to be given. */
export function outOfSyncBytes(set: MirrorSet, leg: Leg): number {
  const { count } = leg.outOfSync;
  if (count === 0) return 0;
  const last = set.regions - 1;
  const short = set.regionSectors - set.sectorsOfRegion(last);
  const sectors = count * set.regionSectors - (leg.outOfSync.test(last) ? short : 0);
  return bytesOfSectors(sectors);
}
