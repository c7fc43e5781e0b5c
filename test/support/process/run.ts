// Runs external programs to completion and captures their output.

import { execFile, execFileSync, spawnSync } from 'node:child_process';
import { tmpdir } from 'node:os';

import { ROOT } from '../root.ts';

/**
 * The environment of every child process. PATH starts with a directory that has only the build's `node`,
 * because the system's may be too old. The system directories follow, because
 * Debian's tools, such as nbdsh, need Debian's Python. NODE_OPTIONS is cleared because it holds
 * Jest's flags. DMIO_CONTROL is removed so that `dmio` does not inherit the user's control socket.
 * The locale is fixed, because tests compare the messages of programs, and because bash prints a
 * warning if the user's locale is not installed.
 */
export const CHILD_ENV = {
  ...process.env,
  PATH: `${ROOT}/dist/test/bin:/usr/sbin:/usr/bin:/sbin:/bin:${process.env['PATH'] ?? ''}`,
  NODE_OPTIONS: '',
  DMIO_CONTROL: undefined,
  LC_ALL: 'C.UTF-8',
  LANGUAGE: undefined,
};

const SYNC_TIMEOUT_MS = 120_000;
/**
 * The time after which `runAsync` terminates a program. This limit can be long because the event
 * loop keeps running, so the caller's own timeout still works.
 */
const ASYNC_TIMEOUT_MS = 900_000;
const MAX_OUTPUT_BYTES = 64 * 1024 * 1024;

export interface RunResult {
  /**
   * The exit code, or null if a signal terminated the program. Negative if `runAsync` could not
   * start the program.
   */
  readonly code: number | null;
  readonly stdout: string;
  readonly stderr: string;
}

/**
 * Runs a program in `dir` and blocks the event loop until the program exits. A nonzero exit code is
 * returned, not thrown.
 * @throws Error if the program cannot start, times out or prints too much.
 */
export function runSync(dir: string, command: string, ...args: readonly string[]): RunResult {
  const { status, stdout, stderr, error } = spawnSync(command, args, {
    cwd: dir,
    encoding: 'utf8',
    env: CHILD_ENV,
    timeout: SYNC_TIMEOUT_MS,
    maxBuffer: MAX_OUTPUT_BYTES,
  });
  if (error !== undefined) throw error;
  return { code: status, stdout, stderr };
}

/**
 * Runs a program in `dir` without blocking the event loop. Use this if the program connects to a
 * server inside the test process, which could not answer otherwise. Never rejects: a failure to
 * start is reported in `stderr`, and a program that times out or prints too much is terminated.
 */
export function runAsync(
  dir: string,
  command: string,
  ...args: readonly string[]
): Promise<RunResult> {
  return new Promise((resolve) => {
    const limits = { timeout: ASYNC_TIMEOUT_MS, maxBuffer: MAX_OUTPUT_BYTES };
    const options = { ...limits, cwd: dir, env: CHILD_ENV };
    const child = execFile(command, args, options, (error, stdout, stderr) => {
      // If spawning failed (for example with ENOENT), report the error message as stderr, because
      // no process exists that could have written any.
      const spawnError = error !== null && child.pid === undefined ? `${error.message}\n` : '';
      resolve({ code: child.exitCode, stdout, stderr: `${spawnError}${stderr}` });
    });
  });
}

/**
 * Runs a program and returns its stdout. The working directory is the system's temporary directory,
 * so that stray files do not end up in the repository.
 * @throws Error if the exit code is not 0.
 */
export async function runOrThrow(command: string, args: readonly string[]): Promise<string> {
  const { code, stdout, stderr } = await runAsync(tmpdir(), command, ...args);
  if (code === 0) return stdout;
  throw new Error(`${command} ${args.join(' ')}: exit ${String(code)}\n${stdout}\n${stderr}`);
}

/**
 * Runs a program and returns its trimmed stdout.
 * @throws Error if the program fails.
 */
export function runProgram(command: string, ...args: readonly string[]): string {
  return execFileSync(command, args, { encoding: 'utf8', stdio: 'pipe', env: CHILD_ENV }).trim();
}
