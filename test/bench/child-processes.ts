// Starts and tracks the benchmark's child processes, so that the benchmark signals only processes
// that it started.
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';
import { setTimeout as sleep } from 'node:timers/promises';

import { buildSearchPath } from '../support/requirements.ts';

const MAX_OUTPUT_CHARS = 2 ** 22;
const STOP_TIMEOUT_MS = 15_000;

// Clear NODE_OPTIONS so that dmiod runs as it does for users. PATH includes sbin, for qemu-nbd.
const CHILD_ENV = {
  ...process.env,
  NODE_OPTIONS: '',
  PATH: buildSearchPath(process.env['PATH']).join(':'),
};

/**
 * A child process and the last MAX_OUTPUT_CHARS characters of its stdout and stderr. The
 * constructor starts the process in the working directory `dir`.
 */
export class BenchProcess {
  readonly name: string;
  stdout = '';
  stderr = '';
  /**
   * How the process ended: `exit N`, a signal name or a spawn error. Null while the process runs.
   */
  exitStatus: string | null = null;
  /** Resolves with `exitStatus`. Never rejects, even if the process could not be started. */
  readonly exited: Promise<string>;
  private readonly process: ChildProcess;

  constructor(argv: readonly string[], dir: string) {
    const [command = '', ...args] = argv;
    this.name = command;
    this.process = spawn(command, args, {
      cwd: dir,
      env: CHILD_ENV,
      stdio: ['ignore', 'pipe', 'pipe'],
    });
    this.process.stdout?.on('data', (data: Buffer) => {
      this.stdout = (this.stdout + data.toString()).slice(-MAX_OUTPUT_CHARS);
    });
    this.process.stderr?.on('data', (data: Buffer) => {
      this.stderr = (this.stderr + data.toString()).slice(-MAX_OUTPUT_CHARS);
    });
    this.exited = new Promise((resolve) => {
      const done = (status: string): void => resolve((this.exitStatus ??= status));
      this.process.on('error', (error) => done(error.message));
      this.process.on('close', (code, signal) => done(signal ?? `exit ${String(code)}`));
    });
  }

  /** The process ID, or 0 if the process could not be started. */
  get pid(): number {
    return this.process.pid ?? 0;
  }

  /** Sends the signal, unless the process has exited. */
  kill(signal: NodeJS.Signals): void {
    if (this.exitStatus === null) this.process.kill(signal);
  }

  /**
   * Sends SIGTERM and SIGCONT, then SIGKILL if the process is still running after STOP_TIMEOUT_MS.
   * Waits for the exit and returns the exit status.
   */
  async stop(): Promise<string> {
    this.kill('SIGTERM');
    // Also send SIGCONT, because a process that SIGSTOP has paused does not handle SIGTERM until it
    // continues.
    this.kill('SIGCONT');
    const timeout = sleep(STOP_TIMEOUT_MS, null, { ref: false });
    if ((await Promise.race([this.exited, timeout])) === null) this.kill('SIGKILL');
    return this.exited;
  }

  /**
   * Returns the last line of stderr that contains "error" (a stack trace may follow that line), or
   * else the last nonempty line. Uses stdout if stderr is empty, and returns "no output" if both
   * are empty.
   */
  lastErrorLine(): string {
    const text = this.stderr.trim() === '' ? this.stdout : this.stderr;
    const lines = text.split('\n').map((line) => line.trim());
    const nonEmpty = lines.filter((line) => line !== '');
    return nonEmpty.findLast((line) => /error/i.test(line)) ?? nonEmpty.at(-1) ?? 'no output';
  }
}

/** All running children of one benchmark run. This is not a POSIX process group. */
export class ProcessGroup {
  private readonly running = new Set<BenchProcess>();
  private isClosed = false;

  /**
   * Starts a program in `dir`.
   * @throws Error if `stopAll` has been called.
   */
  start(argv: readonly string[], dir: string): BenchProcess {
    if (this.isClosed) throw new Error('the benchmark is shutting down');
    const child = new BenchProcess(argv, dir);
    this.running.add(child);
    void child.exited.then(() => this.running.delete(child));
    return child;
  }

  /**
   * Runs a program to completion and returns its stdout.
   * @throws Error if the program fails or times out.
   */
  run(argv: readonly string[], dir: string, timeoutMs: number): Promise<string> {
    return this.waitForOutput(this.start(argv, dir), timeoutMs);
  }

  /**
   * Waits for the child to exit and returns its stdout.
   * @throws Error if the child fails or times out. A child that times out is stopped first.
   */
  async waitForOutput(child: BenchProcess, timeoutMs: number): Promise<string> {
    const isTimedOut = await Promise.race([
      child.exited.then(() => false),
      sleep(timeoutMs, true, { ref: false }),
    ]);
    if (isTimedOut) await child.stop();
    if (isTimedOut) throw new Error(`${child.name} did not exit within ${timeoutMs} ms`);
    if (child.exitStatus === 'exit 0') return child.stdout;
    throw new Error(`${child.name}: ${child.exitStatus ?? ''}: ${child.lastErrorLine()}`);
  }

  /**
   * Stops all children and makes later calls of `start` throw, so that an interrupted measurement
   * cannot leave a process behind.
   */
  async stopAll(): Promise<void> {
    this.isClosed = true;
    await Promise.all([...this.running].map((child) => child.stop()));
  }
}
