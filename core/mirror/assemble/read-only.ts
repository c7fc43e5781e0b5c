// Plans the assembly of a read-only mirror of plain images, which have no superblocks.
import { assert } from '../../base/assert.ts';
import type { CommonSuperblock } from '../format/superblock.ts';
import { toStateFileSuperblock } from '../superblock/state-file.ts';
import {
  toLegEntryFields,
  buildCommonSuperblock,
  type SuperblockUpdate,
  type MirrorIdentity,
  type MirrorSize,
} from '../superblock/update.ts';
import { planAssembly, type AssemblyPlan } from './select-superblock.ts';

/**
 * Plans the assembly of a mirror whose legs have no metadata. `common` is the superblock from the
 * mirror state file, a file on this host apart from the legs. The function plans as if every
 * present leg held that superblock in both of its copies.
 */
export function planAssemblyFromStateFile(
  common: CommonSuperblock,
  presentLegs: readonly { readonly uuid: string; readonly name: string }[],
): AssemblyPlan {
  const fileSuperblock = toStateFileSuperblock(common);
  return planAssembly(
    presentLegs.map(({ uuid, name }) => {
      const superblock = { ...fileSuperblock, legUuid: uuid };
      return { name, metadata: { kind: 'superblock', copy: 'a', isConfirmed: true, superblock } };
    }),
  );
}

/**
 * Returns the superblock that records `update` in the mirror state file under the given sequence
 * number. Every leg must have a UUID.
 *
 * The format has fields with which assembly detects an old image of a leg, by comparing them with
 * the leg's own superblock. Here the legs have no superblocks, so assembly treats each leg as if it
 * held this one (`planAssemblyFromStateFile`). The fields therefore get values for which the
 * comparisons always pass:
 *
 * - `last`, the last update that a leg has stored, is the ID of this very update, even for a failed
 *   leg. `changedGeneration`, the generation of the leg's last state change, is the current one.
 * - `clearedGeneration` and each leg's `clearedWhenLeft` are the lowest generations that still
 *   allow a resync from the bitmap. `clearedGeneration` is set to the current generation, and
 *   `clearedWhenLeft` to 0.
 */
export function buildStateFileSuperblock(
  identity: MirrorIdentity,
  size: MirrorSize,
  update: SuperblockUpdate,
  sequence: number,
): CommonSuperblock {
  const { generation } = update;
  const last = { run: identity.run, sequence };
  const entryFields = { changedGeneration: generation, clearedWhenLeft: 0, last };
  const legs = update.legs.map((leg) => {
    assert(leg.uuid !== undefined, 'a leg in a mirror state file has no UUID');
    return { ...toLegEntryFields(leg), ...entryFields, uuid: leg.uuid };
  });
  const updateFields = { sequence, clearedGeneration: generation, legs };
  return buildCommonSuperblock(identity, size, update, updateFields);
}
