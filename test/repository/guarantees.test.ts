import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { makeProgram } from '../../cli/program.ts';
import { GUARANTEES } from './guarantees.ts';
import { ROOT } from '../support/root.ts';

const rows = Object.entries(GUARANTEES).flatMap(([chapter, guarantees]) =>
  Object.entries(guarantees).map(([promise, [file, name]]) => ({ chapter, promise, file, name })),
);

it.each(rows)('$chapter: $promise', ({ file, name }) => {
  const path = join(ROOT, 'test', `${file}.test.ts`);
  expect(existsSync(path)).toBe(true);
  expect(readFileSync(path, 'utf8').includes(name)).toBe(true);
});

it('every command of dmio is promised something', () => {
  const names = makeProgram().commands.map((command) => command.name());
  expect(Object.keys(GUARANTEES['commands'] ?? {}).sort()).toEqual(names.sort());
});

it('every invariant has a checker in the simulator', () => {
  const checkers = readdirSync(join(ROOT, 'test/sim/checkers')).join(' ');
  const numbers = Array.from({ length: 18 }, (_, i) => String(i + 1).padStart(2, '0'));
  expect(numbers.filter((number) => !checkers.includes(`i${number}-`))).toEqual([]);
});
