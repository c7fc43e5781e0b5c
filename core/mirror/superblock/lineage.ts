/*
 * Helps to decide whether a leg that returns to a running mirror has diverged, that is, whether the
 * leg may hold writes that the mirror does not know about. Used when a failed, missing or stale leg
 * is re-added.
 *
 * ../assemble/select-superblock.ts makes the corresponding decision at assembly.
 */

import type { Leg } from '../legs/leg.ts';
import {
  findLegEntry,
  descendsFrom,
  type LegEntry,
  type LegMetadata,
  type UpdateId,
  type Superblock,
} from '../format/superblock.ts';

/**
 * What the running mirror knows about the past of an inactive leg. The object is plain data, so
 * that it can be returned over RPC.
 */
export interface LegLineage {
  readonly mirrorUuid: string;
  readonly legUuid: string;
  /** The IDs of the incarnation of `lastUpdate`, the current incarnation and its ancestors. */
  readonly incarnations: readonly string[];
  /**
   * For each ancestor incarnation, the update from which the next incarnation started. A later
   * update of the ancestor is on a separate branch.
   */
  readonly forkPoints: readonly UpdateId[];
  /** The newest update that the leg is known to have stored. */
  readonly lastUpdate: UpdateId;
  /** The legs that are in-sync now, each with the generation at which the leg became in-sync. */
  readonly inSyncLegs: readonly Pick<LegEntry, 'uuid' | 'changedGeneration'>[];
  /** The size of the leg's device when its metadata was placed at the end, or 0 if unknown. */
  readonly deviceSectors: number;
  /** True if the mirror's own writes may contradict the leg's checksums (see `Leg`). */
  readonly hasUnrecordedReAdd: boolean;
}

interface IncarnationInfo {
  readonly mirrorUuid: string;
  readonly run: string;
  readonly history: readonly UpdateId[];
}

/**
 * Returns the lineage of the leg `legUuid`. `legs` holds all legs of the running mirror, and
 * `getChangedGeneration` returns the generation of a leg's last recorded state change.
 */
export function buildLineage(
  legUuid: string,
  lastUpdate: UpdateId,
  { mirrorUuid, run, history }: IncarnationInfo,
  legs: readonly Leg[],
  getChangedGeneration: (leg: Leg) => number,
): LegLineage {
  const leg = legs.find(({ uuid }) => uuid === legUuid);
  const incarnations = [lastUpdate.run, run, ...history.map((update) => update.run)];
  const inSyncLegs = legs.flatMap((other) =>
    other.state === 'in-sync' && other.uuid !== null
      ? [{ uuid: other.uuid, changedGeneration: getChangedGeneration(other) }]
      : [],
  );
  const deviceSectors = leg?.diskSectors ?? 0;
  return {
    mirrorUuid,
    legUuid,
    incarnations,
    forkPoints: history,
    lastUpdate,
    inSyncLegs,
    deviceSectors,
    hasUnrecordedReAdd: leg?.hasUnrecordedReAdd ?? false,
  };
}

/**
 * Returns true if both superblock copies of a leg predate `lastStored`, an update that the leg is known to have
 * stored. No crash can cause that, because updates are written with FUA, and sequence numbers grow across
 * incarnations. A single copy proves nothing, because a bad sector may hide the newer one.
 */
export function isOlderCopy(found: LegMetadata | undefined, lastStored: UpdateId): boolean {
  if (found?.kind !== 'superblock' || found.isOnlyCopy === true) return false;
  return found.superblock.sequence < lastStored.sequence;
}

/**
 * Returns true if the superblock found on a returning leg proves that the leg has not diverged,
 * even if the superblock comes from an unknown incarnation. A host leaves such a superblock behind
 * when it crashes or loses its connection during an update. The proof has two parts:
 *
 * 1. The superblock descends from the last update that the leg is known to have stored.
 * 2. The superblock lists as in-sync another leg that has been in-sync in this mirror without
 *    interruption and has not been rolled back. Any write under that superblock would first have
 *    been marked in the write-intent bitmap of that in-sync leg, so this mirror knows about the
 *    write.
 */
export function hasNotDiverged(superblock: Superblock, lineage: LegLineage): boolean {
  const { lastUpdate, inSyncLegs, forkPoints } = lineage;
  if (!descendsFrom(superblock, lastUpdate)) return false;
  return inSyncLegs.some(({ uuid, changedGeneration }) => {
    const entryOnLeg = findLegEntry(superblock, uuid);
    if (entryOnLeg?.state !== 'in-sync' || entryOnLeg.changedGeneration !== changedGeneration)
      return false;
    // The returning leg's superblock records the last update of the in-sync leg. That update must
    // be in this mirror's history. Otherwise the in-sync leg was rolled back to an older image
    // since then.
    return forkPoints.some(
      ({ run, sequence }) => run === entryOnLeg.last.run && entryOnLeg.last.sequence <= sequence,
    );
  });
}
