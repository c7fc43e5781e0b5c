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
 * The set has the last word on `same`: an older superblock than the leg was given (`LegSuperblockStore.strangeness`) is of
 * a copy that was put back.
 */
import { ControlError } from '../../../core/control/error.ts';
import { hasNotDiverged, type LegLineage } from '../../../core/mirror/assemble/lineage.ts';
import { formatIsoTime } from '../../../core/mirror/format/bytes.ts';
import {
  findLegEntry,
  type LegMetadata,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import type { LegKey } from '../../state/leg-keys.ts';

/** What becomes of the content of a leg that is refused, and the way to it. */
export const OVERWRITE_HINT =
  'adding it would overwrite its contents. To overwrite it, use --force';

/** Who takes a leg in: the daemon by itself, an operator, or one who has said `--force`. */
export type AddInitiator = 'itself' | 'operator' | 'force';

/** What was seen at the path of a leg (probe.ts). */
export interface ProbeResult {
  /** What the set remembers of the leg. Null, as `told` and `found`: legs of this mirror carry no metadata. */
  readonly history: LegLineage | null;
  /** What it says of itself. */
  readonly onDisk: LegMetadata | null;
  /** The same, as far as that speaks for its content. */
  readonly trusted: LegMetadata | null;
  /** By somebody else. Metadata does not tell: who has mounted the leg has left that as it was. */
  readonly wasWrittenExternally: boolean;
  /** Without metadata: it is the file, disk or export that left, and as it was then. */
  readonly isProvenUnchanged: boolean;
  /** What tells a file or a disk from others; empty: nothing. */
  readonly keys: { readonly previous: LegKey; readonly current: LegKey };
}

/** @throws ControlError would-lose-data */
export function decideResync(
  path: string,
  {
    history,
    onDisk,
    trusted,
    wasWrittenExternally,
    isProvenUnchanged,
    keys: { previous, current },
  }: ProbeResult,
  force: boolean,
): 'same' | 'changed' | 'other' | 'unknown' {
  if (history !== null && onDisk?.kind === 'superblock' && !force) {
    checkNotDiverged(path, onDisk.superblock, history);
  }
  if (trusted?.kind === 'superblock') return wasWrittenExternally ? 'changed' : 'same';
  if (isProvenUnchanged) return 'same';
  // Where legs carry nothing, one without a key has only its name.
  if (previous === current && (current !== '' || history === null)) return 'changed';
  return previous === '' || current === '' ? 'unknown' : 'other';
}

/** @throws ControlError would-lose-data */
export function checkNotDiverged(path: string, superblock: Superblock, history: LegLineage): void {
  const divergence = describeDivergence(superblock, history);
  if (divergence !== null)
    throw new ControlError('would-lose-data', `leg ${path} ${divergence}; ${OVERWRITE_HINT}`);
}

function describeDivergence(superblock: Superblock, history: LegLineage): string | null {
  const { mirrorUuid, mirrorName, legUuid, run, generation, writtenAtMs } = superblock;
  if (mirrorUuid !== history.mirrorUuid) {
    return `belongs to mirror ${mirrorName} (UUID ${mirrorUuid})`;
  }
  if (legUuid !== history.legUuid) return `is a different leg of this mirror (UUID ${legUuid})`;
  if (history.incarnations.includes(run) && !isAheadOfMirror(superblock, history)) return null;
  if (hasNotDiverged(superblock, history)) return null;
  return (
    `was assembled separately (generation ${generation}, ${formatIsoTime(writtenAtMs)}) and ` +
    'may contain writes that the other legs do not have (split brain)'
  );
}

/**
 * The set was started from a leg that had missed the end of that run. Where this one still calls a member
 * in sync it was only the first, or the only one, to take a record that was never complete.
 */
function isAheadOfMirror(superblock: Superblock, { forkPoints, inSyncLegs }: LegLineage): boolean {
  const end = forkPoints.find(({ run }) => run === superblock.run);
  if (end === undefined || superblock.sequence <= end.sequence) return false;
  return !inSyncLegs.some(({ uuid }) => findLegEntry(superblock, uuid)?.state === 'in-sync');
}
