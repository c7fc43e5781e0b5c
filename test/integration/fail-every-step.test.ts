// Injects a fault into the steps of each administrative command, with a real daemon. A step is a
// call that changes a file (test/support/process/fail-step.c), so the daemon uses the node engine.
//
// Whatever the step, the command must end without an internal error, the data must survive, and the
// operator must be able to reach the intended result with ordinary commands.
//
// To bound the run time, only every Nth step is tried, from a random offset, so that successive runs
// cover all steps. `FAIL_STEP_OFFSET` repeats the offset in a test's name. `FAIL_STEP_STRIDE=1` tries
// all steps, which can take an hour.
import { randomBytes, randomInt } from 'node:crypto';
import { existsSync, lstatSync, readlinkSync, rmSync, truncateSync, writeFileSync } from 'node:fs';
import { constants } from 'node:os';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { ControlError } from '../../core/control/error.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import { runProgram } from '../support/process/run.ts';
import { DAEMON_ARGS, isReady, startWithWrapper } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import type { TestProcess } from '../support/process/test-process.ts';
import { pollUntil } from '../support/util/poll.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const DATA = randomBytes(64 * 1024);
const LIBRARY = join(createTempDir(), 'fail-step.so');
const SOURCE = join(import.meta.dirname, '../../../test/support/process/fail-step.c');
/** No command has this many steps. The limit only ends a sweep that background I/O keeps alive. */
const MAX_STEPS = 150;
/** Only catches a stuck mirror. After some errors, a mirror retries only every 30 seconds. */
const WAIT_MS = 180_000;
const STRIDE = process.env['FAIL_STEP_STRIDE'];
const TEST_TIMEOUT_MS = STRIDE === undefined ? 600_000 : 7_200_000;
const OFFSET = Number(process.env['FAIL_STEP_OFFSET'] ?? randomInt(10_000));

/** The faults, with the default distance between steps. A kill costs a restart of the daemon. */
const FAULTS = [
  { fault: 'a single EIO', errno: constants.errno.EIO, stride: 11 },
  { fault: 'a lasting ENOSPC', errno: -constants.errno.ENOSPC, stride: 12 },
  { fault: 'SIGKILL', errno: 0, stride: 23 },
];

const sandbox = new Sandbox();
let daemon: TestProcess;
let attempts = 0;

/** One try of a command with a fault. Each has a mirror of its own. */
interface Attempt {
  readonly name: string;
  /** Lets the next attempts go first, and resolves when no more faults will be injected. */
  defer(): Promise<void>;
}

const getLeg = (name: string, letter: string): string => sandbox.path(`${name}.${letter}`);
const getLegs = (name: string, letters: string): string[] =>
  letters.split('').map((letter) => getLeg(name, letter));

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

async function findDevice(
  name: string,
): Promise<CommandResults['status']['devices'][number] | undefined> {
  return (await send('status', {})).devices.find((device) => device.name === name);
}

/** Turns the file `a`, which holds DATA, into a mirror with the given legs. */
function migrate(name: string, letters = 'ab', checksums: 'on' | 'off' = 'on'): Promise<unknown> {
  const mirror = getLegs(name, letters);
  return send('create', { name, mirror, from: getLeg(name, 'a'), options: { checksums } });
}

const assemble = (name: string): Promise<unknown> =>
  send('assemble', { legs: getLegs(name, 'ab') });
const waitForSync = (name: string): Promise<unknown> => send('wait', { name, timeoutMs: WAIT_MS });

interface Scenario {
  readonly prepare: (name: string) => Promise<unknown>;
  readonly run: (name: string) => Promise<unknown>;
  /** The legs that the mirror has in the end. */
  readonly legs: string;
  readonly sizeBytes?: number;
  /** True if the command is repeated without repairing the mirror first. */
  readonly canRepeatAtOnce?: boolean;
  /** True if repeating the command must eventually succeed, even if it has already taken effect. */
  readonly isIdempotent?: boolean;
}

const prepareMirror = (...args: Parameters<typeof migrate>): Promise<unknown> =>
  migrate(...args).then(() => waitForSync(args[0]));

const SCENARIOS: Readonly<Record<string, Scenario>> = {
  'create --from': { prepare: () => Promise.resolve(), run: migrate, legs: 'ab' },
  assemble: {
    prepare: (name) => prepareMirror(name).then(() => send('remove', { name })),
    run: assemble,
    legs: 'ab',
  },
  'leg add': {
    prepare: (name) => migrate(name, 'a'),
    run: (name) => send('leg-add', { name, leg: getLeg(name, 'b'), create: true }),
    legs: 'ab',
  },
  'leg replace': {
    prepare: prepareMirror,
    run: (name) =>
      send('leg-replace', { name, old: getLeg(name, 'b'), leg: getLeg(name, 'c'), create: true }),
    legs: 'ac',
  },
  'leg remove': {
    prepare: (name) => prepareMirror(name, 'abc'),
    run: (name) => send('leg-remove', { name, leg: getLeg(name, 'c') }),
    legs: 'ab',
  },
  resize: {
    prepare: async (name) => {
      await prepareMirror(name);
      for (const letter of 'ab') truncateSync(getLeg(name, letter), 8 * DATA.length);
    },
    run: (name) => send('resize', { name, sizeBytes: 4 * DATA.length }),
    legs: 'ab',
    sizeBytes: 4 * DATA.length,
    isIdempotent: true,
  },
  'set --checksums': {
    prepare: (name) => prepareMirror(name, 'ab', 'off'),
    run: (name) => send('set', { name, options: { checksums: 'on' } }),
    legs: 'ab',
  },
  remove: {
    prepare: prepareMirror,
    run: (name) => send('remove', { name }),
    legs: 'ab',
    canRepeatAtOnce: true,
  },
};

/** Resumes the mirror if it has failed, and re-adds its inactive legs. */
async function repair(name: string): Promise<void> {
  const state = (await findDevice(name))?.state;
  if (state === 'failed' || state === 'suspended') await send('resume', { name });
  for (const { leg, state: legState } of (await findDevice(name))?.legs ?? []) {
    if (legState === 'in-sync' || legState === 'resyncing') continue;
    // The leg may have been removed or re-added meanwhile. `waitForSync` detects a real failure.
    await getError(send('leg-re-add', { name, leg, create: !existsSync(leg) }));
  }
}

/**
 * Brings the mirror in sync, without a restart. Mirrors that take long are deferred, so that they all
 * wait for their 30-second retries at the same time.
 */
async function repairAndWait(attempt: Attempt): Promise<void> {
  const { name } = attempt;
  await repair(name);
  if ((await getError(send('wait', { name, timeoutMs: 300 }))) === undefined) return;
  await attempt.defer();
  await repair(name);
  await waitForSync(name);
}

/**
 * Repairs the mirror and repeats the command until it succeeds. An attempt may still report an
 * earlier sync error, or be refused while the mirror recovers from that error.
 * @throws the last error of the command if it has not succeeded when polling times out
 */
async function repeatUntilAccepted(attempt: Attempt, scenario: Scenario): Promise<void> {
  const { name } = attempt;
  let lastError: ControlError | undefined;
  await pollUntil(
    async () => {
      await repairAndWait(attempt);
      lastError = await getError(scenario.run(name));
      return lastError?.code !== 'io' && lastError?.code !== 'busy';
    },
    { timeoutMs: TEST_TIMEOUT_MS },
  ).catch((timeout: unknown) => {
    throw lastError ?? timeout;
  });
  expect(lastError).toBeUndefined();
}

/** Does what an operator would do after the fault, and checks the result. */
async function recover(attempt: Attempt, scenario: Scenario, hasFailed: boolean): Promise<void> {
  const { name } = attempt;
  if (hasFailed && scenario.isIdempotent === true) await repeatUntilAccepted(attempt, scenario);
  else if (hasFailed) {
    const hasTwoLegs = ((await findDevice(name))?.legs.length ?? 0) > 1;
    if (scenario.canRepeatAtOnce !== true)
      await (hasTwoLegs ? repairAndWait(attempt) : repair(name));
    // The repeated command may be refused because the first attempt has taken effect.
    const error = await getError(scenario.run(name));
    // As with fsync(2), the next flush reports an earlier sync error once.
    if (error?.code === 'io') await getError(scenario.run(name));
  }
  if ((await findDevice(name)) === undefined) await assemble(name);
  await repairAndWait(attempt);
  const legs = getLegs(name, scenario.legs);
  await pollUntil(async () => (await findDevice(name))?.legs.length === legs.length);
  const device = await findDevice(name);
  expect(device?.legs.map(({ leg }) => leg)).toEqual(legs);
  expect(device?.sizeBytes).toBeGreaterThanOrEqual(scenario.sizeBytes ?? DATA.length);
  for (const leg of legs) expect(sandbox.readLegData(leg, DATA.length).equals(DATA)).toBe(true);
}

/**
 * Runs the command with a fault at `step`. Returns whether the command has that many steps, and the
 * function that recovers from the fault and checks the result.
 */
async function inject(command: string, scenario: Scenario, step: number, errno: number) {
  attempts += 1;
  const name = `m${attempts}`;
  writeFileSync(getLeg(name, 'a'), DATA);
  await scenario.prepare(name);
  writeFileSync(sandbox.path('step'), `${step} ${errno} ${attempts}`);
  const error = await getError(scenario.run(name));
  rmSync(sandbox.path('step'));
  // The reply shows that the daemon has survived all steps that began before the file was removed.
  const isAlive = (await getError(send('version', {}))) === undefined;
  const hit = sandbox.path('step.hit');
  const failedCall = lstatSync(hit, { throwIfNoEntry: false }) && readlinkSync(hit);
  rmSync(hit, { force: true });
  const finish = async (defer: Attempt['defer']): Promise<void> => {
    try {
      expect(error?.code).not.toBe('internal');
      expect(isAlive || errno === 0).toBe(true);
      expect(sandbox.readLegData(getLeg(name, 'a'), DATA.length).equals(DATA)).toBe(true);
      if (!isAlive) await daemon.stop('SIGKILL').then(startDaemon);
      await recover({ name, defer }, scenario, error !== undefined);
      await send('remove', { name, force: true });
    } catch (cause) {
      const context = `step ${step} (${failedCall}), after "${error?.message ?? 'success'}"`;
      throw new Error(`${command}: ${context}: ${String(cause)}`, { cause });
    }
  };
  return { isHit: failedCall !== undefined, finish };
}

beforeAll(() => {
  runProgram('gcc', '-shared', '-fPIC', '-o', LIBRARY, SOURCE, '-ldl', '-lpthread');
});

it.each(FAULTS)(
  `recovers from $fault during any command (offset ${OFFSET})`,
  async ({ errno, stride }) => {
    const distance = Number(STRIDE ?? stride);
    const recoveries: Promise<void>[] = [];
    let endFaults = (): void => undefined;
    const faultsEnded = new Promise<void>((resolve) => (endFaults = resolve));
    let hits = 0;
    await startDaemon();
    for (const [command, scenario] of Object.entries(SCENARIOS)) {
      for (let step = 1 + (OFFSET % distance); step < MAX_STEPS; step += distance) {
        const { isHit, finish } = await inject(command, scenario, step, errno);
        await new Promise<void>((next, fail) => {
          // With SIGKILL nothing is deferred, because the next restart could free a stuck mirror.
          const defer = (): Promise<void> => {
            if (errno === 0) return Promise.resolve();
            next();
            return faultsEnded;
          };
          const recovery = finish(defer);
          recoveries.push(recovery);
          recovery.then(next, fail);
        });
        if (!isHit) break;
        hits += 1;
      }
    }
    endFaults();
    await Promise.all(recoveries);
    // Without any injected fault, the library does not work.
    expect(hits).toBeGreaterThan(0);
  },
  TEST_TIMEOUT_MS,
);
