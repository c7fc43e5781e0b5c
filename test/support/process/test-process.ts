// A program that runs until it is stopped, and where ours are.
import { spawn, type ChildProcess } from 'node:child_process';
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { ROOT } from '../root.ts';
import { pollUntil } from '../util/poll.ts';
import { CHILD_ENV } from './run.ts';

export const DMIO = join(ROOT, 'dist/bin/dmio.js');
export const DMIOD = join(ROOT, 'dist/bin/dmiod.js');

/** Against what never comes, not a measure of speed: machines may have other work. */
const START_TIMEOUT_MS = 60_000;
const STOP_TIMEOUT_MS = 60_000;

/** A Node program of ours, started with `args` in `folder`. */
export class TestProcess {
  stdout = '';
  stderr = '';
  readonly exited: Promise<number | string>;
  private readonly child: ChildProcess;

  /** `before`: a program that becomes ours, as `ip netns exec NAME` does. `child`: it has been started. */
  constructor(
    dir: string,
    args: readonly string[],
    wrapper: readonly string[] = [],
    child: ChildProcess = spawnNode(dir, args, wrapper),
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

  /** Sends the signal and waits for the end: its exit code, or the signal that ended it. */
  async stop(signal: NodeJS.Signals = 'SIGTERM'): Promise<number | string> {
    this.child.kill(signal);
    const timeout = sleep(STOP_TIMEOUT_MS, 'still running', { ref: false });
    return Promise.race([this.exited, timeout]);
  }

  signal(signal: NodeJS.Signals): void {
    this.child.kill(signal);
  }

  /** Waits until `isReady`; an early end or too long a wait is the caller's failure. */
  async waitUntil(isReady: () => boolean, timeoutMs = START_TIMEOUT_MS): Promise<this> {
    let code: number | string | undefined;
    void this.exited.then((value) => (code = value));
    const check = (): boolean => {
      if (isReady()) return true;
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

/** SIGSTOP, and back when all its threads stand still. */
export function pauseProcess(pid: number): void {
  process.kill(pid, 'SIGSTOP');
  // A thread on another CPU may still answer one request, and a "not supported" would hold for all later ones.
  while (!isStopped(pid));
}

function isStopped(pid: number): boolean {
  const states = readdirSync(`/proc/${pid}/task`).map((thread) => {
    try {
      const stat = readFileSync(`/proc/${pid}/task/${thread}/stat`, 'latin1');
      // The name before the state may have brackets and blanks itself.
      return stat.charAt(stat.lastIndexOf(')') + 2);
    } catch {
      return 'T'; // It has ended meanwhile.
    }
  });
  return states.every((state) => state === 'T');
}
