// The entry point of `npm run soak -- model`. README.md describes the test.
import { mkdtempSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join, resolve } from 'node:path';
import { parseArgs } from 'node:util';

import { DMIOD } from '../support/process/test-process.ts';
import { ACTIONS } from './actions/all.ts';
import { isExcused } from './causes.ts';
import { describeOutcome, Run } from './run.ts';
import type { Task } from './step.ts';
import { DEVICE_NAMES } from './world.ts';

/** An action that fails this often without one success is broken, whatever the excuses. */
const MIN_TRIES_FOR_SUCCESS = 20;

const { values } = parseArgs({
  options: {
    minutes: { type: 'string', default: '30' },
    seed: { type: 'string', default: String(Date.now() % 1_000_000) },
    seeds: { type: 'string', default: '1000000' },
    steps: { type: 'string', default: '150' },
    only: { type: 'string', multiple: true, default: [] },
    device: { type: 'string' },
    programs: { type: 'string', default: dirname(DMIOD) },
    timeout: { type: 'string', default: '180' },
    verbose: { type: 'boolean', default: false },
    'keep-going': { type: 'boolean', default: false },
    pause: { type: 'boolean', default: false },
  },
});

function refuse(message: string): never {
  console.error(`model test: ${message}`);
  process.exit(2);
}

function parseNumber(option: 'minutes' | 'seed' | 'seeds' | 'steps' | 'timeout'): number {
  const isValid = (option === 'minutes' ? /^\d+(\.\d+)?$/ : /^\d{1,9}$/).test(values[option]);
  return isValid
    ? Number(values[option])
    : refuse(`--${option} ${values[option]}: expected a number`);
}

const unknown = values.only.find((name) => !(name in ACTIONS));
if (unknown !== undefined)
  refuse(`--only ${unknown}: expected one of ${Object.keys(ACTIONS).join(', ')}`);
if (values.device !== undefined && !DEVICE_NAMES.includes(values.device))
  refuse(`--device ${values.device}: expected one of ${DEVICE_NAMES.join(', ')}`);
if (process.getuid?.() !== 0) refuse('the test mounts filesystems, so it must run as root');

const endMs = performance.now() + parseNumber('minutes') * 60_000;
const counts = new Map(Object.keys(ACTIONS).map((name) => [name, { tried: 0, succeeded: 0 }]));
/** The number of commands, and of those for which nothing could have excused an I/O error. */
const commands = { all: 0, strict: 0 };
const options = {
  steps: parseNumber('steps'),
  programs: resolve(values.programs),
  timeoutSeconds: parseNumber('timeout'),
  only: values.only,
  device: values.device,
  isOver: () => performance.now() > endMs,
  onTask: (task: Task) => {
    if (values.verbose)
      console.log(`${(performance.now() / 1000).toFixed(1)} ${describeOutcome(task)}`);
    const count = counts.get(task.action);
    if (count === undefined) return;
    count.tried += 1;
    count.succeeded += Number(task.error === null);
    if (ACTIONS[task.action]?.commands.length === 0) return;
    commands.all += 1;
    commands.strict += Number(!isExcused(task, 'io'));
  },
};

/** Prints the failure, and saves the logs of the daemons. */
function report(run: Run, seed: number, error: unknown): void {
  const { step, hosts, devices, dir } = run.world;
  const logs = mkdtempSync(join(tmpdir(), 'dmiod-model-logs-'));
  for (const { name, log } of hosts) writeFileSync(join(logs, `${name}.log`), log);
  const statuses = devices.map(({ status }) => status);
  writeFileSync(join(logs, 'status.json'), JSON.stringify(statuses, null, 1));
  const cause = error instanceof Error && error.name !== 'Violation' ? error.stack : String(error);
  console.log(
    `FAILED: seed ${seed} ${JSON.stringify(run.world.setup)}, step ${step}: ${cause}\nThe steps of this round:`,
  );
  console.log(run.formatHistory().replaceAll(dir, ''));
  console.log(`The logs are in ${logs}. To try again, run:`);
  const only = values.only.map((name) => ` --only '${name}'`).join('');
  const device = values.device === undefined ? '' : ` --device ${values.device}`;
  console.log(`  npm run soak -- model --seed ${seed} --seeds 1 --steps ${step}${only}${device}`);
}

let hasFailed = false;
const endSeed = parseNumber('seed') + parseNumber('seeds');
for (
  let seed = parseNumber('seed');
  seed < endSeed && (!hasFailed || values['keep-going']) && !options.isOver();
  seed += 1
) {
  const run = new Run({ ...options, seed });
  try {
    await run.run();
    console.log(`seed ${seed}: ${run.world.step} steps passed`);
  } catch (error) {
    hasFailed = true;
    report(run, seed, error);
    if (values.pause) {
      console.log(`Everything in ${run.world.dir} keeps running until you press Ctrl-C.`);
      await new Promise((resolve) => process.once('SIGINT', resolve));
    }
  }
  await run.world.close();
}
const summary = [...counts].map(([name, { tried, succeeded }]) => `${name} ${succeeded}/${tried}`);
console.log(`Successful and tried actions: ${summary.join(', ')}`);
console.log(`${commands.strict} of ${commands.all} commands had no excuse for an I/O error`);
for (const [name, { tried, succeeded }] of counts) {
  if (succeeded > 0 || tried < MIN_TRIES_FOR_SUCCESS) continue;
  console.log(`FAILED: ${name} has never succeeded`);
  hasFailed = true;
}
console.log(`model test: ${hasFailed ? 'failed' : 'passed'}`);
// After a failure, clients and commands of the last step may still be waiting.
process.exit(hasFailed ? 1 : 0);
