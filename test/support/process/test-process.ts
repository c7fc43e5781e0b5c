// Controls long-running Node processes such as dmiod. Unlike programs.ts, this module does not
// depend on Jest, so the benchmarks and the model-based test can use it.
import { spawn, type ChildProcess } from 'node:child_process';
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { ROOT } from '../root.ts';
import { pollUntil } from '../util/poll.ts';
import { CHILD_ENV } from './run.ts';

export const DMIO = join(ROOT, 'dist/bin/dmio.js');
export const DMIOD = join(ROOT, 'dist/bin/dmiod.js');

/** These timeouts only catch hangs, so they are generous enough for a busy machine. */
const START_TIMEOUT_MS = 200_000;
const STOP_TIMEOUT_MS = 60_000;

/** A running Node program whose output is collected in `stdout` and `stderr`. */
export class TestProcess {
  stdout = '';
  stderr = '';
  /** Resolves to the exit code, or to the name of the signal that terminated the process. */
  readonly exited: Promise<number | string>;
  private readonly child: ChildProcess;

  /**
   * Starts Node with `args` in `dir`.
   * @param wrapper A command that execs Node, such as `ip netns exec NAME`.
   * @param child An already started process to adopt instead.
   */
  constructor(
    dir: string,
    args: readonly string[],
    wrapper: readonly string[] = [],
    child = spawnNode(dir, args, wrapper),
  ) {
    this.child = child;
    this.child.stdout?.on('data', (data: Buffer) => (this.stdout += data.toString()));
    this.child.stderr?.on('data', (data: Buffer) => (this.stderr += data.toString()));
    this.exited = new Promise((resolve) => {
      this.child.on('close', (code, signal) => resolve(code ?? signal ?? 'unknown'));
    });
  }

  get pid(): number {
    return this.child.pid ?? 0;
  }

  /**
   * Sends the signal, waits for the process to exit, and returns the value of `exited`. After
   * STOP_TIMEOUT_MS, returns 'still running' and leaves the process alone.
   */
  async stop(signal: NodeJS.Signals = 'SIGTERM'): Promise<number | string> {
    this.child.kill(signal);
    const timeout = sleep(STOP_TIMEOUT_MS, 'still running', { ref: false });
    return Promise.race([this.exited, timeout]);
  }

  signal(signal: NodeJS.Signals): void {
    this.child.kill(signal);
  }

  /**
   * Polls until `isReady` returns true.
   * @throws Error with the program's output if the program exits first or the wait times out.
   */
  async waitUntil(
    isReady: () => boolean | Promise<boolean>,
    timeoutMs = START_TIMEOUT_MS,
  ): Promise<this> {
    let code: number | string | undefined;
    void this.exited.then((value) => (code = value));
    const check = async (): Promise<boolean> => {
      if (await isReady()) return true;
      if (code !== undefined) throw new Error(`the process exited with ${code}: ${this.stderr}`);
      return false;
    };
    const description = (): string => `the process is ready: ${this.stdout}${this.stderr}`;
    await pollUntil(check, { description, timeoutMs, intervalMs: 10 });
    return this;
  }
}

function spawnNode(dir: string, args: readonly string[], wrapper: readonly string[]): ChildProcess {
  const [command = '', ...commandArgs] = [...wrapper, process.execPath, ...args];
  return spawn(command, commandArgs, {
    cwd: dir,
    env: CHILD_ENV,
    stdio: ['ignore', 'pipe', 'pipe'],
  });
}

/**
 * Sends SIGSTOP and busy-waits, without a timeout, until all threads of the process have stopped.
 */
export function pauseProcess(pid: number): void {
  process.kill(pid, 'SIGSTOP');
  // Wait until every thread has stopped. Signals are asynchronous, so a thread could otherwise
  // still answer a request that the test expects to hang.
  while (!isStopped(pid));
}

/**
 * Returns whether every thread of the process is stopped (state T). A thread that exits during the
 * check counts as stopped.
 */
function isStopped(pid: number): boolean {
  const states = readdirSync(`/proc/${pid}/task`).map((thread) => {
    try {
      const stat = readFileSync(`/proc/${pid}/task/${thread}/stat`, 'latin1');
      // Read the state after the last closing parenthesis, because the command name before it may
      // itself contain parentheses and spaces.
      return stat.charAt(stat.lastIndexOf(')') + 2);
    } catch {
      return 'T'; // The thread has exited.
    }
  });
  return states.every((state) => state === 'T');
}
