// Injects a fault into the steps of each administrative command, with a real daemon. A step is a
// call that changes a file (test/support/process/fail-step.c), so the daemon uses the node engine.
//
// Whatever the step, the command must end without an internal error, the data must survive, and the
// operator must be able to reach the intended result with ordinary commands.
//
// To bound the run time, only every Nth step is tried. `FAIL_STEP_STRIDE=1` tries all steps, which
// can take an hour.
import { randomBytes } from 'node:crypto';
import { existsSync, lstatSync, readlinkSync, rmSync, truncateSync, writeFileSync } from 'node:fs';
import { constants } from 'node:os';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { ControlError } from '../../core/control/error.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import { DAEMON_ARGS, isReady, startWithWrapper } from '../support/process/programs.ts';
import { runProgram } from '../support/process/root-only.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import type { TestProcess } from '../support/process/test-process.ts';
import { pollUntil } from '../support/util/poll.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const DATA = randomBytes(64 * 1024);
const LIBRARY = join(createTempDir(), 'fail-step.so');
const SOURCE = join(import.meta.dirname, '../../../test/support/process/fail-step.c');
/** No command has this many steps. The limit only ends a sweep that background I/O keeps alive. */
const MAX_STEPS = 150;
const WAIT_MS = 60_000;
const STRIDE = process.env['FAIL_STEP_STRIDE'];

/** The faults, with the default distance between steps. A kill costs a restart of the daemon. */
const FAULTS = [
  { fault: 'a single EIO', errno: constants.errno.EIO, stride: 11 },
  { fault: 'a lasting ENOSPC', errno: -constants.errno.ENOSPC, stride: 12 },
  { fault: 'SIGKILL', errno: 0, stride: 23 },
];

const sandbox = new Sandbox();
let daemon: TestProcess;
/** The name of the current mirror. Each attempt uses a new one, with legs of its own. */
let name = '';
let attempts = 0;

const getLeg = (letter: string): string => sandbox.path(`${name}.${letter}`);

function send<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
  return call(sandbox.path('control.sock'), command, args);
}

/** Returns the error with which a command fails, or undefined if it succeeds. */
async function getError(command: Promise<unknown>): Promise<ControlError | undefined> {
  try {
    await command;
    return undefined;
  } catch (error) {
    if (error instanceof ControlError) return error;
    throw error;
  }
}

async function startDaemon(): Promise<void> {
  const env = ['env', `LD_PRELOAD=${LIBRARY}`, `FAIL_STEP_FILE=${sandbox.path('step')}`];
  daemon = startWithWrapper(env, sandbox.dir, ...DAEMON_ARGS, '--engine', 'node');
  await daemon.waitUntil(() => isReady(daemon));
}

async function findDevice(): Promise<CommandResults['status']['devices'][number] | undefined> {
  return (await send('status', {})).devices.find((device) => device.name === name);
}

/** Turns the file `a`, which holds DATA, into a mirror with the given legs. */
function migrate(letters = 'ab', checksums: 'on' | 'off' = 'on'): Promise<unknown> {
  const mirror = letters.split('').map(getLeg);
  return send('create', { name, mirror, from: getLeg('a'), options: { checksums } });
}

const assemble = (): Promise<unknown> => send('assemble', { legs: ['a', 'b'].map(getLeg) });
const waitForSync = (): Promise<unknown> => send('wait', { name, timeoutMs: WAIT_MS });

interface Scenario {
  readonly prepare: () => Promise<unknown>;
  readonly run: () => Promise<unknown>;
  /** The legs that the mirror has in the end. */
  readonly legs: string;
  readonly sizeBytes?: number;
  /** True if the command is repeated without repairing the mirror first. */
  readonly canRepeatAtOnce?: boolean;
  /** True if repeating the command must eventually succeed, even if it has already taken effect. */
  readonly isIdempotent?: boolean;
}

const prepareMirror = (...args: Parameters<typeof migrate>): Promise<unknown> =>
  migrate(...args).then(waitForSync);

const SCENARIOS: Readonly<Record<string, Scenario>> = {
  'create --from': { prepare: () => Promise.resolve(), run: migrate, legs: 'ab' },
  assemble: {
    prepare: () => prepareMirror().then(() => send('remove', { name })),
    run: assemble,
    legs: 'ab',
  },
  'leg add': {
    prepare: () => migrate('a'),
    run: () => send('leg-add', { name, leg: getLeg('b'), create: true }),
    legs: 'ab',
  },
  'leg replace': {
    prepare: prepareMirror,
    run: () => send('leg-replace', { name, old: getLeg('b'), leg: getLeg('c'), create: true }),
    legs: 'ac',
  },
  'leg remove': {
    prepare: () => prepareMirror('abc'),
    run: () => send('leg-remove', { name, leg: getLeg('c') }),
    legs: 'ab',
  },
  resize: {
    prepare: async () => {
      await prepareMirror();
      for (const letter of 'ab') truncateSync(getLeg(letter), 8 * DATA.length);
    },
    run: () => send('resize', { name, sizeBytes: 4 * DATA.length }),
    legs: 'ab',
    sizeBytes: 4 * DATA.length,
    isIdempotent: true,
  },
  'set --checksums': {
    prepare: () => prepareMirror('ab', 'off'),
    run: () => send('set', { name, options: { checksums: 'on' } }),
    legs: 'ab',
  },
  remove: {
    prepare: prepareMirror,
    run: () => send('remove', { name }),
    legs: 'ab',
    canRepeatAtOnce: true,
  },
};

/** Resumes the mirror if it has failed, and re-adds its inactive legs. */
async function repair(): Promise<void> {
  const state = (await findDevice())?.state;
  if (state === 'failed' || state === 'suspended') await send('resume', { name });
  for (const { leg, state: legState } of (await findDevice())?.legs ?? []) {
    if (legState === 'in-sync' || legState === 'resyncing') continue;
    // The leg may have been removed or re-added meanwhile. `waitForSync` detects a real failure.
    await getError(send('leg-re-add', { name, leg, create: !existsSync(leg) }));
  }
}

/**
 * Brings the mirror in sync. After some errors the mirror retries only every 30 seconds, so the
 * sampled run restarts a daemon that takes long. The full run waits, and thus tests those retries.
 */
async function repairAndWait(): Promise<void> {
  await repair();
  const timeoutMs = STRIDE === undefined ? 1000 : WAIT_MS;
  if ((await getError(send('wait', { name, timeoutMs }))) === undefined) return;
  if (STRIDE === undefined) await daemon.stop().then(startDaemon);
  await repair();
  await waitForSync();
}

/**
 * Repairs the mirror and repeats the command until it succeeds. An attempt may still report an
 * earlier sync error, or be refused while the mirror recovers from that error.
 * @throws the last error of the command if it has not succeeded when polling times out
 */
async function repeatUntilAccepted(scenario: Scenario): Promise<void> {
  let lastError: ControlError | undefined;
  await pollUntil(async () => {
    await repairAndWait();
    lastError = await getError(scenario.run());
    return lastError?.code !== 'io' && lastError?.code !== 'busy';
  }).catch((timeout: unknown) => {
    throw lastError ?? timeout;
  });
  expect(lastError).toBeUndefined();
}

/** Does what an operator would do after the fault, and checks the result. */
async function recover(scenario: Scenario, hasFailed: boolean): Promise<void> {
  if (hasFailed && scenario.isIdempotent === true) await repeatUntilAccepted(scenario);
  else if (hasFailed) {
    const hasTwoLegs = ((await findDevice())?.legs.length ?? 0) > 1;
    if (scenario.canRepeatAtOnce !== true) await (hasTwoLegs ? repairAndWait() : repair());
    // The repeated command may be refused because the first attempt has taken effect.
    const error = await getError(scenario.run());
    // As with fsync(2), the next flush reports an earlier sync error once.
    if (error?.code === 'io') await getError(scenario.run());
  }
  if ((await findDevice()) === undefined) await assemble();
  await repairAndWait();
  const legs = scenario.legs.split('').map(getLeg);
  await pollUntil(async () => (await findDevice())?.legs.length === legs.length);
  const device = await findDevice();
  expect(device?.legs.map(({ leg }) => leg)).toEqual(legs);
  expect(device?.sizeBytes).toBeGreaterThanOrEqual(scenario.sizeBytes ?? DATA.length);
  for (const leg of legs) expect(sandbox.readLegData(leg, DATA.length).equals(DATA)).toBe(true);
}

/** Runs the command with a fault at `step`. Returns false if the command has fewer steps. */
async function attempt(scenario: Scenario, step: number, errno: number): Promise<boolean> {
  attempts += 1;
  name = `m${attempts}`;
  writeFileSync(getLeg('a'), DATA);
  await scenario.prepare();
  writeFileSync(sandbox.path('step'), `${step} ${errno} ${attempts}`);
  const error = await getError(scenario.run());
  rmSync(sandbox.path('step'));
  // The reply shows that the daemon has survived all steps that began before the file was removed.
  const isAlive = (await getError(send('version', {}))) === undefined;
  const hit = sandbox.path('step.hit');
  const failedCall = lstatSync(hit, { throwIfNoEntry: false }) && readlinkSync(hit);
  rmSync(hit, { force: true });
  try {
    expect(error?.code).not.toBe('internal');
    expect(isAlive || errno === 0).toBe(true);
    expect(sandbox.readLegData(getLeg('a'), DATA.length).equals(DATA)).toBe(true);
    if (!isAlive) await daemon.stop('SIGKILL').then(startDaemon);
    await recover(scenario, error !== undefined);
    await send('remove', { name, force: true });
  } catch (cause) {
    const context = `step ${step} (${failedCall}), after "${error?.message ?? 'success'}"`;
    throw new Error(`${context}: ${String(cause)}`, { cause });
  }
  return failedCall !== undefined;
}

beforeAll(() => {
  runProgram('gcc', '-shared', '-fPIC', '-o', LIBRARY, SOURCE, '-ldl', '-lpthread');
});

it.each(FAULTS)(
  'recovers from $fault during any command',
  async ({ errno, stride }) => {
    const distance = Number(STRIDE ?? stride);
    await startDaemon();
    for (const [command, scenario] of Object.entries(SCENARIOS)) {
      const first = Math.min(distance, errno === 0 ? 4 : 2);
      let step = first;
      while (step < MAX_STEPS && (await attempt(scenario, step, errno).catch(rethrow(command))))
        step += distance;
      // At least one fault must have been injected, or the library does not work.
      expect([command, step > first]).toEqual([command, true]);
    }
  },
  STRIDE === undefined ? 600_000 : 7_200_000,
);

function rethrow(command: string): (cause: unknown) => never {
  return (cause) => {
    throw new Error(`${command}: ${String(cause)}`, { cause });
  };
}
