// Why legs with native metadata make no set, in words (select-superblock.ts decides).
import { bytesOfSectors } from '../../base/units.ts';
import type { NativeLegInput } from './no-divergent-writes.ts';
import { isoTime } from '../format/bytes.ts';
import {
  goesBackTo,
  type LegMetadata,
  type Superblock,
  type SuperblockCopy,
} from '../format/superblock.ts';

/** A superblock that was found, and where. */
export interface Found {
  readonly input: number;
  readonly superblock: Superblock;
  readonly copy: SuperblockCopy;
  readonly isWhole: boolean;
}

/** What no order of superblocks can mend: nothing there, two sets, one leg twice. */
export function refuseMixed(
  inputs: readonly NativeLegInput[],
  found: readonly Found[],
): string | null {
  const [first] = found;
  if (first === undefined) {
    const each = inputs.map(({ name, metadata }) => `${name}: ${whyNot(metadata)}`).join('; ');
    return `no leg has a valid superblock (${each})`;
  }
  for (const one of found) {
    const { superblock, input } = one;
    const name = nameOf(inputs, input);
    if (superblock.setUuid !== first.superblock.setUuid) {
      const sets = `${first.superblock.setUuid} and ${superblock.setUuid}`;
      return `${nameOf(inputs, first.input)} and ${name} belong to different mirrors (UUIDs ${sets})`;
    }
    const twin = found.find(
      (other) => other.input < input && other.superblock.legUuid === superblock.legUuid,
    );
    if (twin !== undefined) {
      return (
        `${nameOf(inputs, twin.input)} and ${name} have the same leg UUID ` +
        `${superblock.legUuid}, so one is a copy of the other. Specify only one of them`
      );
    }
  }
  return null;
}

/** Why there is no superblock where one was looked for. */
export function whyNot(metadata: LegMetadata): string {
  if (metadata.kind === 'invalid') return metadata.reason;
  return metadata.kind === 'none' ? 'no dmiod superblock' : 'metadata';
}

function nameOf(inputs: readonly NativeLegInput[], input: number): string {
  return inputs[input]?.name ?? '';
}

/** Of what is there no superblock has all others behind it. */
export function splitBrainReason(
  inputs: readonly NativeLegInput[],
  found: readonly Found[],
): string {
  // Each side is told by its latest superblock.
  const sides = found.filter(({ superblock }) =>
    found.every(
      (other) =>
        !goesBackTo(other.superblock, superblock) || goesBackTo(superblock, other.superblock),
    ),
  );
  const told = sides.map(({ input, superblock }) => {
    const { generation, writtenAtMs } = superblock;
    return `${nameOf(inputs, input)} (generation ${generation}, ${isoTime(writtenAtMs)})`;
  });
  return (
    `split brain: ${told.join(' and ')} were assembled separately and may contain ` +
    'different writes. Assemble only the legs whose data you want to keep, then ' +
    're-add the others with --force, which overwrites them'
  );
}

/** Explains a refusal because two in-sync legs record different mirror or region sizes. */
export function geometryMismatchReason(
  inputs: readonly NativeLegInput[],
  a: Found,
  b: Found,
): string {
  const describe = ({ input, superblock }: Found): string =>
    `${nameOf(inputs, input)} records ${bytesOfSectors(superblock.dataSectors)} bytes ` +
    `with ${bytesOfSectors(superblock.regionSectors)}-byte regions`;
  return (
    'the superblocks of two in-sync legs disagree about the mirror: ' +
    `${describe(a)}, but ${describe(b)}; ` +
    'assemble without the leg that is wrong, then add that leg again with a full resync'
  );
}

/** The one that rules has no member here. */
export function noMemberReason(inputs: readonly NativeLegInput[], ruler: Found): string {
  const members = ruler.superblock.legs.filter(({ state }) => state === 'in-sync');
  const wanted = members.map(({ name, uuid }) => `${name} (leg ${uuid})`);
  const says = `${nameOf(inputs, ruler.input)} (generation ${ruler.superblock.generation})`;
  return `no in-sync leg is available: ${says} may be missing writes that are on ${wanted.join(' and ')}`;
}
