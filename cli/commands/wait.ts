/*
 * `dmio wait` blocks until one of the daemon's devices has started, is in sync, or has had a new
 * event, such as a change in the state of a mirror. The command sends one request, which the daemon
 * answers when the condition holds, the device fails or the timeout expires.
 */

import type { Command } from 'commander';
import { InvalidArgumentError } from 'commander';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, parseCountOption, withExample } from '../client/context.ts';
import { callWithProgress } from '../terminal/progress.ts';

interface WaitOptions {
  started?: boolean;
  inSync?: boolean;
  /** Waits until the device's event counter is greater than this number. */
  event?: number;
  /** The time limit in seconds. By default, there is no limit. */
  timeout?: number;
}

/**
 * Registers `dmio wait`, which requires exactly one of `--started`, `--in-sync` and `--event`. On a
 * terminal, the command shows resync progress while waiting. On success, it prints the device's
 * state and event counter.
 */
export function addWait(program: Command): void {
  const command = program
    .command('wait')
    .summary('wait until a device starts, is in sync or reports an event')
    .description(
      reflow(`
        Wait until a device meets a condition, for use in scripts. Specify exactly one of --started,
        --in-sync and --event. If the device has failed, the command exits with an error. However,
        --started keeps waiting, because the device starts when its legs appear. --in-sync also exits
        with an error if unreadable sectors keep the resync from finishing.
      `),
    )
    .argument('<NAME>', 'name of the device')
    .option(
      '--started',
      'wait until the device is running, for example at boot while its legs are still absent',
    )
    .option('--in-sync', 'wait until all legs are in sync')
    .option(
      '--event <N>',
      "wait until the device's event number is greater than N",
      parseCountOption,
    )
    .option(
      '--timeout <SECONDS>',
      'exit with status 1 after this time (default: no timeout)',
      parseSecondsOption,
    );
  withExample(command, 'dmio wait data --in-sync --timeout 600', 'dmio wait data --event 3');
  command.action(async (name: string, options: WaitOptions) => {
    const conditions = [options.started, options.inSync, options.event];
    if (conditions.filter((condition) => condition !== undefined).length !== 1) {
      command.error('error: specify exactly one of --started, --in-sync and --event N');
    }
    const context = new CommandContext(command);
    const timeoutMs = options.timeout === undefined ? undefined : Math.ceil(options.timeout * 1000);
    const report = await callWithProgress(context, 'wait', {
      name,
      isStarted: options.started,
      eventNr: options.event,
      timeoutMs,
    });
    const event = options.event === undefined ? '' : `, event ${report.eventNr}`;
    context.print(report, [`${report.name}: ${report.state}${event}`]);
  });
}

function parseSecondsOption(text: string): number {
  const value = /^\d+(?:\.\d+)?$/.test(text) ? Number(text) : NaN;
  if (!(value <= 1e9)) throw new InvalidArgumentError('Expected a number of seconds.');
  return value;
}
