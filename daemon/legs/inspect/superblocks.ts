/**
 * Finds the superblocks on legs that a mirror is about to use, and tells whether a returning leg fits the
 * mirror's history. An incarnation (`run`) is one activation of the mirror, and `sequence` numbers its
 * superblock updates.
 */
import type { BlockDevice } from '../../../core/block/device.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import { hasNotDiverged, type LegLineage } from '../../../core/mirror/superblock/lineage.ts';
import { formatIsoTime } from '../../../core/mirror/format/bytes.ts';
import {
  locateAtRecordedEnd,
  locateAtDeviceEnd,
  type MetadataLocation,
} from '../../../core/mirror/format/layout.ts';
import {
  matchesLegName,
  type LegMetadata,
  findLegEntry,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import { searchMetadataEnd } from '../former-end.ts';
import type { FormattedSizes } from '../grown-legs.ts';
import { findMetadataEnd, readLegsMetadata } from '../metadata-io.ts';
import type { OpenLegs } from '../open-legs.ts';
import type { Finding } from './inspect.ts';
import { getWholeDevice } from '../../../core/block/offset-device.ts';

type FoundSuperblock = Extract<LegMetadata, { kind: 'superblock' }>;

/**
 * A leg with a valid or damaged superblock. The location of the metadata is included, because a leg
 * file may be extended before the metadata is erased.
 */
export interface LegWithMetadata extends MetadataLocation {
  readonly path: string;
  readonly metadata: Exclude<LegMetadata, { kind: 'none' }>;
}

/**
 * Returns the legs among `paths` that contain a valid or damaged superblock. A leg that is
 * unreachable counts as having a damaged one.
 * @param formattedSizes earlier sizes of the legs. Metadata is at the end of a leg, so these
 *   positions are also searched in case the leg has grown. With this argument, the former end of an
 *   enlarged leg is found even if no record lists it.
 */
export async function findLegsWithMetadata(
  legs: OpenLegs,
  paths: readonly string[],
  formattedSizes?: FormattedSizes,
): Promise<readonly LegWithMetadata[]> {
  const named = [...legs.getBlockDevices(paths)].map(([path, device]) => ({ path, device }));
  const candidates = named.map(async ({ path, device }) => {
    const otherSectors = [...(formattedSizes?.get(path) ?? [])];
    if (formattedSizes !== undefined) otherSectors.push(await searchMetadataEnd(device));
    return { device, otherSectors };
  });
  const found = await readLegsMetadata(await Promise.all(candidates));
  return named.flatMap(({ path, device }, i) => {
    const metadata = found[i];
    if (metadata === undefined || metadata.kind === 'none') return [];
    return [locateMetadata(path, device, metadata)];
  });
}

/** Adds the place from which `metadata` was read, or the end of the device if it is damaged. */
export function locateMetadata(
  path: string,
  device: BlockDevice,
  metadata: LegWithMetadata['metadata'],
): LegWithMetadata {
  const location =
    metadata.kind === 'superblock'
      ? locateAtRecordedEnd(device, metadata.superblock.deviceSectors)
      : locateAtDeviceEnd(device);
  return { path, ...location, metadata };
}

/**
 * Reads the metadata at the end of one device. `knownSectors` is the earlier size, in case the
 * device has grown since. After a takeover, this host does not know the earlier size of an export.
 */
export async function readOneLegMetadata(
  device: BlockDevice,
  knownSectors?: number,
): Promise<LegMetadata> {
  const [atEnd] = await readLegsMetadata([{ device, knownSectors }]);
  if (atEnd !== undefined && atEnd.kind !== 'none') return atEnd;
  const findEnd = getWholeDevice(device) instanceof RemoteLeg ? searchMetadataEnd : findMetadataEnd;
  const [found = { kind: 'none' } as const] = await readLegsMetadata([
    { device, otherSectors: [await findEnd(device)] },
  ]);
  return found;
}

/**
 * Returns true if a crash interrupted the creation of a mirror with exactly these legs: some legs
 * have the initial superblock (sequence number 1), and the others have none. Such a mirror has
 * never accepted a write, because every start writes a newer superblock first, so the legs can be
 * overwritten.
 */
export function isPartiallyCreated(
  marked: readonly { readonly metadata: LegMetadata }[],
  paths: readonly string[],
): boolean {
  const uuids = marked.map(({ metadata }) => {
    if (metadata.kind !== 'superblock') return null;
    const { sequence, legs, mirrorUuid } = metadata.superblock;
    const hasSameLegs =
      legs.length === paths.length &&
      legs.every(({ name }, i) => matchesLegName(name, paths[i] ?? ''));
    return sequence === 1 && hasSameLegs ? mirrorUuid : null;
  });
  const isOneMirror = new Set(uuids).size === 1 && uuids[0] !== null;
  return isOneMirror && marked.length < paths.length;
}

/**
 * Returns the fact `superblock`. Without the `history` of a returning leg, every superblock is foreign.
 * @throws Error if the leg is unreachable
 */
export function classifySuperblock(
  path: string,
  found: LegMetadata | undefined,
  history: LegLineage | null = null,
): Finding<'superblock'> {
  if (found === undefined || found.kind === 'none') return 'none';
  if (found.kind === 'invalid') {
    if (found.isUnreachable === true) throw new Error(found.reason);
    return ['damaged', `has an invalid dmiod superblock (${found.reason})`];
  }
  const { mirrorName, mirrorUuid, clean } = found.superblock;
  if (mirrorUuid === history?.mirrorUuid) {
    const divergence = describeDivergence(found, history);
    return divergence === null ? 'own' : ['foreign', divergence];
  }
  // Only a dmiod reports who uses an export, and only while that mirror is connected.
  const warning = isLegUri(path) && !clean ? ', which may be running on another host' : '';
  return ['foreign', `belongs to mirror ${mirrorName} (UUID ${mirrorUuid})${warning}`];
}

/** Returns why a superblock of this mirror does not fit the leg's history, or null if it does. */
export function describeDivergence(found: FoundSuperblock, history: LegLineage): string | null {
  const { superblock } = found;
  const { legUuid, run, generation, writtenAtMs } = superblock;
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
