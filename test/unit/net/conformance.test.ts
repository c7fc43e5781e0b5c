// Every rule of proto.md that test/nbd-conformance has a check for, against the server in this process.
// (test/interop/conformance.test.ts asks the real program the same.)
import { join } from 'node:path';

import { startHonest } from '../../nbd-conformance/reference-server.ts';
import { runChecks } from '../../nbd-conformance/run.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';

it('the server keeps every rule, and offers all that the rules are about', async () => {
  const path = join(tempDirectory(), 'nbd.sock');
  const server = await startHonest(path);
  const verdicts = await runChecks(`nbd+unix:///disk?socket=${path}`);
  const broken = verdicts.filter(({ result }) => result !== 'yes');
  expect(broken.map(({ check, why }) => `${check.section}: ${check.text}: ${why}`)).toEqual([]);
  await server.close();
});
