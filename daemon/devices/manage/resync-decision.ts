/**
 * Decides how to resync a leg that is re-added to a running mirror, from the evidence that probe.ts
 * has gathered. This module performs no I/O. At assembly, core/mirror/assemble/select-superblock.ts
 * classifies all legs together instead.
 *
 * - `same`: The device has the leg's own superblock or, for a mirror without superblocks, is
 *   provably the same unmodified file, disk or export. Only the regions that the leg missed are
 *   copied.
 * - `changed`: The device is the same, but another program modified it or that cannot be ruled out.
 *   The leg gets a full resync.
 * - `other`: The device is a different file or disk. The leg gets a full resync, but only at an
 *   operator's request.
 * - `unknown`: The device cannot be identified, and is treated like `other`.
 *
 * A superblock of another mirror, of another leg, or of a leg that has run separately from this
 * mirror (split brain) is refused without `--force`.
 *
 * The mirror can still overrule `same`. If the superblock is older than the last one that the
 * mirror wrote to the leg, the leg was restored from an old image and gets a full resync
 * (core/mirror/superblock/leg-store.ts).
 *
 * An incarnation (`run` in the superblock) is one activation of the mirror. `sequence` numbers the
 * superblock updates.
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

/** The advice that ends the error message for a leg with existing content. */
export const OVERWRITE_HINT =
  'adding it would overwrite its contents. To add it anyway, use --force';

/**
 * The origin of an add or re-add: the daemon's automatic retry, an operator, or an operator with
 * `--force`.
 */
export type AddInitiator = 'automatic' | 'operator' | 'force';

type FoundSuperblock = Extract<LegMetadata, { kind: 'superblock' }>;

/** The evidence about the device at a leg's path. */
export interface ProbeResult {
  /**
   * The history that the mirror expects of the leg. Like `onDisk` and `trusted`, it is null if this
   * mirror has no superblocks on the legs.
   */
  readonly history: LegLineage | null;
  /** The metadata that was read from the device. */
  readonly onDisk: LegMetadata | null;
  /**
   * The same as `onDisk`, but of kind `none` if the device has lost data, so that its metadata no
   * longer describes the content.
   */
  readonly trusted: LegMetadata | null;
  /**
   * True if another program has written to the leg. The superblock does not show this, because
   * mounting a leg leaves the superblock unchanged.
   */
  readonly wasWrittenExternally: boolean;
  /** True if the leg has a superblock, but cannot be read well enough to check it for such writes. */
  readonly isUnreadable?: boolean;
  /**
   * For a mirror without superblocks, true if the device is provably the original one and
   * unmodified.
   */
  readonly isProvenUnchanged: boolean;
  /**
   * The persistent identity of the file or disk before and after reopening. An empty string means
   * that it has none.
   */
  readonly keys: { readonly previous: LegKey; readonly current: LegKey };
}

/**
 * Classifies the device as described at the top of this file.
 * @throws ControlError with code `would-lose-data` if the superblock is foreign or has diverged,
 *   and `force` is false
 */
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
    checkNotDiverged(path, onDisk, history);
  }
  if (trusted?.kind === 'superblock') return wasWrittenExternally ? 'changed' : 'same';
  if (isProvenUnchanged) return 'same';
  // In a mirror without superblocks, a leg that has no persistent identity is identified by its
  // path alone.
  if (previous === current && (current !== '' || history === null)) return 'changed';
  return previous === '' || current === '' ? 'unknown' : 'other';
}

/**
 * Checks that a superblock belongs to the expected leg and that the leg was not used separately.
 * @throws ControlError with code `would-lose-data` if the superblock belongs to another mirror or
 *   leg, or shows a split brain
 */
export function checkNotDiverged(path: string, found: FoundSuperblock, history: LegLineage): void {
  const divergence = describeDivergence(found, history);
  if (divergence !== null)
    throw new ControlError('would-lose-data', `leg ${path} ${divergence}; ${OVERWRITE_HINT}`);
}

/**
 * Returns the reason for refusing a superblock, or null if the superblock fits the leg's history.
 */
function describeDivergence(found: FoundSuperblock, history: LegLineage): string | null {
  const { superblock } = found;
  const { mirrorUuid, mirrorName, legUuid, run, generation, writtenAtMs } = superblock;
  if (mirrorUuid !== history.mirrorUuid) {
    return `belongs to mirror ${mirrorName} (UUID ${mirrorUuid})`;
  }
  if (legUuid !== history.legUuid) return `is a different leg of this mirror (UUID ${legUuid})`;
  if (hasCommittedAfterFork(found, history))
    return (
      `is newer (generation ${generation}, ${formatIsoTime(writtenAtMs)}) than the leg from which the ` +
      `mirror was started, and may contain writes that the other legs do not have (split brain)`
    );
  if (history.incarnations.includes(run) && !isAheadOfMirror(superblock, history)) return null;
  if (hasNotDiverged(superblock, history)) return null;
  return (
    `was assembled separately (generation ${generation}, ${formatIsoTime(writtenAtMs)}) and ` +
    'may contain writes that the other legs do not have (split brain)'
  );
}

/**
 * Returns true if the leg may hold writes that the current mirror has never seen. For each earlier
 * incarnation, the "fork point" is the last of its superblock updates that the current mirror has
 * seen. A leg with a later update of that incarnation kept running without the other legs.
 *
 * The exception is a superblock that still lists one of the current in-sync legs as in sync. The
 * leg then did not run alone, but only received an update that was interrupted before reaching all
 * legs.
 */
function isAheadOfMirror(superblock: Superblock, { forkPoints, inSyncLegs }: LegLineage): boolean {
  const end = forkPoints.find(({ run }) => run === superblock.run);
  if (end === undefined || superblock.sequence <= end.sequence) return false;
  return !inSyncLegs.some(({ uuid }) => findLegEntry(superblock, uuid)?.state === 'in-sync');
}

/**
 * Returns true if the leg proves that all active legs stored an update after the fork point, although
 * it lists a current in-sync leg as one of them. That in-sync leg is then an older clone or image.
 *
 * For example, the mirror was started from a leg at R1/10. An interrupted update can leave R1/11 on the
 * returning leg, but neither R1/12 nor a second copy of R1/11.
 */
function hasCommittedAfterFork(
  { superblock, isConfirmed }: FoundSuperblock,
  history: LegLineage,
): boolean {
  const fork = history.forkPoints.find(({ run }) => run === superblock.run);
  if (fork === undefined || isAheadOfMirror(superblock, history)) return false;
  return superblock.sequence > fork.sequence + (isConfirmed === true ? 0 : 1);
}
