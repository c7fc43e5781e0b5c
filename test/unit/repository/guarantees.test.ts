/*
 * Keeps the table in guarantees.ts accurate. That table maps each guarantee of dmiod to a test file
 * and a part of a test title. The file must exist and contain that text, and every `dmio` command
 * must have an entry. The referenced tests are not run here.
 *
 * The last test checks that test/sim/checkers has a file for each numbered invariant of the mirror
 * (core/mirror/invariants.md).
 */

import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { makeProgram } from '../../../cli/program.ts';
import { GUARANTEES } from './guarantees.ts';
import { ROOT } from '../../support/root.ts';

const rows = Object.entries(GUARANTEES).flatMap(([chapter, guarantees]) =>
  Object.entries(guarantees).map(([guarantee, [file, name]]) => ({
    chapter,
    guarantee,
    file,
    name,
  })),
);

it.each(rows)('$chapter: $guarantee', ({ file, name }) => {
  const path = join(ROOT, 'test', `${file}.test.ts`);
  expect(existsSync(path)).toBe(true);
  expect(readFileSync(path, 'utf8').includes(name)).toBe(true);
});

it('lists a test for every dmio command', () => {
  const names = makeProgram().commands.map((command) => command.name());
  expect(Object.keys(GUARANTEES['commands'] ?? {}).sort()).toEqual(names.sort());
});

it('has a simulator checker for each of the invariants I1 to I21', () => {
  const checkers = readdirSync(join(ROOT, 'test/sim/checkers')).join(' ');
  const numbers = Array.from({ length: 21 }, (_, i) => String(i + 1).padStart(2, '0'));
  expect(numbers.filter((number) => !checkers.includes(`i${number}-`))).toEqual([]);
});
