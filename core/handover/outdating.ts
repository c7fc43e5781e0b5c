/*
 * The rules by which a host records that its leg is outdated.
 *
 * The superblock of a lost leg still lists that leg as in-sync, so a mirror under `wait-for-fence`
 * suspends I/O (core/mirror/legs/fencing.ts). The mirror then sends a report to the host of the leg.
 * That host stores a mark apart from the leg, no mirror starts from a marked leg alone, and I/O can
 * resume. A host never marks its leg on its own, because only the mirror knows that another leg is left.
 *
 * For example, incarnation R1 ejects leg B at generation 7. The mark (R1, 7) covers the superblock on
 * B. The re-add writes a superblock with generation 8, which the mark does not cover, and which lists
 * B as resyncing. A second report then deletes the mark, which would cover later incarnations.
 */
import { arbitrateWriter, type Owner, type Writer } from '../nbd/writer.ts';

/** The fields of a superblock that say when it was written. */
export interface MirrorVersion {
  readonly mirrorUuid: string;
  readonly run: string;
  readonly generation: number;
}

/**
 * - `awaited`: the leg is inactive, and I/O is suspended until the leg is marked.
 * - `abandoned`: the leg is inactive, and the mirror does not wait for it.
 * - `active`: the leg has stored a superblock of this incarnation since it became active.
 */
export const LEG_STANDINGS = ['awaited', 'abandoned', 'active'] as const;
export type LegStanding = (typeof LEG_STANDINGS)[number];

/** What a mirror reports to the host of a leg. Reports can be lost, repeated and reordered. */
export interface StandingReport extends MirrorVersion {
  readonly standing: LegStanding;
  readonly writer: Writer;
}

export interface OutdatedMark extends MirrorVersion {
  /** The activation that owned the export when the mark was made. */
  readonly ownerActivation: string;
}

export interface LegHostFacts {
  readonly owner: Owner | null;
  readonly mark: OutdatedMark | null;
  /** True if this host last ran the mirror itself, as another writer and on this leg alone. */
  readonly hasServedAlone: boolean;
}

/** Returns the mark that a host must store durably before it accepts `report`. Null is no mark. */
export function decideMark(
  { owner, mark, hasServedAlone }: LegHostFacts,
  { standing, writer, mirrorUuid, run, generation }: StandingReport,
): OutdatedMark | null | 'refused' {
  if (owner === null) return 'refused';
  const isOwner = owner.activation === writer.activation;
  // A mirror that has claimed the export since the mark is newer, whatever its generation.
  const isNewer = isOwner && mark?.ownerActivation !== writer.activation && mark?.run !== run;
  const markedGeneration = mark === null || isNewer ? 0 : mark.generation;
  if (standing === 'active') return isOwner && generation > markedGeneration ? null : 'refused';
  const decision = arbitrateWriter(owner, { ...writer, intent: 'claim' });
  if (decision === 'refused' || decision === 'duplicate' || hasServedAlone) return 'refused';
  // A higher epoch is not enough to resume I/O, because the owner may have written to this leg alone.
  if (standing === 'awaited' && owner.id !== writer.id) return 'refused';
  const ownerActivation = owner.activation;
  return { mirrorUuid, run, generation: Math.max(generation, markedGeneration), ownerActivation };
}

/** Returns true if a leg with this superblock may have missed writes, whatever the superblock lists. */
export function isOutdated(mark: OutdatedMark | null, superblock: MirrorVersion): boolean {
  if (mark?.mirrorUuid !== superblock.mirrorUuid) return false;
  return superblock.run !== mark.run || superblock.generation <= mark.generation;
}
