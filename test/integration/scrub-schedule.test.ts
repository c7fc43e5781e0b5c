// The scheduled scrub must reach every mirror, however often the daemon stops in between.
import { writeFileSync } from 'node:fs';

import { dmio, startDaemon } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';

const sandbox = new Sandbox();

/** Starts a daemon with the mirrors "a" and "b", and a scrub of "a" that would take minutes. */
async function startSlowScrub() {
  const daemon = await startDaemon(sandbox.dir);
  for (const name of ['a', 'b']) {
    writeFileSync(sandbox.path(`${name}.0`), Buffer.alloc(32 << 20, 7));
    sandbox.ok('create', name, '--mirror', `${name}.0`, `${name}.1`, '--from', `${name}.0`);
    sandbox.ok('wait', name, '--in-sync');
  }
  sandbox.ok('set', 'a', '--resync-min-rate=64K', '--resync-max-rate=128K');
  sandbox.ok('scrub', 'a', '--background');
  return daemon;
}

it('continues a scrub after a restart, and then scrubs only the mirrors that are due', async () => {
  await (await startSlowScrub()).stop();
  await startDaemon(sandbox.dir);
  expect(sandbox.getStatus('a').scrub?.state).toBe('running');

  sandbox.ok('set', 'a', '--resync-max-rate=0');
  expect(JSON.parse(sandbox.ok('--json', 'scrub', '--due'))).toMatchObject({ name: 'b' });
  expect(sandbox.getStatus('a').scrub).toMatchObject({ state: 'done', doneBytes: 32 << 20 });
  expect(sandbox.ok('scrub', '--due')).toBe('');
});

it('scrubs the other mirrors if the scrub of one is refused', async () => {
  await startSlowScrub();
  expect(dmio(sandbox.dir, 'scrub').code).toBe(5);
  expect(sandbox.getStatus('b').scrub?.state).toBe('done');
});
