// [hooks]: a program that cannot be started, or not now, is a line in the log, and nobody waits for it.
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';

import type { LogFields } from '../../../core/base/ports.ts';
import type { EventStatus } from '../../../core/control/status.ts';
import { Hooks } from '../../../daemon/monitoring/hooks.ts';
import { breakableLeg } from '../../support/process/faulty-leg.ts';
import { run, runBeside } from '../../support/process/run.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';

const folder = tempDirectory();
const HOOKS = new URL('../../../daemon/monitoring/hooks.js', import.meta.url).href;
const event = { kind: 'leg-failed', device: 'data' } as EventStatus;

/** What the log says of each of `events` told to `program`. */
async function warningsOf(program: string, events: number): Promise<readonly LogFields[]> {
  const warnings: LogFields[] = [];
  await new Promise<void>((done) => {
    const warn = (fields: LogFields): void => {
      warnings.push(fields);
      if (warnings.length === events) done();
    };
    const hooks = new Hooks({ run: [program] }, { info: fail, error: fail, warn });
    for (let count = 0; count < events; count += 1) hooks.fire(event);
  });
  return warnings;
}

function fail(): never {
  throw new Error('the log has something else to say');
}

it.each([
  ['/no/such/hook', 'not found'],
  ['/etc/passwd/hook', 'not found'],
  ['/etc/passwd', 'Permission denied'],
])('%s cannot be started: %s', async (program, reason) => {
  const [first, second] = await warningsOf(program, 2);
  const why = `cannot be started: ${reason}`;
  expect(first).toEqual({ program, event: 'leg-failed', why, words: '' });
  expect(second).toEqual(first);
});

it('without descriptors left there are no streams, and still only a line in the log', () => {
  const program = `
    import { openSync } from 'node:fs';
    import { Hooks } from '${HOOKS}';
    const log = { warn: ({ why }) => process.stdout.write(why) };
    try { for (;;) openSync('/dev/null'); } catch {}
    new Hooks({ run: ['/bin/true'] }, log).fire({ kind: 'leg-failed', device: 'data' });`;
  const command = 'ulimit -n 60; exec "$0" --input-type=module --eval "$1"';
  const ran = run(folder, '/bin/sh', '-c', command, process.execPath, program);
  expect(ran).toEqual({ code: 0, stdout: 'spawn /bin/sh EMFILE', stderr: '' });
});

it('a device that has much to say delays no other', async () => {
  const told = join(folder, 'told');
  const command = ['/bin/sh', '-c', 'echo "$DMIOD_DEVICE" >>"$0"', told];
  const hooks = new Hooks(
    { run: [...command] as [string, ...string[]] },
    { info: fail, error: fail, warn: fail },
  );
  for (let i = 0; i < 20; i += 1)
    hooks.fire({ kind: 'resync-finished', device: 'loud' } as EventStatus);
  hooks.fire(event);
  const lines = (): readonly string[] =>
    existsSync(told) ? readFileSync(told, 'utf8').trimEnd().split('\n') : [];
  while (!lines().includes('data')) await delay(5);
  expect(lines().indexOf('data')).toBeLessThanOrEqual(2);
  hooks.set(undefined);
});

it('a program on storage that hangs keeps nobody waiting', async () => {
  const leg = await breakableLeg(folder, 'hook', 'pread', 1);
  leg.freeze();
  // What the kernel knows of the file is good for a second.
  await delay(1500);
  const program = `
    import { Hooks } from '${HOOKS}';
    const log = { warn: ({ why }) => console.log(why) };
    new Hooks({ run: ['${leg.path}'], timeout: 1 }, log).fire({ kind: 'leg-failed', device: 'data' });
    console.log('goes on');`;
  const words = ['120', process.execPath, '--input-type=module', '--eval', program];
  const ran = await runBeside(folder, 'timeout', '--signal=KILL', ...words);
  expect(ran).toEqual({ code: 0, stdout: 'goes on\nSIGKILL\n', stderr: '' });
});
