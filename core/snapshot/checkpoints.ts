/*
 * The rules for the list of checkpoints (snapshots and bookmarks), as pure functions. A list is
 * always ordered by era, oldest first.
 */

import { RETENTION_RULES, selectExpired, type RetentionPolicy } from '../base/retention.ts';
import {
  SNAPSHOT_PURPOSES,
  type Checkpoint,
  type CheckpointIdentity,
  type SnapshotDropCause,
  type SnapshotFailure,
  type TransferProgress,
} from '../base/snapshots.ts';
import type { EraRange } from './exceptions.ts';

export const MAX_CHECKPOINTS = 1024;
const MAX_PROGRESS_ENTRIES = 64;

const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/;
const NAME = /^\w[\w.:+-]{0,63}$/;
const LABEL = /^(\w[\w.:+-]{0,31})?$/;
const CHARACTERS = 'letters, digits and "_.:+-", starting with a letter, a digit or "_"';

/** The retention rules apply to the snapshots with the request's label, which become bookmarks. */
export interface CreateRequest extends CheckpointIdentity, RetentionPolicy {
  /** The default is `snapshot`. */
  readonly kind?: Checkpoint['kind'];
  readonly purpose?: Checkpoint['purpose'];
  /** The IDs of the snapshots that retention must keep for now, because clients are reading them. */
  readonly busyIds?: readonly string[];
}

/**
 * Returns the reason why a checkpoint cannot have this identity, or null. A name must not look like
 * an ID, because one string can refer to a checkpoint by either.
 */
export function checkIdentity(identity: CheckpointIdentity): SnapshotFailure | null {
  const code = 'invalid-argument';
  if (!UUID.test(identity.id)) return { code, argument: 'id', rule: 'a lowercase UUID' };
  if (!NAME.test(identity.name) || UUID.test(identity.name)) {
    return { code, argument: 'name', rule: `1 to 64 ${CHARACTERS}, and not a UUID` };
  }
  if (!LABEL.test(identity.label)) {
    return { code, argument: 'label', rule: `up to 32 ${CHARACTERS}` };
  }
  if (!Number.isSafeInteger(identity.timeMs) || identity.timeMs < 0 || identity.timeMs > 8.64e15) {
    return { code, argument: 'time', rule: 'whole milliseconds since 1970' };
  }
  return null;
}

/** Returns the reason why this cannot be the progress list of a transfer, or null. */
export function checkProgress(
  progress: readonly TransferProgress[],
  originSectors: number,
): SnapshotFailure | null {
  const isValid = ({ endSector, checkpointId }: TransferProgress, index: number): boolean =>
    Number.isInteger(endSector) &&
    endSector > (progress[index - 1]?.endSector ?? 0) &&
    endSector <= originSectors &&
    UUID.test(checkpointId);
  if (progress.length <= MAX_PROGRESS_ENTRIES && progress.every(isValid)) return null;
  const rule = `up to ${MAX_PROGRESS_ENTRIES} checkpoint IDs with ascending ends within the device`;
  return { code: 'invalid-argument', argument: 'progress', rule };
}

export function isSnapshot(checkpoint: Checkpoint): boolean {
  return checkpoint.kind === 'snapshot';
}

/** Returns the checkpoint with the ID `ref`, or else the newest one with the name `ref`. */
export function findCheckpoint(list: readonly Checkpoint[], ref: string): Checkpoint | undefined {
  return list.findLast(({ id, name }) => id === ref || name === ref);
}

/** Returns the reason why the requested checkpoint cannot be added to `list`, or null. */
export function checkCreate(
  list: readonly Checkpoint[],
  request: CreateRequest,
): SnapshotFailure | null {
  const invalid = checkIdentity(request);
  if (invalid !== null) return invalid;
  const counts = RETENTION_RULES.map((rule) => request[rule] ?? 1);
  if (!counts.every((count) => Number.isInteger(count) && count >= 1)) {
    return { code: 'invalid-argument', argument: 'keep', rule: 'a whole number of at least 1' };
  }
  const snapshots = list.filter(isSnapshot);
  const taken = snapshots.find(({ id, name }) => id === request.id || name === request.name);
  if (taken !== undefined) return { code: 'exists', checkpoint: taken.name };
  if (snapshots.length < MAX_CHECKPOINTS) return null;
  return { code: 'too-many-snapshots', limit: MAX_CHECKPOINTS };
}

/** Returns true for a snapshot that a person has taken, held or mounted, and that is never dropped. */
export function isKept({ kind, purpose, isHeld, isMounted }: Checkpoint): boolean {
  return kind === 'snapshot' && (purpose === undefined || isHeld || isMounted === true);
}

function getDropRank({ purpose }: Checkpoint): number {
  return purpose === undefined ? SNAPSHOT_PURPOSES.length : SNAPSHOT_PURPOSES.indexOf(purpose);
}

/**
 * Returns the snapshots that may be dropped, in the order of their purposes, and then from old to new.
 * @param pinnedId the snapshot that an intent needs
 */
export function listDroppable(list: readonly Checkpoint[], pinnedId: string | null): Checkpoint[] {
  return list
    .filter((entry) => isSnapshot(entry) && !isKept(entry) && entry.id !== pinnedId)
    .sort((a, b) => getDropRank(a) - getDropRank(b));
}

/**
 * Returns the next snapshot that a full store drops, or undefined if no permitted drop would help.
 *
 * A slot becomes free only when all snapshots that share it are gone. Of these groups, the one that
 * reaches least far into the drop order goes. The snapshots for which the waiting write needs a slot go
 * instead if there is no such group, or if that spares a snapshot with a later purpose.
 * @param order the result of `listDroppable`
 * @param slotRanges the eras of the snapshots that share a slot
 * @param waitingRanges the eras of the snapshots for which the waiting write has to copy a chunk
 */
export function chooseSnapshotToDrop(
  list: readonly Checkpoint[],
  order: readonly Checkpoint[],
  slotRanges: readonly EraRange[],
  waitingRanges: readonly EraRange[],
): Checkpoint | undefined {
  const toGroups = (ranges: readonly EraRange[]) => {
    const isReader = ({ era }: Checkpoint): boolean =>
      ranges.some(({ firstEra, lastEra }) => firstEra <= era && era <= lastEra);
    const members = order.filter(isReader);
    const last = members.at(-1);
    const readers = list.filter((entry) => isSnapshot(entry) && isReader(entry));
    if (last === undefined || members.length < readers.length) return [];
    return [{ members, reach: order.indexOf(last), rank: getDropRank(last) }];
  };
  const [freeing] = slotRanges
    .flatMap((range) => toGroups([range]))
    .sort((a, b) => a.reach - b.reach || a.members.length - b.members.length);
  const [waiting] = toGroups(waitingRanges);
  const prefersWaiting = (waiting?.rank ?? Infinity) < (freeing?.rank ?? Infinity);
  return (prefersWaiting ? waiting : freeing)?.members[0];
}

/** Returns `list` with the given snapshots turned into bookmarks. */
export function convertToBookmarks(
  list: readonly Checkpoint[],
  snapshots: readonly Checkpoint[],
  dropCause: SnapshotDropCause | null,
): Checkpoint[] {
  return list.map((entry) => {
    if (!snapshots.includes(entry)) return entry;
    const { purpose: _purpose, isMounted: _isMounted, ...rest } = entry;
    return { ...rest, kind: 'bookmark', isHeld: false, dropCause };
  });
}

/**
 * Returns `list` with `added` appended, and with the `retention` rules applied to the label of
 * `added`. A bookmark with the same ID is replaced. If the list is full, the oldest bookmark of the
 * most frequent label is deleted, so that hourly bookmarks cannot displace that of a weekly backup.
 */
export function addCheckpoint(
  list: readonly Checkpoint[],
  added: Checkpoint,
  retention: RetentionPolicy & Pick<CreateRequest, 'busyIds'> = {},
): Checkpoint[] {
  const others = list.filter(({ id }) => id !== added.id);
  if (others.length === MAX_CHECKPOINTS) others.splice(findExpendableBookmark(others), 1);
  const result = [...others, added];
  return convertToBookmarks(result, selectExpiredSnapshots(result, added.label, retention), null);
}

/** Returns the snapshots with this label that `retention` removes, oldest first. */
export function selectExpiredSnapshots<
  T extends Pick<Checkpoint, 'id' | 'kind' | 'label' | 'timeMs'>,
>(
  list: readonly T[],
  label: string,
  retention: RetentionPolicy & Pick<CreateRequest, 'busyIds'>,
): T[] {
  const labeled = list.filter((entry) => entry.kind === 'snapshot' && entry.label === label);
  return selectExpired(labeled, retention).filter(
    ({ id }) => retention.busyIds?.includes(id) !== true,
  );
}

/**
 * Returns the index of the oldest bookmark of the label that has the most bookmarks. The record of a
 * dropped snapshot goes last, because the operator may not have seen it yet.
 */
function findExpendableBookmark(list: readonly Checkpoint[]): number {
  const counts = new Map<string, number>();
  for (const entry of list) {
    if (!isSnapshot(entry)) counts.set(entry.label, (counts.get(entry.label) ?? 0) + 1);
  }
  const highest = Math.max(...counts.values());
  const candidates = list.filter(
    (entry) => !isSnapshot(entry) && counts.get(entry.label) === highest,
  );
  const chosen = candidates.find(({ dropCause }) => dropCause === null) ?? candidates[0];
  return list.findIndex((entry) => entry === chosen);
}
