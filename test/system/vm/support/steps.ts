// Divides a long guest script into steps, each of which Jest reports as a test of its own.
//
// Booting is slow, so the steps of a boot are joined into one script. They run in order in one shell,
// and share its variables, functions and background jobs. After each step, the script creates a file
// in /host. A step passes only if that file exists, so it cannot pass without having run to its end.
import { existsSync } from 'node:fs';
import { join } from 'node:path';

import type { BootOptions, Guest } from './guest.ts';

export interface Step {
  /** The name of the test. */
  readonly name: string;
  readonly script: string;
  /** Makes further assertions about the console output of this step. */
  readonly check?: (output: string, guest: Guest) => void;
}

interface Boot extends BootOptions {
  /** Runs on the host before the boot. */
  readonly prepare?: (guest: Guest) => void;
  /** Shell code that defines functions and variables for the steps. */
  readonly helpers?: string;
  readonly steps: readonly Step[];
  /** Cuts the power after the last step, while its background jobs are still running. */
  readonly cutsPower?: boolean;
  /** Makes assertions about the console output of the whole boot, including the shutdown. */
  readonly check?: (console: string) => void;
}

interface Outcome {
  readonly console: string;
  /** The number of steps that have run to their end. */
  readonly passed: number;
  /** Why the boot failed, or null if it succeeded. */
  readonly failure: string | null;
}

const MAX_REPORTED_CHARACTERS = 6000;

/** Returns the name of the file that marks a step as passed. Boots and steps count from 1. */
const nameMarker = (boot: number, step: number): string => `passed-${boot}-${step}`;

/** Joins the steps. Their names stay off the console, where a name could match the pattern of a check. */
function buildScript({ helpers = '', steps, cutsPower = false }: Boot, bootNumber: number): string {
  const parts = steps.flatMap(({ name, script }, i) => [
    `# Step ${i + 1}: ${name}`,
    `echo "STEP ${i + 1} at $SECONDS s"`,
    script,
    `: > /host/${nameMarker(bootNumber, i + 1)}`,
  ]);
  return [helpers, ...parts, cutsPower ? 'echo READY; wait' : ''].join('\n');
}

/** Runs one boot. A failed script or a hung guest is reported in the outcome. */
async function runBoot(guest: Guest, boot: Boot, bootNumber: number): Promise<Outcome> {
  boot.prepare?.(guest);
  const running = guest.start(buildScript(boot, bootNumber), boot);
  let failure: string | null = null;
  try {
    if (boot.cutsPower === true) {
      await running.waitForConsole(/READY|FAILED/);
    } else {
      await running.waitForExit();
      const code = guest.readExitCode();
      if (code !== 0) failure = `the script's exit code is ${code ?? 'missing'}`;
    }
  } catch (error) {
    failure = String(error);
  }
  if (!running.hasExited) await running.cutPower();
  const passed = boot.steps.filter((_, i) =>
    existsSync(join(guest.shareDir, nameMarker(bootNumber, i + 1))),
  ).length;
  if (passed < boot.steps.length) failure ??= 'the script stopped early';
  return { console: running.console, passed, failure };
}

/** Returns the console output from the start of a step to the start of the next one. */
function findOutput(console: string, stepNumber: number): string {
  return new RegExp(`STEP ${stepNumber} at [^]*?(?=STEP \\d+ at |$)`).exec(console)?.[0] ?? '';
}

/**
 * Defines a `describe` block that takes one guest through `boots`, with a test for each step and one
 * for the end of each boot. A failed step ends the run, and the tests after it fail as "not run".
 */
export function describeSteps(title: string, createGuest: () => Guest, ...boots: Boot[]): void {
  describe(title, () => {
    let guest: Guest;
    const outcomes: Outcome[] = [];

    beforeAll(async () => {
      guest = createGuest();
      for (const [i, boot] of boots.entries()) {
        const outcome = await runBoot(guest, boot, i + 1);
        outcomes.push(outcome);
        if (outcome.failure !== null) break;
      }
    });
    afterAll(() => guest.destroy());

    /** Returns the outcome of a boot, and throws unless its first `stepCount` steps have passed. */
    function expectReached(bootIndex: number, stepCount: number): Outcome {
      const outcome = outcomes[bootIndex];
      if (outcome !== undefined && outcome.passed >= stepCount) return outcome;
      const failedStep = boots[outcomes.length - 1]?.steps[outcomes.at(-1)?.passed ?? 0];
      const cause = failedStep ? `"${failedStep.name}"` : `the end of boot ${outcomes.length}`;
      throw new Error(`not run, because ${cause} failed`);
    }

    function buildError(failure: string | null, output: string): Error {
      const tail = output.slice(-MAX_REPORTED_CHARACTERS);
      return new Error(`${failure}\n${tail}\nThe whole console is in ${guest.logPath}.`);
    }

    for (const [bootIndex, { steps, check }] of boots.entries()) {
      for (const [i, step] of steps.entries()) {
        it(step.name, () => {
          const { console, passed, failure } = expectReached(bootIndex, i);
          const output = findOutput(console, i + 1);
          if (passed === i) throw buildError(failure, output === '' ? console : output);
          step.check?.(output, guest);
        });
      }
      it(`ends boot ${bootIndex + 1} without errors`, () => {
        const { console, failure } = expectReached(bootIndex, steps.length);
        if (failure !== null) throw buildError(failure, console);
        check?.(console);
      });
    }
  });
}
