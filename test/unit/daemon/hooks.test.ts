// Tests HookRunner, which runs the program configured in [hooks] for each event, such as a leg
// failure. A hook that cannot start or that hangs must cause only a warning, and must never block
// the daemon.
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';

import type { LogFields } from '../../../core/base/ports.ts';
import type { EventStatus } from '../../../core/control/status.ts';
import { HookRunner } from '../../../daemon/monitoring/hooks.ts';
import { createFaultyLeg } from '../../support/process/faulty-leg.ts';
import { runSync, runAsync } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';

const dir = createTempDir();
const HOOKS_MODULE_URL = new URL('../../../daemon/monitoring/hooks.js', import.meta.url).href;
const event = { kind: 'leg-failed', device: 'data' } as EventStatus;

/**
 * Fires `eventCount` events at the hook `program`, waits until as many warnings have been logged,
 * and returns their fields.
 */
async function collectWarnings(program: string, eventCount: number): Promise<readonly LogFields[]> {
  const warnings: LogFields[] = [];
  await new Promise<void>((done) => {
    const warn = (fields: LogFields): void => {
      warnings.push(fields);
      if (warnings.length === eventCount) done();
    };
    const hooks = new HookRunner({ run: [program] }, { info: fail, error: fail, warn });
    for (let count = 0; count < eventCount; count += 1) hooks.fire(event);
  });
  return warnings;
}

/** Stands in for the log levels that a test does not expect to be used. */
function fail(): never {
  throw new Error('unexpected log message');
}

it.each([
  ['/no/such/hook', 'not found'],
  ['/etc/passwd/hook', 'not found'],
  ['/etc/passwd', 'Permission denied'],
])('logs a warning if %s cannot be started: %s', async (program, reason) => {
  const [first, second] = await collectWarnings(program, 2);
  const why = `cannot be started: ${reason}`;
  expect(first).toEqual({ program, event: 'leg-failed', why, words: '' });
  expect(second).toEqual(first);
});

it('logs a warning instead of crashing when no file descriptors are left', () => {
  const program = `
    import { openSync } from 'node:fs';
    import { HookRunner } from '${HOOKS_MODULE_URL}';
    const log = { warn: ({ why }) => process.stdout.write(why) };
    try { for (;;) openSync('/dev/null'); } catch {}
    new HookRunner({ run: ['/bin/true'] }, log).fire({ kind: 'leg-failed', device: 'data' });`;
  const command = 'ulimit -n 60; exec "$0" --input-type=module --eval "$1"';
  const result = runSync(dir, '/bin/sh', '-c', command, process.execPath, program);
  expect(result).toEqual({ code: 0, stdout: 'spawn /bin/sh EMFILE', stderr: '' });
});

it('does not let the events of a noisy device delay those of another device', async () => {
  const outputFile = join(dir, 'output');
  const command = ['/bin/sh', '-c', 'echo "$DMIOD_DEVICE" >>"$0"', outputFile];
  const hooks = new HookRunner(
    { run: [...command] as [string, ...string[]] },
    { info: fail, error: fail, warn: fail },
  );
  for (let i = 0; i < 20; i += 1)
    hooks.fire({ kind: 'resync-finished', device: 'loud' } as EventStatus);
  hooks.fire(event);
  const readLines = (): readonly string[] =>
    existsSync(outputFile) ? readFileSync(outputFile, 'utf8').trimEnd().split('\n') : [];
  await pollUntil(() => readLines().includes('data'));
  expect(readLines().indexOf('data')).toBeLessThanOrEqual(2);
  hooks.setConfig(undefined);
});

it('does not block if the hook program is on storage that hangs', async () => {
  const leg = await createFaultyLeg(dir, 'hook', 'pread', 1);
  leg.freeze();
  // Wait until the kernel's cached attributes of the file expire, which takes one second.
  await delay(1500);
  const program = `
    import { HookRunner } from '${HOOKS_MODULE_URL}';
    const log = { warn: ({ why }) => console.log(why) };
    new HookRunner({ run: ['${leg.path}'], timeout: 1 }, log).fire({ kind: 'leg-failed', device: 'data' });
    console.log('continued');`;
  const args = ['120', process.execPath, '--input-type=module', '--eval', program];
  const result = await runAsync(dir, 'timeout', '--signal=KILL', ...args);
  expect(result).toEqual({ code: 0, stdout: 'continued\nSIGKILL\n', stderr: '' });
});
