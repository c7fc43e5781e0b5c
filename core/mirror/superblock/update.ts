import { assert } from '../../base/assert.ts';
import type { ErrorCounts, Leg, LegState } from '../legs/leg.ts';
import type { ScrubCheckpoint } from '../scrub/scrub-report.ts';
import type { CommonSuperblock, LegEntry, UpdateId, Superblock } from '../format/superblock.ts';
import type { LegReason } from '../../base/reasons.ts';

/**
 * What must survive the daemon so that no stale leg is ever believed: who is in sync, as of which
 * generation, and whether the set was stopped cleanly. It is kept as a superblock.
 */
export interface SuperblockUpdate {
  /** Grows with every change of who is in sync. */
  readonly generation: number;
  /** True: no write since; all in-sync legs are flushed and equal. */
  readonly clean: boolean;
  /**
   * True: every member has failed to flush, and shows what it may not keep until that is written once more (D8).
   * Durable before anybody is told; so a daemon that is killed meanwhile leaves the debt to the next one.
   */
  readonly lost: boolean;
  readonly legs: readonly LegRecord[];
  /** Of a set whose legs carry superblocks: the last one this host has seen (rollback-guard.ts); left out: it has seen none. */
  readonly seen?: UpdateId | undefined;
  /** What the last scrub has found, or how far it is; left out: nobody knows. */
  readonly scrub?: ScrubCheckpoint | null | undefined;
}

export interface LegRecord {
  /** Of a leg that carries metadata: who it is. */
  readonly uuid?: string | undefined;
  readonly path: string;
  /** The leg's number for life, 0..63. */
  readonly slot: number;
  /** First sector of the leg's part of its device. */
  readonly startSector: number;
  readonly writeMostly: boolean;
  /** Only an operator takes it in again: he has taken it out, or another file or disk is in its place. */
  readonly failedByHand: boolean;
  /** `Leg.hasVote`; left out: nobody knows, so it has none. */
  readonly hasVote?: boolean | undefined;
  /** Slot of the leg that leaves when this one is in sync. */
  readonly replaces: number | null;
  /** `in-sync` of a member, even while a region of it is being repaired. */
  readonly state: LegState;
  readonly reason: LegReason | null;
  readonly errors: ErrorCounts;
  /** Of a leg that carries metadata: how long it was when that was laid at its end; 0: nobody knows. */
  readonly deviceSectors?: number | undefined;
}

/**
 * What `done` gets, no errno, where a record went well and is none: all whom it calls in sync have left since, so no
 * start would believe it. The set has changed; the next record says how.
 */
export const UPDATE_SUPERSEDED = -1;

/** What stays the same in all superblocks of a run. */
export interface MirrorIdentity {
  readonly mirrorUuid: string;
  readonly mirrorName: string;
  readonly zeroed: boolean;
  /** 16 hex digits that no run of the set had before. */
  readonly run: string;
  /** Ends of the runs before, newest first. */
  readonly history: readonly UpdateId[];
  /** The generation the run begins with, and the last sequence that is taken. */
  readonly generation: number;
  readonly sequence: number;
  /** Milliseconds since 1970: core has no such clock. */
  readonly wallClockMs: () => number;
}

export interface MirrorSize {
  readonly sectors: number;
  readonly regionSectors: number;
}

/** The superblock that says what the set has to record. */
export function buildCommonSuperblock(
  { mirrorUuid, mirrorName, zeroed, run, history, generation, ...identity }: MirrorIdentity,
  { sectors, regionSectors }: MirrorSize,
  update: Omit<SuperblockUpdate, 'legs'>,
  updateFields: Pick<CommonSuperblock, 'sequence' | 'clearedGeneration' | 'legs'>,
): CommonSuperblock {
  return {
    mirrorUuid,
    mirrorName,
    zeroed,
    run,
    history,
    firstSequence: identity.sequence + 1,
    startGeneration: generation,
    writtenAtMs: identity.wallClockMs(),
    generation: update.generation,
    clean: update.clean,
    lost: update.lost,
    scrub: update.scrub ?? null,
    dataSectors: sectors,
    regionSectors,
    ...updateFields,
  };
}

/** What a superblock says of a leg that the set knows, too. */
export function toLegEntryFields(
  leg: LegRecord,
): Omit<LegEntry, 'uuid' | 'changedGeneration' | 'clearedWhenLeft' | 'last'> {
  const { slot, state, writeMostly, failedByHand, hasVote, replaces, errors, path } = leg;
  return {
    slot,
    state,
    writeMostly,
    failedByHand,
    hasVote: hasVote === true,
    replaces,
    errors,
    name: path,
  };
}

/** What all legs say, and what this one says of itself. */
export function buildLegSuperblock(common: CommonSuperblock, leg: Leg): Superblock {
  const { uuid: legUuid, slot, deviceSectors, hasChecksums } = leg;
  assert(legUuid !== null, 'a superblock for a leg without a uuid');
  return { ...common, legUuid, slot, deviceSectors, oldMetadata: null, hasChecksums };
}
