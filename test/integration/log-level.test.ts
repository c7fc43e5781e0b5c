// How much is logged: the option counts more than the config file, at a SIGHUP too.
import { writeFileSync } from 'node:fs';

import { Place } from '../support/process/sandbox.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import type { Running } from '../support/process/test-process.ts';

const place = new Place();
const GOOD = 'config file reloaded';
const BAD = 'cannot reload the config file';

/** How often the log has said that another config file was taken over, by the time it has refused a bad one. */
async function reloaded(daemon: Running, text: string): Promise<number> {
  const name = `d${daemon.stderr.length}`;
  const config = place.path('dmiod.toml');
  writeFileSync(config, `${text}\n[device.${name}]\ntable = "0 8 zero"\n`);
  daemon.signal('SIGHUP');
  await daemon.until(() => dmio(place.folder, 'info', name).code === 0);
  const refusals = daemon.stderr.split(BAD).length;
  writeFileSync(config, 'bad');
  daemon.signal('SIGHUP');
  await daemon.until(() => daemon.stderr.split(BAD).length > refusals);
  return daemon.stderr.split(GOOD).length - 1;
}

it('without the option the file says it, and without the file the default is back', async () => {
  writeFileSync(place.path('dmiod.toml'), '');
  const daemon = await startDaemon(place.folder, '--config', 'dmiod.toml');
  expect(await reloaded(daemon, 'log-level = "error"')).toBe(0);
  expect(await reloaded(daemon, '')).toBe(1);
});

it('with the option the file says nothing', async () => {
  writeFileSync(place.path('dmiod.toml'), '');
  const options = ['--config', 'dmiod.toml', '--log-level', 'info'];
  const daemon = await startDaemon(place.folder, ...options);
  expect(await reloaded(daemon, 'log-level = "error"')).toBe(1);
});
