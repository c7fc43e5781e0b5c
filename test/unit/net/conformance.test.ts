// Runs the checks of test/support/nbd-conformance, which cover the NBD specification (proto.md), against a
// server in this process. test/integration/interop/conformance.test.ts runs the same checks against the real
// daemon.
import { join } from 'node:path';

import { startReferenceServer } from '../../support/nbd-conformance/reference-server.ts';
import { runChecks } from '../../support/nbd-conformance/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

it('passes every conformance check, and supports every feature that the checks cover', async () => {
  const path = join(createTempDir(), 'nbd.sock');
  const server = await startReferenceServer(path);
  const results = await runChecks(`nbd+unix:///disk?socket=${path}`);
  const failures = results.filter(({ result }) => result !== 'yes');
  expect(failures.map(({ check, reason }) => `${check.section}: ${check.text}: ${reason}`)).toEqual(
    [],
  );
  await server.close();
});
