// Checks the Debian package with lintian. The test needs no guest, but belongs to this suite so that
// CI builds the package only once.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { runAsync, runSync } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';
import { PACKAGE } from './support/image.ts';

it('has no lintian errors, warnings or unused overrides', async () => {
  // An unused override has only the severity "info", so lintian must also print that level.
  const args = ['--no-cfg', '--display-info', '--fail-on', 'error,warning', PACKAGE];
  const { code, stdout } = await runAsync(ROOT, 'lintian', ...args);
  const problems = stdout.split('\n').filter((line) => /^[EW]:| \w+-override /.test(line));
  expect(problems).toEqual([]);
  expect(code).toBe(0);
});

it('gives a reason for each lintian override', () => {
  const lines = readFileSync(join(ROOT, 'debian/dmiod.lintian-overrides'), 'utf8').split('\n');
  const isComment = (line = ''): boolean => line.startsWith('#');
  const unexplained = lines.filter(
    (line, i) => line !== '' && !isComment(line) && !isComment(lines[i - 1]),
  );
  expect(unexplained).toEqual([]);
});

it('has the licenses of Node.js and of the bundled npm packages in its copyright file', () => {
  const extract = 'dpkg-deb --fsys-tarfile "$0" | tar -xO ./usr/share/doc/dmiod/copyright';
  const copyright = runSync(ROOT, 'sh', '-c', extract, PACKAGE).stdout;
  const licensed = copyright
    .split('\n\n')
    .filter((paragraph) => /^Copyright: \S/m.test(paragraph) && /^License: \S/m.test(paragraph))
    .map((paragraph) => /^Files: node_modules\/(.*)/m.exec(paragraph)?.[1]);
  // One example each of the programs' bundles, the Cockpit page, and the packages loaded on demand.
  expect(licensed).toEqual(expect.arrayContaining(['node-linux-*', 'zod/*', 'uplot/*', 'koffi/*']));
});
