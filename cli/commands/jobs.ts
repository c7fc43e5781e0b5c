/*
 * What scheduled snapshots, backups and replications have in common. Each job tells the daemon its own
 * command line, so that the status can advise repeating the job with its credentials and its retention.
 */
import { readFileSync } from 'node:fs';
import { unescape } from 'node:querystring';
import type { Command } from 'commander';
import { fallBackOn, isSystemError } from '../../core/base/expected-errors.ts';
import { hasRetention, type RetentionPolicy } from '../../core/base/retention.ts';
import { ControlError, getErrorMessage } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { CommandContext } from '../client/context.ts';

export const REPORT_TIMEOUT_MS = 30_000;
/** The options that create or overwrite a device, which a repetition must not do. */
const ONE_TIME_OPTIONS = /^--(force|mirror|on|snapshot-space|snapshot-limit|chunk-size)$/;

interface JobOptions extends RetentionPolicy {
  ifActive?: boolean;
  maxAge?: number | 'off';
  dryRun?: boolean;
}

export interface Job {
  /** The command line that repeats the run. */
  readonly command: string;
  /** True if a scheduler has started the run, or if the run has an option that is meant for one. */
  readonly isScheduled: boolean;
}

/**
 * Describes the run of `command`, with the options as they were typed. The packaged units set DMIO_JOB_UNIT, because
 * only the unit has the job's sandbox and its check that the backup disk is mounted.
 * @param operands must be valid in any directory, and must name no snapshot, which may be gone by then
 */
export function describeJob(command: Command, operands: readonly string[]): Job {
  const typed = command.parent?.args ?? [];
  const options = typed.flatMap((word, i) => {
    const option = command.options.find(({ long }) => long === word.split('=')[0]);
    if (option === undefined || ONE_TIME_OPTIONS.test(option.long ?? '')) return [];
    return typed.slice(i, option.required && word === option.long ? i + 2 : i + 1);
  });
  const given = command.opts<JobOptions>();
  const { ifActive = false, maxAge, dryRun = false } = given;
  const hasJobOption = ifActive || hasRetention(given) || typeof maxAge === 'number';
  const unit = process.env['DMIO_JOB_UNIT'];
  const words = [...listNames(command), ...operands, ...options];
  return {
    command: unit === undefined ? words.map(shellQuote).join(' ') : formatUnitStart(unit),
    isScheduled: !dryRun && (hasJobOption || isStartedByScheduler()),
  };
}

/**
 * Returns the device that an operand names. In the instance name of the job's unit (%i), systemd has escaped spaces
 * and non-ASCII bytes as \xNN. The units cannot pass %I instead, because that turns "my-data" into "my/data".
 */
export function parseJobDevice(operand: string): string {
  const isInstance = process.env['DMIO_JOB_UNIT']?.endsWith(`@${operand}.service`) === true;
  return isInstance ? unescape(operand.replaceAll('\\x', '%')) : operand;
}

/**
 * Returns true if this host forwards the device, or if another host has taken it over. Returns false for an unknown
 * name, so that the job fails instead of doing nothing every night.
 */
export async function isServedElsewhere(context: CommandContext, name: string): Promise<boolean> {
  const report = await context
    .call('status', { name, waitForStart: true })
    .catch(fallBackOn(['no-device'], null));
  const { cause, role } = report?.devices[0] ?? {};
  const code = cause?.code === 'start-failed' ? cause.error.code : cause?.code;
  return role === 'forward' || code === 'taken-over';
}

/** Returns true under a systemd timer (TRIGGER_UNIT in systemd.exec(5)), and in the service of cron or anacron. */
function isStartedByScheduler(): boolean {
  if (process.env['TRIGGER_UNIT']?.endsWith('.timer') === true) return true;
  try {
    return /\/(cron|crond|cronie|anacron)\.service$/m.test(
      readFileSync('/proc/self/cgroup', 'utf8'),
    );
  } catch (error) {
    if (isSystemError(error)) return false;
    throw error;
  }
}

export function formatUnitStart(unit: string): string {
  return `systemctl start ${shellQuote(unit)}`;
}

/** Returns the words that select the command. A hidden default command needs none of its own. */
function listNames(command: Command): string[] {
  const { parent } = command;
  if (parent === null) return [command.name()];
  const isVisible = parent.createHelp().visibleCommands(parent).includes(command);
  return [...listNames(parent), ...(isVisible ? [command.name()] : [])];
}

/** Returns the fields with which a job reports an error. */
export function describeFailure(error: unknown): { error: string; errorCode: string } {
  return {
    error: getErrorMessage(error),
    errorCode: error instanceof ControlError ? error.code : 'internal',
  };
}
