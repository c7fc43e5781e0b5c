import type { Leg } from '../legs/leg.ts';
import {
  findLegEntry,
  descendsFrom,
  type LegEntry,
  type UpdateId,
  type Superblock,
} from '../format/superblock.ts';

/** What the set remembers of a leg that is out. Plain data. */
export interface LegLineage {
  readonly mirrorUuid: string;
  readonly legUuid: string;
  /** Runs the set goes back to, and that of the last superblock the leg was given for certain. */
  readonly incarnations: readonly string[];
  /** Where the set left each run that it goes back to: what is beyond that was written apart from it. */
  readonly forkPoints: readonly UpdateId[];
  /** The newest superblock that the leg was given for certain. */
  readonly lastUpdate: UpdateId;
  /** The legs in sync, and since which generation. */
  readonly inSyncLegs: readonly Pick<LegEntry, 'uuid' | 'changedGeneration'>[];
  /** How long it was when its metadata was laid at its end; 0: nobody knows. */
  readonly deviceSectors: number;
}

interface IncarnationInfo {
  readonly mirrorUuid: string;
  readonly run: string;
  readonly history: readonly UpdateId[];
}

/** `getChangedGeneration`: the generation since which a leg is on record as it is. */
export function buildLineage(
  legUuid: string,
  lastUpdate: UpdateId,
  { mirrorUuid, run, history }: IncarnationInfo,
  legs: readonly Leg[],
  getChangedGeneration: (uuid: string) => number,
): LegLineage {
  const leg = legs.find(({ uuid }) => uuid === legUuid);
  const incarnations = [lastUpdate.run, run, ...history.map((update) => update.run)];
  const inSyncLegs = legs.flatMap(({ state, uuid }) =>
    state === 'in-sync' && uuid !== null
      ? [{ uuid, changedGeneration: getChangedGeneration(uuid) }]
      : [],
  );
  const deviceSectors = leg?.deviceSectors ?? 0;
  return {
    mirrorUuid,
    legUuid,
    incarnations,
    forkPoints: history,
    lastUpdate,
    inSyncLegs,
    deviceSectors,
  };
}

/**
 * Of the superblock of a leg that is out: it is not older than what the leg was given, and calls a leg in sync that has
 * been so here all the time. Then nothing was written there that this member has not marked, whatever its run: it is
 * what a host leaves that was cut off, or died, in the middle of a record.
 */
export function hasNotDiverged(superblock: Superblock, lineage: LegLineage): boolean {
  const { lastUpdate, inSyncLegs, forkPoints } = lineage;
  if (!descendsFrom(superblock, lastUpdate)) return false;
  return inSyncLegs.some(({ uuid, changedGeneration }) => {
    const entryOnLeg = findLegEntry(superblock, uuid);
    if (entryOnLeg?.state !== 'in-sync' || entryOnLeg.changedGeneration !== changedGeneration)
      return false;
    // Else the member was put back to a day before.
    return forkPoints.some(
      ({ run, sequence }) => run === entryOnLeg.last.run && entryOnLeg.last.sequence <= sequence,
    );
  });
}
