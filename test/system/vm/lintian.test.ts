// Checks the Debian package with lintian. The test needs no guest, but belongs to this suite so that
// CI builds the package only once.
import { runAsync, runSync } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';
import { PACKAGE } from './support/image.ts';

it('has no lintian errors or warnings', async () => {
  const args = ['--no-cfg', '--fail-on', 'error,warning', PACKAGE];
  const { code, stdout } = await runAsync(ROOT, 'lintian', ...args);
  expect(stdout.split('\n').filter((line) => /^[EW]:/.test(line))).toEqual([]);
  expect(code).toBe(0);
});

it('has the licenses of the bundled npm packages in its copyright file', () => {
  const extract = 'dpkg-deb --fsys-tarfile "$0" | tar -xO ./usr/share/doc/dmiod/copyright';
  const copyright = runSync(ROOT, 'sh', '-c', extract, PACKAGE).stdout;
  const licensed = copyright
    .split('\n\n')
    .filter((paragraph) => /^Copyright: \S/m.test(paragraph) && /^License: \S/m.test(paragraph))
    .map((paragraph) => /^Files: node_modules\/(.*)/m.exec(paragraph)?.[1]);
  // One example each of the programs' bundles, the Cockpit page, and the packages loaded on demand.
  expect(licensed).toEqual(expect.arrayContaining(['zod/*', 'uplot/*', 'koffi/*']));
});
