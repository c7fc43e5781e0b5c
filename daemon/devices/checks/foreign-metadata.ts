/**
 * Metadata of a set on a leg that another mirror is to get: its legs would still call themselves in sync, and be
 * believed by `dmio assemble`, whatever the mirror has written there. So it is refused without `--force`, and else
 * erased, as the last step before the mirror has the leg.
 */
import type { OpenLegs } from '../../legs/open-legs.ts';
import { legInUse } from '../../runtime/leg-proxy.ts';
import { metadataAt } from '../../legs/metadata.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { LaidLengths } from './grown-legs.ts';
import type { LegWork } from '../manage/context.ts';
import { atEnd, type LaidLeg } from '../../../core/mirror/format/layout.ts';
import { isNameOf, type LegMetadata } from '../../../core/mirror/format/superblock.ts';

/** Legs that say that they are of a set, or were; files may be made longer before that is erased. */
export interface Marked extends LaidLeg {
  readonly path: string;
  readonly metadata: Exclude<LegMetadata, { kind: 'none' }>;
}

/** `laid`: where legs may have ended that carry nothing where they end now. */
export async function markedOf(
  legs: OpenLegs,
  paths: readonly string[],
  laid: LaidLengths = new Map(),
): Promise<readonly Marked[]> {
  const named = [...legs.blocksAt(paths)].map(([path, device]) => ({ path, device }));
  const sought = named.map(({ path, device }) => ({ device, otherSectors: laid.get(path) ?? [] }));
  const found = await metadataAt(sought);
  return named.flatMap(({ path, device }, i) => {
    const metadata = found[i];
    if (metadata === undefined || metadata.kind === 'none') return [];
    const { deviceSectors } = metadata.kind === 'superblock' ? metadata.superblock : atEnd(device);
    return [{ path, device, deviceSectors, metadata }];
  });
}

/** @throws ControlError no-leg: what a leg carries cannot be told, for its device does not answer */
export function refuseAway(path: string, metadata: LegMetadata): void {
  if (metadata.kind !== 'invalid' || metadata.isAway !== true) return;
  throw new ControlError('no-leg', `leg ${path} is unreachable (${metadata.reason})`);
}

/** @throws ControlError would-lose-data; no-leg */
export function refuseMarked(
  marked: readonly Marked[],
  paths: readonly string[],
  remedy: string,
): void {
  const [first] = marked;
  if (first === undefined || isHalfMade(marked, paths)) return;
  const { path, metadata } = first;
  refuseAway(path, metadata);
  if (metadata.kind === 'invalid') {
    throw new ControlError(
      'would-lose-data',
      `leg ${path} has an invalid dmiod superblock (${metadata.reason}); ${remedy}`,
    );
  }
  const { setName, setUuid } = metadata.superblock;
  const isWhole =
    marked.length === paths.length &&
    marked.every(
      (leg) => leg.metadata.kind === 'superblock' && leg.metadata.superblock.setUuid === setUuid,
    );
  const way = isWhole
    ? `${remedy}. To start the existing mirror instead, run: dmio assemble ${paths.join(' ')}`
    : remedy;
  throw new ControlError(
    'would-lose-data',
    `leg ${path} belongs to mirror ${setName} (UUID ${setUuid}); ${way}`,
  );
}

/**
 * A crash has cut short how a mirror of just these legs was made: some have its very first superblock,
 * the others none. Nobody has written to it, for every start begins with another one: it is none yet.
 */
export function isHalfMade(marked: readonly Marked[], paths: readonly string[]): boolean {
  const uuids = marked.map(({ metadata }) => {
    if (metadata.kind === 'invalid') return null;
    const { sequence, legs, setUuid } = metadata.superblock;
    const areThese =
      legs.length === paths.length && legs.every(({ name }, i) => isNameOf(name, paths[i] ?? ''));
    return sequence === 1 && areThese ? setUuid : null;
  });
  const isOneSet = new Set(uuids).size === 1 && uuids[0] !== null;
  return isOneSet && marked.length < paths.length;
}

/**
 * Of a leg that comes back, and carries no metadata of this mirror itself. What `member`, a leg in sync, has
 * in the same place is the device's content: a mirror that stands on it has put it there.
 * @throws ControlError no-leg: it does not answer
 */
export async function strangeAt(
  { runner, legs }: LegWork,
  path: string,
  member: string | undefined,
): Promise<readonly Marked[]> {
  const marked = await markedOf(legs, [path]);
  for (const { metadata } of marked) refuseAway(path, metadata);
  const [first] = marked;
  if (first === undefined || member === undefined) return marked;
  const device = legInUse(runner, member, first.device);
  const [ours] = await metadataAt([{ device }]);
  return marked.filter(({ metadata }) => legUuidOf(metadata) !== legUuidOf(ours));
}

/** Null: it cannot be read. */
function legUuidOf(metadata: LegMetadata | undefined): string | null | undefined {
  if (metadata === undefined || metadata.kind === 'none') return undefined;
  return metadata.kind === 'superblock' ? metadata.superblock.legUuid : null;
}
