// Runs the system programs with which `dmio snapshot mount` builds and removes its block devices.

import { ControlError } from '../../../core/control/error.ts';
import { runProgramSync } from '../../../daemon/host/os/programs.ts';

/** Cron and sudo may leave the directories of the administrative programs out of PATH. */
export const ENVIRONMENT = {
  ...process.env,
  PATH: `${process.env['PATH'] ?? '/usr/bin:/bin'}:/usr/sbin:/sbin`,
};

/**
 * Runs a program, and returns the lines of its standard output.
 * @throws ControlError with code `unsupported` if the program is not installed, or `io` if it fails
 */
export function run(program: string, ...args: readonly string[]): string[] {
  const result = runProgramSync(program, args, { env: ENVIRONMENT });
  if (result.error?.code === 'ENOENT')
    throw new ControlError('unsupported', `${program} is not installed`);
  if (result.error !== undefined) throw result.error;
  if (result.code !== 0) {
    const [message = ''] = result.stderr.trim().split('\n');
    throw new ControlError('io', `${program} failed: ${message.replace(/\.$/, '')}`);
  }
  return result.stdout.split('\n').flatMap((line) => (line.trim() === '' ? [] : [line.trim()]));
}

/** Like `run`, but returns null if the program fails or is not installed. */
export function tryRun(program: string, ...args: readonly string[]): string[] | null {
  try {
    return run(program, ...args);
  } catch (error) {
    if (error instanceof ControlError) return null;
    throw error;
  }
}
