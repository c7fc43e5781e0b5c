// Checks that no test file is left out of all suites, and therefore never runs.
import { readdirSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';
import { ON_BOTH_ENGINES, SUITE_DIRS, WITH_CURRENT_CLIENTS } from '../../support/suites.ts';

const files = readdirSync(join(ROOT, 'test'), { recursive: true, encoding: 'utf8' }).filter(
  (file) => file.endsWith('.test.ts'),
);

it('has every test file in exactly one suite', () => {
  const dirs = Object.values(SUITE_DIRS).flat();
  const countSuites = (file: string) => dirs.filter((dir) => file.startsWith(`${dir}/`)).length;
  expect(files.filter((file) => countSuites(file) !== 1)).toEqual([]);
});

it('repeats only existing files on the node engine', () => {
  const isMissing = (name: string) => !files.includes(`integration/${name}.test.ts`);
  expect(ON_BOTH_ENGINES.filter(isMissing)).toEqual([]);
});

it('repeats only existing files with the current clients', () => {
  const isMissing = (name: string) => !files.includes(`${name}.test.ts`);
  expect(WITH_CURRENT_CLIENTS.filter(isMissing)).toEqual([]);
});
