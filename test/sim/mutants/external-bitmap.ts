// Bugs in what a set file has beside who is in sync: the map of `external:DIR`.
import { AreaMap } from '../../../core/mirror/bitmap/native-store.ts';
import { LacksFirst } from '../../../core/mirror/superblock/bitmap-barrier.ts';
import { nativeBug } from './native.ts';
import { drawOptions } from '../harness/options.ts';
import { change, planted, plantedFor, type Mutant } from './inject.ts';
import { runSeed } from '../scenarios/swarm.ts';

/** Seldom is it the write of a mark that fails, and a crash that follows. */
const plantedForMarks = plantedFor((seed) =>
  runSeed({ ...drawOptions(seed, 'folder'), recorderFailureRate: 2, crashEvery: 8 }),
);

export const FOLDER_MUTANTS: readonly Mutant[] = [
  nativeBug('data before the dirty mark', 3),
  nativeBug('clean before the flush', 11),
  planted('a leg is called resyncing before it is written what it lacks', 1580, () =>
    change<LacksFirst, [unknown, unknown, (errno: number) => void]>(
      LacksFirst.prototype,
      'write',
      (_, __, [, , done]) => done(0),
    ),
  ),
  plantedForMarks('an error of the map in the set file is overlooked', 725, () =>
    change(AreaMap.prototype, 'errnoOf', () => 0),
  ),
];
