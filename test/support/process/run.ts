import { execFile, spawnSync } from 'node:child_process';
import { tmpdir } from 'node:os';

/**
 * What every program of the tests is given. Debian's tools want Debian's Python (nbdsh does), whatever
 * else comes first on the user's PATH; Jest's own flags are not for children.
 */
export const CHILD_ENV = {
  ...process.env,
  PATH: `/usr/sbin:/usr/bin:/sbin:/bin:${process.env['PATH'] ?? ''}`,
  NODE_OPTIONS: '',
  DMIO_CONTROL: undefined,
};

const SYNC_TIMEOUT_MS = 120_000;
/** Nobody stands still meanwhile: whoever waits has a limit of his own. */
const ASYNC_TIMEOUT_MS = 900_000;
const MAX_OUTPUT_BYTES = 64 * 1024 * 1024;

export interface RunResult {
  /** Null when a signal ended it. */
  readonly code: number | null;
  readonly stdout: string;
  readonly stderr: string;
}

/** Any program, to its end, in `folder`. The test's own event loop stands still. */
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

/** As `run`, beside the test's own event loop: for a client of a server in this process. */
export function runAsync(
  dir: string,
  command: string,
  ...args: readonly string[]
): Promise<RunResult> {
  return new Promise((resolve) => {
    const limits = { timeout: ASYNC_TIMEOUT_MS, maxBuffer: MAX_OUTPUT_BYTES };
    const options = { ...limits, cwd: dir, env: CHILD_ENV };
    const child = execFile(command, args, options, (error, stdout, stderr) => {
      // ENOENT and the like have no exit code, and no process either.
      const spawnError = error !== null && child.pid === undefined ? `${error.message}\n` : '';
      resolve({ code: child.exitCode, stdout, stderr: `${spawnError}${stderr}` });
    });
  });
}

/** As `runAsync`, for programs that must succeed: what they printed. Litter goes to tmp. */
export async function runOrThrow(command: string, args: readonly string[]): Promise<string> {
  const { code, stdout, stderr } = await runAsync(tmpdir(), command, ...args);
  if (code === 0) return stdout;
  throw new Error(`${command} ${args.join(' ')}: exit ${String(code)}\n${stdout}\n${stderr}`);
}
