// Tests each NBD feature of a real daemon with libnbd, qemu and nbd-client. The tests form the
// table in this directory's README.md: a row is a feature, a column is a client, and a cell is
// either a test or the reason why there is none.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { effectiveEngine } from '../../support/process/programs.ts';
import { ROOT } from '../../support/root.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { FEATURES, TOOLS, type Column, type Tool } from './table/cell.ts';
import { LIBNBD } from './table/libnbd.ts';
import { NBD_CLIENT } from './table/nbd-client.ts';
import { QEMU } from './table/qemu.ts';
import { InteropServer } from './table/server.ts';

const COLUMNS: Readonly<Record<Tool, Column>> = {
  libnbd: LIBNBD,
  qemu: QEMU,
  'nbd-client': NBD_CLIENT,
};

const root = createTempDir();
let server: InteropServer;
beforeAll(async () => {
  server = await InteropServer.start(root);
});
afterAll(() => server.stop());

const cells = TOOLS.flatMap((tool) =>
  FEATURES.flatMap((feature) => {
    const cell = COLUMNS[tool][feature];
    return typeof cell === 'string' ? [] : [{ tool, feature, expectWorks: cell }];
  }),
);

describe(`engine ${effectiveEngine()}`, () => {
  it.each(cells)('$tool: $feature', ({ expectWorks }) => expectWorks(server));
});

it('README.md contains the current feature table', () => {
  const readme = readFileSync(join(ROOT, 'test/integration/interop/README.md'), 'utf8');
  const rows = FEATURES.map((feature) => {
    const texts = TOOLS.map((tool) => {
      const cell = COLUMNS[tool][feature];
      return typeof cell === 'string' ? `- ${cell}` : 'yes';
    });
    return `| ${feature} | ${texts.join(' | ')} |`;
  });
  expect(readme.split('\n').filter((line) => rows.includes(line))).toEqual(rows);
});
