/**
 * What becomes of one leg that comes back to a mirror that runs. Pure. (At a start all are judged together:
 * core/mirror/assemble/select-superblock.ts.)
 *
 * | what is at its path                                                    | verdict | then                          |
 * |------------------------------------------------------------------------|---------|-------------------------------|
 * | a superblock of another set or leg, or of a life apart from ours       | refused | `--force` copies it whole     |
 * | its own superblock; without metadata the same file, disk or export     | same    | copied where it lacks         |
 * | the same, but somebody has written there, or nothing proves that not   | changed | copied whole                  |
 * | another file or disk, or one that nothing tells from another           | other,  | copied whole, on an           |
 * |                                                                        | unknown | operator's word               |
 *
 * The set has the last word on `same`: an older superblock than the leg was given (`LegSuperblocks.strangeness`) is of
 * a copy that was put back.
 */
import { ControlError } from '../../../core/control/error.ts';
import { neverWentOnAlone, type LegHistory } from '../../../core/mirror/assemble/lineage.ts';
import { isoTime } from '../../../core/mirror/format/bytes.ts';
import {
  entryOf,
  type LegMetadata,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import type { LegKey } from '../../state/leg-keys.ts';

/** What becomes of the content of a leg that is refused, and the way to it. */
export const OVERWRITTEN = 'adding it would overwrite its contents. To overwrite it, use --force';

/** Who takes a leg in: the daemon by itself, an operator, or one who has said `--force`. */
export type TakenBy = 'itself' | 'operator' | 'force';

/** What was seen at the path of a leg (probe.ts). */
export interface Sighting {
  /** What the set remembers of the leg. Null, as `told` and `found`: legs of this mirror carry no metadata. */
  readonly history: LegHistory | null;
  /** What it says of itself. */
  readonly told: LegMetadata | null;
  /** The same, as far as that speaks for its content. */
  readonly found: LegMetadata | null;
  /** By somebody else. Metadata does not tell: who has mounted the leg has left that as it was. */
  readonly isWritten: boolean;
  /** Without metadata: it is the file, disk or export that left, and as it was then. */
  readonly isProven: boolean;
  /** What tells a file or a disk from others; empty: nothing. */
  readonly keys: { readonly was: LegKey; readonly is: LegKey };
}

/** @throws ControlError would-lose-data */
export function judge(
  path: string,
  { history, told, found, isWritten, isProven, keys: { was, is } }: Sighting,
  force: boolean,
): 'same' | 'changed' | 'other' | 'unknown' {
  if (history !== null && told?.kind === 'superblock' && !force) {
    refuseApart(path, told.superblock, history);
  }
  if (found?.kind === 'superblock') return isWritten ? 'changed' : 'same';
  if (isProven) return 'same';
  // Where legs carry nothing, one without a key has only its name.
  if (was === is && (is !== '' || history === null)) return 'changed';
  return was === '' || is === '' ? 'unknown' : 'other';
}

/** @throws ControlError would-lose-data */
export function refuseApart(path: string, superblock: Superblock, history: LegHistory): void {
  const what = strangenessOf(superblock, history);
  if (what !== null)
    throw new ControlError('would-lose-data', `leg ${path} ${what}; ${OVERWRITTEN}`);
}

function strangenessOf(superblock: Superblock, history: LegHistory): string | null {
  const { setUuid, setName, legUuid, run, generation, writtenAtMs } = superblock;
  if (setUuid !== history.setUuid) {
    return `belongs to mirror ${setName} (UUID ${setUuid})`;
  }
  if (legUuid !== history.legUuid) return `is a different leg of this mirror (UUID ${legUuid})`;
  if (history.runs.includes(run) && !isBeyond(superblock, history)) return null;
  if (neverWentOnAlone(superblock, history)) return null;
  return (
    `was assembled separately (generation ${generation}, ${isoTime(writtenAtMs)}) and ` +
    'may contain writes that the other legs do not have (split brain)'
  );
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
