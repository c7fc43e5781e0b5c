// Every rule of proto.md that test/nbd-conformance has a check for, against the server in this process.
// (test/interop/conformance.test.ts asks the real program the same.)
import { join } from 'node:path';

import { startReferenceServer } from '../../nbd-conformance/reference-server.ts';
import { runChecks } from '../../nbd-conformance/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

it('the server keeps every rule, and offers all that the rules are about', async () => {
  const path = join(createTempDir(), 'nbd.sock');
  const server = await startReferenceServer(path);
  const results = await runChecks(`nbd+unix:///disk?socket=${path}`);
  const failures = results.filter(({ result }) => result !== 'yes');
  expect(failures.map(({ check, reason }) => `${check.section}: ${check.text}: ${reason}`)).toEqual(
    [],
  );
  await server.close();
});
