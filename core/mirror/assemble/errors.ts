/*
 * Validates the inputs for the assembly of a RAID 1 mirror, and builds the messages that explain
 * why assembly is refused. The decision itself is made in select-superblock.ts.
 *
 * An input is a device that the user named as a leg of the mirror, and is identified by its index
 * in the list of inputs.
 */

import { getItem } from '../../base/assert.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { LegInput } from './no-divergent-writes.ts';
import { formatIsoTime } from '../format/bytes.ts';
import {
  knowsUpdate,
  type LegMetadata,
  type Superblock,
  type SuperblockCopy,
} from '../format/superblock.ts';

export interface ProbedSuperblock {
  readonly input: number;
  readonly superblock: Superblock;
  readonly copy: SuperblockCopy;
  /**
   * True if both copies hold the same update, which proves that all active legs stored the update.
   */
  readonly isConfirmed: boolean;
}

/**
 * Returns an error message if the inputs cannot form one mirror, and otherwise null. The inputs are
 * rejected if none has a valid superblock, if they belong to different mirrors, or if two have the
 * same leg UUID. `probed` holds the valid superblocks among `inputs`.
 */
export function validateInputs(
  inputs: readonly LegInput[],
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
        `${superblock.legUuid}, so one is a copy of the other. Specify only the current one to dmio assemble`
      );
    }
  }
  return null;
}

/** Returns the reason why an input has no usable superblock. Call this only for such an input. */
export function describeMissingSuperblock(metadata: LegMetadata): string {
  if (metadata.kind === 'invalid') return metadata.reason;
  return metadata.kind === 'none' ? 'no dmiod superblock' : 'metadata';
}

function getInputName(inputs: readonly LegInput[], input: number): string {
  return getItem(inputs, input).name;
}

/**
 * Returns the message for a split brain, in which no superblock supersedes all the others because
 * parts of the mirror ran separately.
 */
export function describeSplitBrain(
  inputs: readonly LegInput[],
  probed: readonly ProbedSuperblock[],
): string {
  // Name each branch by its newest superblock: drop every superblock that is a strict ancestor of
  // another one.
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
    'overwrite each of the others with: dmio leg re-add NAME LEG --force'
  );
}

/** Explains a refusal because two in-sync legs record different mirror or region sizes. */
export function describeGeometryMismatch(
  inputs: readonly LegInput[],
  a: ProbedSuperblock,
  b: ProbedSuperblock,
): string {
  const describe = ({ input, superblock }: ProbedSuperblock): string =>
    `${getInputName(inputs, input)} records ${sectorsToBytes(superblock.dataSectors)} bytes ` +
    `with ${sectorsToBytes(superblock.regionSectors)}-byte regions`;
  return (
    'the superblocks of two in-sync legs disagree about the mirror: ' +
    `${describe(a)}, but ${describe(b)}. ` +
    'Assemble the mirror without the incorrect leg, then add that leg again with a full resync'
  );
}

/**
 * Returns the message for an assembly without a usable in-sync leg. `selected` is the superblock
 * that assembly chose. Every leg that it lists as in-sync is absent or outdated, and the message
 * names those legs.
 */
export function describeNoInSyncLeg(
  inputs: readonly LegInput[],
  selected: ProbedSuperblock,
): string {
  const inSyncLegs = selected.superblock.legs.filter(({ state }) => state === 'in-sync');
  const missingLegs = inSyncLegs.map(({ name, uuid }) => `${name} (leg ${uuid})`);
  const selectedLabel = `${getInputName(inputs, selected.input)} (generation ${selected.superblock.generation})`;
  // The operator sees a disk under the familiar name, and would otherwise take it for the leg.
  const replaced = inputs
    .filter(({ metadata }) => metadata.kind === 'none')
    .filter((input) => inSyncLegs.some(({ name }) => name === input.name))
    .map(
      ({ name }) =>
        `. The disk that is now at ${name} has no dmiod superblock, so connect the original`,
    );
  return `no in-sync leg is available: ${selectedLabel} may be missing writes that are on ${missingLegs.join(' and ')}${replaced.join('')}`;
}
