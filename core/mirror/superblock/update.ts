/*
 * Defines the state that a running mirror hands to its superblock store (store.ts), and converts
 * that state to the on-disk `Superblock` (../format/superblock.ts).
 *
 * A superblock combines three parts: the fields that are constant during an incarnation, which is
 * one activation of the mirror (`MirrorIdentity`); the current leg states and flags
 * (`SuperblockUpdate`); and a few fields that describe the leg that stores the superblock.
 */

import type { LegErrors } from '../../base/status.ts';
import { assert } from '../../base/assert.ts';
import type { Leg, LegState } from '../legs/leg.ts';
import type { ScrubCheckpoint } from '../scrub/scrub-report.ts';
import type { CommonSuperblock, LegEntry, UpdateId, Superblock } from '../format/superblock.ts';
import type { LegReason } from '../../base/reasons.ts';
import { NO_OPTION_CODES } from '../format/superblock.ts';

/**
 * The state that must survive a restart so that a stale leg is never trusted: which legs are in
 * sync, as of which generation, and whether the mirror was stopped cleanly.
 */
export interface SuperblockUpdate {
  /**
   * A counter that increases at each activation, whenever a leg changes state, and before bits of
   * the write-intent bitmap are cleared.
   */
  readonly generation: number;
  /** True if all in-sync legs are flushed and identical, and nothing has been written since. */
  readonly clean: boolean;
  /**
   * True if a flush failed on all in-sync legs, so that recent data may be readable but not durable
   * until it is rewritten (invariant D8). The flag is stored before clients receive the error, so
   * that the next daemon does the rewrite if this one is killed.
   */
  readonly lost: boolean;
  /** See `Superblock.isZeroing`. */
  readonly isZeroing?: true | undefined;
  readonly legs: readonly LegRecord[];
  /** See `Superblock.originSectors`. */
  readonly originSectors?: number | undefined;
  /**
   * The ID of the superblock version that this host saved in the mirror state file, a file apart
   * from the legs. Assembly refuses legs that have missed this version (rollback-guard.ts). Set
   * only when this state is loaded from that file, and undefined otherwise.
   */
  readonly seen?: UpdateId | undefined;
  /** The progress or result of the last scrub, if known. */
  readonly scrub?: ScrubCheckpoint | null | undefined;
  /** See `Superblock.optionCodes`. */
  readonly optionCodes?: readonly number[] | undefined;
  /** The superblock field of the same name. Absent if the mirror keeps no checksums. */
  readonly checksumCoveredSectors?: number | undefined;
  /** See `Superblock.badBlocks`. */
  readonly badBlocks?: Superblock['badBlocks'];
  /** See `Superblock.blockBytes`. */
  readonly blockBytes?: number | undefined;
}

/** The persistent state of one leg. */
export interface LegRecord {
  /** The leg's UUID, if the mirror has persistent metadata. */
  readonly uuid?: string | undefined;
  readonly path: string;
  /** The leg's permanent number, from 0 to 63. */
  readonly slot: number;
  readonly writeMostly: boolean;
  /**
   * True if only an operator may re-add the leg, because the leg was failed manually or a different
   * file or disk is at its path.
   */
  readonly failedByHand: boolean;
  /**
   * True if the leg counts when a scrub repairs a mismatch from the majority of the legs. Defaults
   * to false.
   */
  readonly hasVote?: boolean | undefined;
  /** See `Leg.needsScrub`. Defaults to false. */
  readonly needsScrub?: boolean | undefined;
  readonly hasForeignData?: boolean | undefined;
  /** The slot of the leg to remove once this leg is in-sync, or null if this leg replaces none. */
  readonly replaces: number | null;
  /** The leg's state. A leg stays `in-sync` while individual regions of it are being repaired. */
  readonly state: LegState;
  readonly reason: LegReason | null;
  readonly errors: LegErrors;
  /**
   * For a leg with a superblock, the device size when the metadata was placed at the end. 0 or
   * undefined if unknown.
   */
  readonly deviceSectors?: number | undefined;
}

/**
 * A commit result that is not an errno. The leg states changed while the update was in flight, for
 * example because every leg that the update lists as in-sync has failed. The update does not count
 * as committed, and the next update records the new states.
 */
export const UPDATE_SUPERSEDED = -1;

/** The values that stay the same during one incarnation. */
export interface MirrorIdentity {
  readonly mirrorUuid: string;
  readonly mirrorName: string;
  /** True if every leg reads zeros in the regions that were never written. */
  readonly zeroed: boolean;
  /** The ID of this incarnation: 16 hex digits that no earlier incarnation used. */
  readonly run: string;
  /**
   * The superblock versions from which this incarnation and the earlier ones started, newest first.
   */
  readonly history: readonly UpdateId[];
  /** The generation from which this incarnation starts. */
  readonly generation: number;
  /**
   * The highest sequence number in use when this incarnation started. Each version of the
   * superblock gets the next number.
   */
  readonly sequence: number;
  /**
   * Returns milliseconds since 1970. The caller supplies this function, because code in core/ has
   * no wall clock.
   */
  readonly wallClockMs: () => number;
}

export interface MirrorSize {
  readonly sectors: number;
  readonly regionSectors: number;
}

/**
 * Returns the superblock fields that are the same on every leg. The store supplies `updateFields`.
 */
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
    ...(update.isZeroing && { isZeroing: true }),
    scrub: update.scrub ?? null,
    optionCodes: update.optionCodes ?? NO_OPTION_CODES,
    checksumCoveredSectors: update.checksumCoveredSectors,
    badBlocks: update.badBlocks,
    blockBytes: update.blockBytes,
    dataSectors: sectors,
    originSectors: update.originSectors ?? 0,
    regionSectors,
    ...updateFields,
  };
}

/**
 * Returns the fields of a leg table entry that come directly from the leg's record. The store adds
 * the others.
 */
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
    ...(leg.hasForeignData === true && { hasForeignData: true }),
    ...(leg.needsScrub === true && { needsScrub: true }),
    replaces,
    errors,
    name: path,
  };
}

/** Returns the superblock for one leg: `common` plus the leg's own fields. */
export function buildLegSuperblock(common: CommonSuperblock, leg: Leg): Superblock {
  const { uuid: legUuid, slot, diskSectors: deviceSectors, declaresChecksums: hasChecksums } = leg;
  const dataOffsetSectors = leg.dataOffsetSectors || undefined;
  const { oldMetadata } = leg.metadata;
  assert(legUuid !== null, 'a superblock for a leg without a uuid');
  return { ...common, legUuid, slot, deviceSectors, dataOffsetSectors, oldMetadata, hasChecksums };
}

/**
 * Returns the state of a leg in the form that a superblock update stores. `replaced` is the leg
 * that will be removed once `leg` is in sync, or null.
 */
export function toLegRecord(leg: Leg, replaced: Leg | null): LegRecord {
  return {
    path: leg.name,
    slot: leg.slot,
    writeMostly: leg.writeMostly,
    failedByHand: leg.membership.failedByHand,
    hasVote: leg.hasVote,
    ...(leg.hasForeignData && { hasForeignData: true }),
    ...(leg.needsScrub && { needsScrub: true }),
    replaces: replaced?.slot ?? null,
    state: leg.isEvacuating ? 'failed' : leg.state,
    reason: leg.health.reason,
    errors: leg.health.getPersistentErrors(),
    ...(leg.uuid !== null && { uuid: leg.uuid, deviceSectors: leg.diskSectors }),
  };
}
