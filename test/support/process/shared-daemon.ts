// A daemon that several tests of a file use in turn, because its start costs more than most tests.
// Importing this module registers hooks that remove its devices after each test, and kill it after the last.
import { symlinkSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import { createTempDir } from '../util/temp-dir.ts';
import { DAEMON_ARGS, isReady } from './programs.ts';
import { TestProcess } from './test-process.ts';

interface SharedDaemon {
  readonly dir: string;
  readonly process: TestProcess;
}

/** The running daemons, by their extra arguments. */
const daemons = new Map<string, SharedDaemon>();

afterEach(async () => {
  for (const { dir } of daemons.values()) {
    const control = join(dir, 'control.sock');
    for (const { name } of (await call(control, 'ls', {})).devices)
      await call(control, 'remove', { name, force: true });
  }
});

afterAll(() => Promise.all([...daemons.values()].map(({ process }) => process.stop('SIGKILL'))));

function start(extraArgs: readonly string[]): SharedDaemon {
  const dir = createTempDir();
  return { dir, process: new TestProcess(dir, [...DAEMON_ARGS, ...extraArgs]) };
}

/**
 * Links control.sock and nbd.sock in `dir` to a daemon without devices. This replaces `startDaemon`
 * in a test that neither stops the daemon nor reads its log or state, and whose legs work at the end.
 */
export async function shareDaemon(dir: string, ...extraArgs: readonly string[]): Promise<void> {
  const key = extraArgs.join(' ');
  const daemon = daemons.get(key) ?? start(extraArgs);
  daemons.set(key, daemon);
  await daemon.process.waitUntil(() => isReady(daemon.process));
  for (const name of ['control.sock', 'nbd.sock'])
    symlinkSync(join(daemon.dir, name), join(dir, name));
}
