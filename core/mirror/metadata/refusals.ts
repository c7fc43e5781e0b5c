// Why legs with native metadata make no set, in words (assemble.ts decides).
import type { NativeLegInput } from './unwritten.ts';
import { isoTime } from './bytes.ts';
import {
  goesBackTo,
  type LegMetadata,
  type Superblock,
  type SuperblockCopy,
} from './superblock.ts';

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
    return `no leg carries metadata that can be read (${each})`;
  }
  for (const one of found) {
    const { superblock, input } = one;
    const name = nameOf(inputs, input);
    if (superblock.setUuid !== first.superblock.setUuid) {
      const sets = `${first.superblock.setUuid} and ${superblock.setUuid}`;
      return `${nameOf(inputs, first.input)} and ${name} belong to different sets, ${sets}`;
    }
    const twin = found.find(
      (other) => other.input < input && other.superblock.legUuid === superblock.legUuid,
    );
    if (twin !== undefined) {
      return (
        `${nameOf(inputs, twin.input)} and ${name} are the same leg ${superblock.legUuid}: ` +
        'one is a copy of the other, give only one of them'
      );
    }
  }
  return null;
}

/** Why there is no superblock where one was looked for. */
export function whyNot(metadata: LegMetadata): string {
  if (metadata.kind === 'invalid') return metadata.reason;
  return metadata.kind === 'none' ? 'no metadata' : 'metadata';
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
    `split brain: ${told.join(' and ')} were started apart from each other and may both have been ` +
    'written since; assemble with the legs of one side only, then add the other ones again with a full copy'
  );
}

/** The one that rules has no member here. */
export function noMemberReason(inputs: readonly NativeLegInput[], ruler: Found): string {
  const members = ruler.superblock.legs.filter(({ state }) => state === 'in-sync');
  const wanted = members.map(({ name, uuid }) => `${name} (leg ${uuid})`);
  const says = `${nameOf(inputs, ruler.input)} (generation ${ruler.superblock.generation})`;
  return `no leg in sync is there: ${says} may lack what is on ${wanted.join(' and ')}`;
}
