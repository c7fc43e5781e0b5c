import type { Leg } from '../legs/leg.ts';
import {
  entryOf,
  goesOnFrom,
  type LegEntry,
  type RunMark,
  type Superblock,
} from '../format/superblock.ts';

/** What the set remembers of a leg that is out. Plain data. */
export interface LegHistory {
  readonly setUuid: string;
  readonly legUuid: string;
  /** Runs the set goes back to, and that of the last superblock the leg was given for certain. */
  readonly runs: readonly string[];
  /** Where the set left each run that it goes back to: what is beyond that was written apart from it. */
  readonly ends: readonly RunMark[];
  /** The newest superblock that the leg was given for certain. */
  readonly last: RunMark;
  /** The legs in sync, and since which generation. */
  readonly members: readonly Pick<LegEntry, 'uuid' | 'changedGeneration'>[];
  /** How long it was when its metadata was laid at its end; 0: nobody knows. */
  readonly deviceSectors: number;
}

interface Run {
  readonly setUuid: string;
  readonly run: string;
  readonly history: readonly RunMark[];
}

/** `sinceOf`: the generation since which a leg is on record as it is. */
export function historyOf(
  legUuid: string,
  last: RunMark,
  { setUuid, run, history }: Run,
  legs: readonly Leg[],
  sinceOf: (uuid: string) => number,
): LegHistory {
  const leg = legs.find(({ uuid }) => uuid === legUuid);
  const runs = [last.run, run, ...history.map((mark) => mark.run)];
  const members = legs.flatMap(({ state, uuid }) =>
    state === 'in-sync' && uuid !== null ? [{ uuid, changedGeneration: sinceOf(uuid) }] : [],
  );
  const deviceSectors = leg?.deviceSectors ?? 0;
  return { setUuid, legUuid, runs, ends: history, last, members, deviceSectors };
}

/**
 * Of the superblock of a leg that is out: it is not older than what the leg was given, and calls a leg in sync that has
 * been so here all the time. Then nothing was written there that this member has not marked, whatever its run: it is
 * what a host leaves that was cut off, or died, in the middle of a record.
 */
export function neverWentOnAlone(superblock: Superblock, history: LegHistory): boolean {
  const { last, members, ends } = history;
  if (!goesOnFrom(superblock, last)) return false;
  return members.some(({ uuid, changedGeneration }) => {
    const theirs = entryOf(superblock, uuid);
    if (theirs?.state !== 'in-sync' || theirs.changedGeneration !== changedGeneration) return false;
    // Else the member was put back to a day before.
    return ends.some(
      ({ run, sequence }) => run === theirs.last.run && theirs.last.sequence <= sequence,
    );
  });
}
