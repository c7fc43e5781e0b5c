/**
 * Metadata of a set on a leg that another mirror is to get: its legs would still call themselves in sync, and be
 * believed by `dmio assemble`, whatever the mirror has written there. So it is refused without `--force`, and else
 * erased, as the last step before the mirror has the leg.
 */
import type { OpenLegs } from '../../legs/open-legs.ts';
import { createLegProxy } from '../../runtime/leg-proxy.ts';
import { readLegsMetadata } from '../../legs/metadata.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { FormattedSizes } from './grown-legs.ts';
import type { LegContext } from '../manage/context.ts';
import { locateAtDeviceEnd, type MetadataLocation } from '../../../core/mirror/format/layout.ts';
import { matchesLegName, type LegMetadata } from '../../../core/mirror/format/superblock.ts';

/** Legs that say that they are of a set, or were; files may be made longer before that is erased. */
export interface LegWithMetadata extends MetadataLocation {
  readonly path: string;
  readonly metadata: Exclude<LegMetadata, { kind: 'none' }>;
}

/** `laid`: where legs may have ended that carry nothing where they end now. */
export async function findLegsWithMetadata(
  legs: OpenLegs,
  paths: readonly string[],
  formattedSizes: FormattedSizes = new Map(),
): Promise<readonly LegWithMetadata[]> {
  const named = [...legs.getBlockDevices(paths)].map(([path, device]) => ({ path, device }));
  const candidates = named.map(({ path, device }) => ({
    device,
    otherSectors: formattedSizes.get(path) ?? [],
  }));
  const found = await readLegsMetadata(candidates);
  return named.flatMap(({ path, device }, i) => {
    const metadata = found[i];
    if (metadata === undefined || metadata.kind === 'none') return [];
    const { deviceSectors } =
      metadata.kind === 'superblock' ? metadata.superblock : locateAtDeviceEnd(device);
    return [{ path, device, deviceSectors, metadata }];
  });
}

/** @throws ControlError no-leg: what a leg carries cannot be told, for its device does not answer */
export function checkLegReachable(path: string, metadata: LegMetadata): void {
  if (metadata.kind !== 'invalid' || metadata.isUnreachable !== true) return;
  throw new ControlError('no-leg', `leg ${path} is unreachable (${metadata.reason})`);
}

/** @throws ControlError would-lose-data; no-leg */
export function checkNoForeignMetadata(
  marked: readonly LegWithMetadata[],
  paths: readonly string[],
  remedy: string,
): void {
  const [first] = marked;
  if (first === undefined || isPartiallyCreated(marked, paths)) return;
  const { path, metadata } = first;
  checkLegReachable(path, metadata);
  if (metadata.kind === 'invalid') {
    throw new ControlError(
      'would-lose-data',
      `leg ${path} has an invalid dmiod superblock (${metadata.reason}); ${remedy}`,
    );
  }
  const { mirrorName, mirrorUuid } = metadata.superblock;
  const isCompleteMirror =
    marked.length === paths.length &&
    marked.every(
      (leg) =>
        leg.metadata.kind === 'superblock' && leg.metadata.superblock.mirrorUuid === mirrorUuid,
    );
  const hint = isCompleteMirror
    ? `${remedy}. To start the existing mirror instead, run: dmio assemble ${paths.join(' ')}`
    : remedy;
  throw new ControlError(
    'would-lose-data',
    `leg ${path} belongs to mirror ${mirrorName} (UUID ${mirrorUuid}); ${hint}`,
  );
}

/**
 * A crash has cut short how a mirror of just these legs was made: some have its very first superblock,
 * the others none. Nobody has written to it, for every start begins with another one: it is none yet.
 */
export function isPartiallyCreated(
  marked: readonly LegWithMetadata[],
  paths: readonly string[],
): boolean {
  const uuids = marked.map(({ metadata }) => {
    if (metadata.kind === 'invalid') return null;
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
 * Of a leg that comes back, and carries no metadata of this mirror itself. What `member`, a leg in sync, has
 * in the same place is the device's content: a mirror that stands on it has put it there.
 * @throws ControlError no-leg: it does not answer
 */
export async function findForeignMetadata(
  { runner, getCurrentLegs }: LegContext,
  path: string,
  inSyncLeg: string | undefined,
): Promise<readonly LegWithMetadata[]> {
  const marked = await findLegsWithMetadata(getCurrentLegs, [path]);
  for (const { metadata } of marked) checkLegReachable(path, metadata);
  const [first] = marked;
  if (first === undefined || inSyncLeg === undefined) return marked;
  const device = createLegProxy(runner, inSyncLeg, first.device);
  const [reference] = await readLegsMetadata([{ device }]);
  return marked.filter(({ metadata }) => getLegUuid(metadata) !== getLegUuid(reference));
}

/** Null: it cannot be read. */
function getLegUuid(metadata: LegMetadata | undefined): string | null | undefined {
  if (metadata === undefined || metadata.kind === 'none') return undefined;
  return metadata.kind === 'superblock' ? metadata.superblock.legUuid : null;
}
