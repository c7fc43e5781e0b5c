// Runs all checks of test/support/nbd-conformance, which verify a server against the NBD specification, on
// a real `dmio serve` process with a mirror of two 128 MiB files. Every check must return `yes`,
// and the printed result table must list every check. The engine in the title is the daemon's I/O
// backend, io_uring or plain Node.js.
import { join } from 'node:path';

import { runChecks, formatResultTable } from '../../support/nbd-conformance/run.ts';
import { effectiveEngine, startServe } from '../../support/process/programs.ts';
import { createSparseFile } from '../../support/process/nbd-servers.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const dir = createTempDir();

it(`dmiod passes every NBD conformance check on the ${effectiveEngine()} engine`, async () => {
  const legs = ['a.img', 'b.img'].map((name) => join(dir, name));
  for (const leg of legs) createSparseFile(leg, 2 ** 27);
  const mirror = ['--mirror', ...legs, '--create', '--name', 'disk'];
  const server = await startServe(dir, ...mirror, '--socket', 'nbd.sock');
  const results = await runChecks(/at (\S+)/.exec(server.stdout)?.[1] ?? '');
  expect(results.length).toBeGreaterThan(50);
  const failures = results.filter(({ result }) => result !== 'yes');
  expect(failures.map(({ check, reason }) => `${check.section}: ${check.text}: ${reason}`)).toEqual(
    [],
  );
  expect(formatResultTable(new Map([['dmiod', results]])).split('\n')).toHaveLength(
    results.length + 3,
  );
});
