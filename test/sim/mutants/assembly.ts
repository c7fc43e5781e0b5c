// Wrong rules for selecting the superblock. They are built around the real `planAssembly`, because a
// function cannot be replaced at run time as a method can.

import {
  planAssembly,
  type AssemblyPlan,
} from '../../../core/mirror/assemble/select-superblock.ts';

type Inputs = Parameters<typeof planAssembly>[0];

function listSuperblocks(inputs: Inputs) {
  return inputs.flatMap(({ metadata }) =>
    metadata.kind === 'superblock' ? [metadata.superblock] : [],
  );
}

/** Resolves a split brain by the counters, as if each superblock descended from all the others. */
export function planTooLeniently(inputs: Inputs): AssemblyPlan {
  const assembly = planAssembly(inputs);
  if (assembly.kind === 'assembled') return assembly;
  const history = listSuperblocks(inputs);
  return planAssembly(
    inputs.map((input) => {
      const { metadata } = input;
      if (metadata.kind !== 'superblock') return input;
      return {
        ...input,
        metadata: { ...metadata, superblock: { ...metadata.superblock, history } },
      };
    }),
  );
}

/** Reports a split brain for any superblocks of different incarnations. */
export function planTooStrictly(inputs: Inputs): AssemblyPlan {
  if (new Set(listSuperblocks(inputs).map(({ run }) => run)).size <= 1) return planAssembly(inputs);
  return { kind: 'refused', reason: 'split brain', isSplitBrain: true };
}
