/*
 * Finds and runs other programs. This is the only module that imports node:child_process. No
 * function uses a shell. The CLI and the CSI driver import this file too, so it must not import the
 * rest of the daemon.
 */
import { spawn, spawnSync, type ChildProcess } from 'node:child_process';
import { accessSync, constants } from 'node:fs';
import { join } from 'node:path';
import { isSystemError } from '../../../core/base/expected-errors.ts';

/** Searched after PATH, because not every user's PATH includes the sbin directories. */
const FALLBACK_PATH = ['/usr/local/sbin', '/usr/sbin', '/sbin', '/usr/bin', '/bin'];

/** Where a program's output goes: into the result (`pipe`), nowhere, or to a file descriptor. */
type Output = 'pipe' | 'ignore' | number;

export interface ProgramOptions {
  /** The time after which the program gets SIGKILL. By default, there is no limit. */
  readonly timeoutMs?: number;
  readonly env?: NodeJS.ProcessEnv;
  readonly stdout?: Output;
  readonly stderr?: Output;
}

export interface ProgramResult {
  /** The exit code, or null if the program could not be started or was killed. */
  readonly code: number | null;
  readonly signal: NodeJS.Signals | null;
  readonly isTimedOut: boolean;
  /** The reason why the program could not be run. Its code is ENOENT for a missing program. */
  readonly error: NodeJS.ErrnoException | undefined;
  readonly stdout: string;
  readonly stderr: string;
}

export function findProgram(name: string, path = process.env['PATH'] ?? ''): string | undefined {
  const dirs = [...path.split(':').filter((dir) => dir !== ''), ...FALLBACK_PATH];
  return dirs.map((dir) => join(dir, name)).find(isExecutable);
}

/**
 * Runs a program, and reports its failure in the result. The program reads `input` from standard
 * input, and inherits `fd` as descriptor 3.
 */
export function runProgram(
  program: string,
  args: readonly string[],
  options: ProgramOptions & { readonly input?: string; readonly fd?: number } = {},
): Promise<ProgramResult> {
  const { timeoutMs, env, stdout = 'pipe', stderr = 'pipe', input, fd } = options;
  const stdin = input === undefined ? 'ignore' : 'pipe';
  return new Promise((resolve) => {
    // The streams may be missing, because `spawn` creates none if it runs out of file descriptors.
    const child = spawn(program, args, {
      stdio: [stdin, stdout, stderr, ...(fd === undefined ? [] : [fd])],
      env,
    });
    const kill = (): boolean => child.kill('SIGKILL');
    const timer = timeoutMs === undefined ? undefined : setTimeout(kill, timeoutMs);
    const output = { stdout: '', stderr: '' };
    const finish = (code: number | null, error?: Error): void => {
      clearTimeout(timer);
      resolve({ code, signal: child.signalCode, isTimedOut: child.killed, error, ...output });
    };
    child.on('error', (error) => finish(null, error));
    child.on('close', (code) => finish(code));
    for (const name of ['stdout', 'stderr'] as const)
      child[name]?.setEncoding('utf8').on('data', (text: string) => (output[name] += text));
    // Ignore EPIPE, because a program may succeed without reading its input.
    child.stdin?.on('error', () => undefined).end(input);
  });
}

/**
 * Like `runProgram`, but blocks. The daemon must not call this, because the program may read from a
 * device that the daemon serves.
 */
export function runProgramSync(
  program: string,
  args: readonly string[],
  { timeoutMs, env, stdout = 'pipe', stderr = 'pipe' }: ProgramOptions = {},
): ProgramResult {
  const result = spawnSync(program, args, {
    stdio: ['ignore', stdout, stderr],
    encoding: 'utf8',
    env,
    timeout: timeoutMs,
    killSignal: 'SIGKILL',
  });
  const error: NodeJS.ErrnoException | undefined = result.error;
  const isTimedOut = error?.code === 'ETIMEDOUT';
  return {
    code: result.status,
    signal: result.signal,
    isTimedOut,
    error: isTimedOut ? undefined : error,
    stdout: result.output?.[1] ?? '',
    stderr: result.output?.[2] ?? '',
  };
}

/**
 * Returns the exit code and output of a program, or null after `timeoutMs`. If the program cannot be run, the code is
 * null and the output is empty. Unlike `runProgram`, this does not wait for a program that SIGKILL cannot end because
 * a disk hangs.
 */
export function readProgramOutput(
  program: string,
  args: readonly string[],
  timeoutMs: number,
): Promise<{ readonly code: number | null; readonly stdout: Buffer } | null> {
  return new Promise((resolve) => {
    const child: ChildProcess = spawn(program, args, { stdio: ['ignore', 'pipe', 'ignore'] });
    const chunks: Buffer[] = [];
    const timer = setTimeout(() => {
      child.kill('SIGKILL');
      child.stdout?.destroy();
      child.unref();
      resolve(null);
    }, timeoutMs);
    const finish = (code: number | null): void => {
      clearTimeout(timer);
      resolve({ code, stdout: Buffer.concat(chunks) });
    };
    child.stdout?.on('data', (chunk: Buffer) => chunks.push(chunk));
    child.on('error', () => finish(null)).on('close', finish);
  });
}

/** Starts a program that outlives this process, with its output in `logFd`. */
export function startDetachedProgram(
  program: string,
  args: readonly string[],
  { env, logFd }: { readonly env: NodeJS.ProcessEnv; readonly logFd: number },
): { hasExited(): boolean } {
  const child = spawn(program, args, {
    cwd: '/',
    detached: true,
    env,
    stdio: ['ignore', logFd, logFd],
  });
  child.unref();
  return { hasExited: () => child.exitCode !== null || child.signalCode !== null };
}

function isExecutable(path: string): boolean {
  try {
    accessSync(path, constants.X_OK);
    return true;
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return false;
  }
}
