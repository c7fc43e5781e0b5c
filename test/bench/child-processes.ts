// Programs the benchmark starts, and the only ones it ever ends: each by its pid, each from this list.
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';
import { setTimeout as sleep } from 'node:timers/promises';

import { buildSearchPath } from '../support/requirements.ts';

const MAX_OUTPUT_CHARS = 2 ** 22;
const STOP_TIMEOUT_MS = 15_000;

// The benchmark measures the program as its users start it, and finds qemu-nbd in sbin too.
const CHILD_ENV = {
  ...process.env,
  NODE_OPTIONS: '',
  PATH: buildSearchPath(process.env['PATH']).join(':'),
};

export class BenchProcess {
  readonly name: string;
  stdout = '';
  stderr = '';
  /** What ended it, or null while it runs. */
  exitStatus: string | null = null;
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

  get pid(): number {
    return this.process.pid ?? 0;
  }

  kill(signal: NodeJS.Signals): void {
    if (this.exitStatus === null) this.process.kill(signal);
  }

  /** Asks it to end, and after a while no longer asks. Returns what ended it. */
  async stop(): Promise<string> {
    this.kill('SIGTERM');
    // One that is stopped would not hear it.
    this.kill('SIGCONT');
    const timeout = sleep(STOP_TIMEOUT_MS, null, { ref: false });
    if ((await Promise.race([this.exited, timeout])) === null) this.kill('SIGKILL');
    return this.exited;
  }

  /** One line of what it said: the last that names an error (a stack may follow it), else the last. */
  lastErrorLine(): string {
    const text = this.stderr.trim() === '' ? this.stdout : this.stderr;
    const lines = text.split('\n').map((line) => line.trim());
    const nonEmpty = lines.filter((line) => line !== '');
    return nonEmpty.findLast((line) => /error/i.test(line)) ?? nonEmpty.at(-1) ?? 'it said nothing';
  }
}

export class ProcessGroup {
  private readonly running = new Set<BenchProcess>();
  private isClosed = false;

  /** @throws after `stopAll` */
  start(argv: readonly string[], dir: string): BenchProcess {
    if (this.isClosed) throw new Error('the benchmark is ending');
    const child = new BenchProcess(argv, dir);
    this.running.add(child);
    void child.exited.then(() => this.running.delete(child));
    return child;
  }

  /** Runs a program to its end. @throws when it fails or takes too long */
  run(argv: readonly string[], dir: string, timeoutMs: number): Promise<string> {
    return this.waitForOutput(this.start(argv, dir), timeoutMs);
  }

  /** What it has said. @throws as `run` */
  async waitForOutput(child: BenchProcess, timeoutMs: number): Promise<string> {
    const isTimedOut = await Promise.race([
      child.exited.then(() => false),
      sleep(timeoutMs, true, { ref: false }),
    ]);
    if (isTimedOut) await child.stop();
    if (isTimedOut) throw new Error(`${child.name} did not end within ${timeoutMs} ms`);
    if (child.exitStatus === 'exit 0') return child.stdout;
    throw new Error(`${child.name}: ${child.exitStatus ?? ''}: ${child.lastErrorLine()}`);
  }

  /** Ends everything, for good: what a turn would still start is refused. */
  async stopAll(): Promise<void> {
    this.isClosed = true;
    await Promise.all([...this.running].map((child) => child.stop()));
  }
}
