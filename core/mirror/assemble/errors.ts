// Why legs with native metadata make no set, in words (select-superblock.ts decides).
import { sectorsToBytes } from '../../base/units.ts';
import type { NativeLegInput } from './no-divergent-writes.ts';
import { formatIsoTime } from '../format/bytes.ts';
import {
  knowsUpdate,
  type LegMetadata,
  type Superblock,
  type SuperblockCopy,
} from '../format/superblock.ts';

/** A superblock that was found, and where. */
export interface ProbedSuperblock {
  readonly input: number;
  readonly superblock: Superblock;
  readonly copy: SuperblockCopy;
  readonly isConfirmed: boolean;
}

/** What no order of superblocks can mend: nothing there, two sets, one leg twice. */
export function validateInputs(
  inputs: readonly NativeLegInput[],
  probed: readonly ProbedSuperblock[],
): string | null {
  const [first] = probed;
  if (first === undefined) {
    const reasons = inputs
      .map(({ name, metadata }) => `${name}: ${describeMissingSuperblock(metadata)}`)
      .join('; ');
    return `no leg has a valid superblock (${reasons})`;
  }
  for (const leg of probed) {
    const { superblock, input } = leg;
    const name = getInputName(inputs, input);
    if (superblock.mirrorUuid !== first.superblock.mirrorUuid) {
      const uuids = `${first.superblock.mirrorUuid} and ${superblock.mirrorUuid}`;
      return `${getInputName(inputs, first.input)} and ${name} belong to different mirrors (UUIDs ${uuids})`;
    }
    const duplicate = probed.find(
      (other) => other.input < input && other.superblock.legUuid === superblock.legUuid,
    );
    if (duplicate !== undefined) {
      return (
        `${getInputName(inputs, duplicate.input)} and ${name} have the same leg UUID ` +
        `${superblock.legUuid}, so one is a copy of the other. Specify only one of them`
      );
    }
  }
  return null;
}

/** Why there is no superblock where one was looked for. */
export function describeMissingSuperblock(metadata: LegMetadata): string {
  if (metadata.kind === 'invalid') return metadata.reason;
  return metadata.kind === 'none' ? 'no dmiod superblock' : 'metadata';
}

function getInputName(inputs: readonly NativeLegInput[], input: number): string {
  return inputs[input]?.name ?? '';
}

/** Of what is there no superblock has all others behind it. */
export function describeSplitBrain(
  inputs: readonly NativeLegInput[],
  probed: readonly ProbedSuperblock[],
): string {
  // Each side is told by its latest superblock.
  const branchHeads = probed.filter(({ superblock }) =>
    probed.every(
      (other) =>
        !knowsUpdate(other.superblock, superblock) || knowsUpdate(superblock, other.superblock),
    ),
  );
  const descriptions = branchHeads.map(({ input, superblock }) => {
    const { generation, writtenAtMs } = superblock;
    return `${getInputName(inputs, input)} (generation ${generation}, ${formatIsoTime(writtenAtMs)})`;
  });
  return (
    `split brain: ${descriptions.join(' and ')} were assembled separately and may contain ` +
    'different writes. Assemble only the legs whose data you want to keep, then ' +
    're-add the others with --force, which overwrites them'
  );
}

/** Explains a refusal because two in-sync legs record different mirror or region sizes. */
export function geometryMismatchReason(
  inputs: readonly NativeLegInput[],
  a: ProbedSuperblock,
  b: ProbedSuperblock,
): string {
  const describe = ({ input, superblock }: ProbedSuperblock): string =>
    `${getInputName(inputs, input)} records ${sectorsToBytes(superblock.dataSectors)} bytes ` +
    `with ${sectorsToBytes(superblock.regionSectors)}-byte regions`;
  return (
    'the superblocks of two in-sync legs disagree about the mirror: ' +
    `${describe(a)}, but ${describe(b)}; ` +
    'assemble without the leg that is wrong, then add that leg again with a full resync'
  );
}

/** The one that rules has no member here. */
export function describeNoInSyncLeg(
  inputs: readonly NativeLegInput[],
  selected: ProbedSuperblock,
): string {
  const inSyncLegs = selected.superblock.legs.filter(({ state }) => state === 'in-sync');
  const missingLegs = inSyncLegs.map(({ name, uuid }) => `${name} (leg ${uuid})`);
  const selectedLabel = `${getInputName(inputs, selected.input)} (generation ${selected.superblock.generation})`;
  return `no in-sync leg is available: ${selectedLabel} may be missing writes that are on ${missingLegs.join(' and ')}`;
}
