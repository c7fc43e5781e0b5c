/**
 * Whether a leg that was out and carries metadata may be taken in again without `--force`.
 *
 * | its superblock                             | then                                              |
 * |--------------------------------------------|---------------------------------------------------|
 * | the last it was given, or a later try of it| copied where it lacks (LegSuperblocks.strangeness)|
 * | one that only it has taken, of any run     | the same: a host was cut off in mid-record        |
 * | an earlier one of the set                  | rolled back: copied whole                         |
 * | the set's, of a run nobody here knows, or  | written apart: refused, `--force` copies it whole |
 * |   beyond where the set has left that run,  |                                                   |
 * |   without any leg that is in sync here     |                                                   |
 * | of another leg, or of another set          | refused, `--force` copies it whole                |
 * | none, or damaged                           | its content decides, as without metadata          |
 */
import { ControlError } from '../../core/control/error.ts';
import { neverWentOnAlone, type LegHistory } from '../../core/mirror/durable/leg-history.ts';
import { isoTime } from '../../core/mirror/metadata/bytes.ts';
import { entryOf, type Superblock } from '../../core/mirror/metadata/superblock.ts';

/** @throws ControlError would-lose-data */
export function refuseApart(path: string, superblock: Superblock, history: LegHistory): void {
  const what = strangenessOf(superblock, history);
  if (what === null) return;
  const message = `leg ${path} ${what}; it would be overwritten; --force does it`;
  throw new ControlError('would-lose-data', message);
}

function strangenessOf(superblock: Superblock, history: LegHistory): string | null {
  const { setUuid, setName, legUuid, run, generation, writtenAtMs } = superblock;
  if (setUuid !== history.setUuid) {
    return `carries metadata of mirror ${setName} (set ${setUuid})`;
  }
  if (legUuid !== history.legUuid) return `is another leg of this mirror, ${legUuid}`;
  if (history.runs.includes(run) && !isBeyond(superblock, history)) return null;
  if (neverWentOnAlone(superblock, history)) return null;
  return `was started apart from the others (generation ${generation}, ${isoTime(writtenAtMs)}) and may have been written since`;
}

/**
 * The set was started from a leg that had missed the end of that run. Where this one still calls a member
 * in sync it was only the first, or the only one, to take a record that was never complete.
 */
function isBeyond(superblock: Superblock, { ends, members }: LegHistory): boolean {
  const end = ends.find(({ run }) => run === superblock.run);
  if (end === undefined || superblock.sequence <= end.sequence) return false;
  return !members.some(({ uuid }) => entryOf(superblock, uuid)?.state === 'in-sync');
}
