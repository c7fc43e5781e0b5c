// How much is logged: the option counts more than the config file, at a SIGHUP too.
import { writeFileSync } from 'node:fs';

import { Sandbox } from '../support/process/sandbox.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import type { TestProcess } from '../support/process/test-process.ts';

const sandbox = new Sandbox();
const RELOADED_MESSAGE = 'config file reloaded';
const REJECTED_MESSAGE = 'cannot reload the config file';

/** How often the log has said that another config file was taken over, by the time it has refused a bad one. */
async function reloadAndCount(daemon: TestProcess, text: string): Promise<number> {
  const name = `d${daemon.stderr.length}`;
  const config = sandbox.path('dmiod.toml');
  writeFileSync(config, `${text}\n[device.${name}]\ntable = "0 8 zero"\n`);
  daemon.signal('SIGHUP');
  await daemon.waitUntil(() => dmio(sandbox.dir, 'info', name).code === 0);
  const rejections = daemon.stderr.split(REJECTED_MESSAGE).length;
  writeFileSync(config, 'bad');
  daemon.signal('SIGHUP');
  await daemon.waitUntil(() => daemon.stderr.split(REJECTED_MESSAGE).length > rejections);
  return daemon.stderr.split(RELOADED_MESSAGE).length - 1;
}

it('without the option the file says it, and without the file the default is back', async () => {
  writeFileSync(sandbox.path('dmiod.toml'), '');
  const daemon = await startDaemon(sandbox.dir, '--config', 'dmiod.toml');
  expect(await reloadAndCount(daemon, 'log-level = "error"')).toBe(0);
  expect(await reloadAndCount(daemon, '')).toBe(1);
});

it('with the option the file says nothing', async () => {
  writeFileSync(sandbox.path('dmiod.toml'), '');
  const options = ['--config', 'dmiod.toml', '--log-level', 'info'];
  const daemon = await startDaemon(sandbox.dir, ...options);
  expect(await reloadAndCount(daemon, 'log-level = "error"')).toBe(1);
});
