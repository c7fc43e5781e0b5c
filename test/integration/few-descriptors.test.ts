// More devices than there are descriptors for: those that find none are failed, and the daemon can be told so.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { DAEMON_ARGS, dmio, isReady, startBehind } from '../support/process/programs.ts';
import { blank } from '../support/process/nbd-servers.ts';
import { tempDirectory } from '../support/util/temp-dir.ts';

const DEVICES = 40;
const folder = tempDirectory();

it('devices that use up the descriptors leave enough for commands', async () => {
  const names = Array.from({ length: DEVICES }, (_, i) => `d${i}`);
  for (const name of names) blank(join(folder, name), 65536);
  const config = names.map((name) => `[device.${name}]\nlinear = "${join(folder, name)}"\n`);
  writeFileSync(join(folder, 'dmiod.toml'), config.join(''));
  const limited = ['sh', '-c', 'ulimit -n 72; exec "$@"', 'sh'];
  const daemon = startBehind(limited, folder, ...DAEMON_ARGS, '--config', 'dmiod.toml');
  await daemon.until(() => isReady(daemon));
  expect(dmio(folder, 'ls').stdout).toMatch(/^d0 .* in-sync [^]* failed/m);
  expect(dmio(folder, 'remove', 'd0')).toMatchObject({ code: 0, stderr: '' });
  expect(await daemon.stop()).toBe(0);
});
