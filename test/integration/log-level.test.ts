// Tests that the daemon's `--log-level` option takes precedence over the config file, including
// after a reload by SIGHUP.
import { writeFileSync } from 'node:fs';

import { runSync } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import type { TestProcess } from '../support/process/test-process.ts';

const sandbox = new Sandbox();
const RELOADED_MESSAGE = 'config file reloaded';
const REJECTED_MESSAGE = 'cannot reload the config file';

/**
 * Reloads the daemon with `text` as its configuration. Returns the total number of "config file
 * reloaded" messages that the daemon has logged.
 *
 * That message has level "info" and may be suppressed, so the function cannot wait for it. Instead,
 * the function denies access to a new device, and waits until that takes effect. It then
 * reloads an invalid file and waits for the error, which the daemon logs after the message. The
 * config file is left invalid.
 */
async function reloadAndCount(daemon: TestProcess, text: string): Promise<number> {
  const name = `d${daemon.stderr.length}`;
  sandbox.ok('create', name, '--linear', name, '--size', '1M');
  const config = sandbox.path('dmiod.toml');
  writeFileSync(config, `${text}\n[device.${name}]\nallow = ["uid:54321"]\n`);
  daemon.signal('SIGHUP');
  await daemon.waitUntil(
    () => runSync(sandbox.dir, 'nbdinfo', '--size', sandbox.exportUri(name)).code !== 0,
  );
  const rejections = daemon.stderr.split(REJECTED_MESSAGE).length;
  writeFileSync(config, 'bad');
  daemon.signal('SIGHUP');
  await daemon.waitUntil(() => daemon.stderr.split(REJECTED_MESSAGE).length > rejections);
  return daemon.stderr.split(RELOADED_MESSAGE).length - 1;
}

it('uses the level from the config file, and returns to the default when the setting is removed', async () => {
  writeFileSync(sandbox.path('dmiod.toml'), '');
  const daemon = await startDaemon(sandbox.dir, '--config', 'dmiod.toml');
  expect(await reloadAndCount(daemon, 'log-level = "error"')).toBe(0);
  expect(await reloadAndCount(daemon, '')).toBe(1);
});

it('ignores the level in the config file if --log-level is given', async () => {
  writeFileSync(sandbox.path('dmiod.toml'), '');
  const options = ['--config', 'dmiod.toml', '--log-level', 'info'];
  const daemon = await startDaemon(sandbox.dir, ...options);
  expect(await reloadAndCount(daemon, 'log-level = "error"')).toBe(1);
});
