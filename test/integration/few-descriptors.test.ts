// Tests a real daemon that is configured with more devices than its file descriptor limit allows.
// The excess devices must fail, and the daemon must still accept commands.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { DAEMON_ARGS, dmio, isReady, startWithWrapper } from '../support/process/programs.ts';
import { createSparseFile } from '../support/process/nbd-servers.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

/** More devices than the daemon can open under the test's limit of 72 file descriptors. */
const DEVICES = 40;
const dir = createTempDir();

it('keeps enough file descriptors for commands when devices exhaust the limit', async () => {
  const names = Array.from({ length: DEVICES }, (_, i) => `d${i}`);
  for (const name of names) createSparseFile(join(dir, name), 65536);
  const config = names.map((name) => `[device.${name}]\nlinear = "${join(dir, name)}"\n`);
  writeFileSync(join(dir, 'dmiod.toml'), config.join(''));
  const ulimitWrapper = ['sh', '-c', 'ulimit -n 72; exec "$@"', 'sh'];
  const daemon = startWithWrapper(ulimitWrapper, dir, ...DAEMON_ARGS, '--config', 'dmiod.toml');
  await daemon.waitUntil(() => isReady(daemon));
  const { stdout } = dmio(dir, 'ls');
  expect(stdout).toMatch(/ failed /);
  // The devices start concurrently, so any of them may be the ones that get the descriptors.
  const running = /^(d\d+) .* in-sync /m.exec(stdout)?.[1] ?? 'no running device';
  expect(dmio(dir, 'remove', running)).toMatchObject({ code: 0, stderr: '' });
  expect(await daemon.stop()).toBe(0);
});
