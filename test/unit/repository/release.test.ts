// Checks that all files with the version of dmiod agree.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { VERSION } from '../../../core/control/version.ts';
import { ROOT } from '../../support/root.ts';

it.each([
  ['package.json', /"version": "(.*)"/, VERSION],
  ['package-lock.json', /"version": "(.*)"/, VERSION],
  ['kubernetes/chart/Chart.yaml', /^version: (.*)/m, VERSION],
  ['kubernetes/chart/Chart.yaml', /^appVersion: (.*)/m, VERSION],
  ['CHANGELOG.md', /^## (\d\S*)/m, VERSION],
  ['debian/changelog', /^dmiod \((.*)\)/, VERSION.replace('-', '~')],
])('%s has the current version at %s', (file, pattern, expected) => {
  expect(pattern.exec(readFileSync(join(ROOT, file), 'utf8'))?.[1]).toBe(expected);
});
