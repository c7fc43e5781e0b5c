// Bugs in what a set file has beside who is in sync: the map of `external:DIR`.
import { AreaMap } from '../../core/mirror/durable/area-map.ts';
import { LacksFirst } from '../../core/mirror/durable/lacks-first.ts';
import { nativeBug } from './mutants-native.ts';
import { drawOptions } from './options.ts';
import { change, planted, plantedFor, type Mutant } from './plant.ts';
import { runSeed } from './run.ts';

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
