/**
 * Runs the program from the `[hooks]` section of the config file for each device event, such as the
 * failure of a mirror leg.
 *
 * The program receives the event as JSON on stdin, and the event's kind and device in the
 * environment variables DMIOD_EVENT and DMIOD_DEVICE. One instance runs at a time. Each device has
 * its own queue of events, and the queues are served round-robin.
 */
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';
import type { Log } from '../../core/base/ports.ts';
import type { EventStatus } from '../../core/control/status.ts';
import type { EventKind } from '../log/message-ids.ts';
import { describeError } from '../os/system-error.ts';

/** The limit on queued events per device. Further events are logged and dropped. */
const MAX_QUEUED_EVENTS = 256;
const TIMEOUT_SECONDS = 30;
const STDERR_TAIL_LENGTH = 500;
/**
 * The time to wait for the remaining stderr output after a program has failed. The wait is limited
 * because a child of the program may keep the pipe open.
 */
const STDERR_GRACE_MS = 1000;
/** The shell's $0, which prefixes the error message if the shell cannot start the program. */
const SHELL_ARGV0 = 'dmiod';

/** The `[hooks]` section of the configuration file. */
export interface HooksConfig {
  /** The absolute path of the program, followed by its arguments. */
  readonly run: readonly string[];
  /** The events that trigger the program. The default is all events. */
  readonly events?: readonly EventKind[] | undefined;
  /** The time limit for one run, in seconds. The default is `TIMEOUT_SECONDS`. */
  readonly timeout?: number | undefined;
}

/**
 * Queues device events and runs the hook program for each. Does nothing without a configuration.
 */
export class HookRunner {
  private config: HooksConfig | undefined;
  private readonly log: Log;
  /** The pending events of each device. The first entry of the map is served next. */
  private readonly queuesByDevice = new Map<string, EventStatus[]>();
  private isRunning = false;

  constructor(config: HooksConfig | undefined, log: Log) {
    this.config = config;
    this.log = log;
  }

  /**
   * Replaces the configuration after a reload. Events that are already queued run the new program,
   * or are discarded if `config` is undefined.
   */
  setConfig(config: HooksConfig | undefined): void {
    this.config = config;
  }

  /**
   * Queues a run of the program if the configuration selects this kind of event. Does not wait for
   * the run. If the device's queue is full, logs an error and drops the event.
   */
  fire(event: EventStatus): void {
    const { config } = this;
    if (config === undefined) return;
    const kinds: readonly string[] | undefined = config.events;
    if (kinds !== undefined && !kinds.includes(event.kind)) return;
    const queue = this.queuesByDevice.get(event.device) ?? [];
    if (queue.length >= MAX_QUEUED_EVENTS) {
      this.log.error(
        { event: event.kind, device: event.device },
        'skipping the hook for this event: too many hooks are queued',
      );
      return;
    }
    this.queuesByDevice.set(event.device, [...queue, event]);
    if (!this.isRunning) void this.drainQueues();
  }

  /** Runs the program for each queued event, one at a time, until all queues are empty. */
  private async drainQueues(): Promise<void> {
    this.isRunning = true;
    for (let event = this.dequeue(); event !== undefined; event = this.dequeue()) {
      if (this.config !== undefined) await this.runHook(this.config, event);
    }
    this.isRunning = false;
  }

  /**
   * Returns the next event and moves its device to the back, so that a device with many events
   * cannot starve the others.
   */
  private dequeue(): EventStatus | undefined {
    const [entry] = this.queuesByDevice;
    if (entry === undefined) return undefined;
    const [device, [first, ...rest]] = entry;
    this.queuesByDevice.delete(device);
    if (rest.length > 0) this.queuesByDevice.set(device, rest);
    return first;
  }

  /**
   * Runs the program for one event. A failure is logged as a warning, and is neither thrown nor
   * retried.
   */
  private async runHook(config: HooksConfig, event: EventStatus): Promise<void> {
    const { failure, stderr: stderrTail } = await spawnHook(config, event).catch(
      (error: unknown) => {
        return { failure: describeError(error), stderr: '' };
      },
    );
    if (failure === '') return;
    const [program = ''] = config.run;
    this.log.warn({ program, event: event.kind, why: failure, words: stderrTail }, 'hook failed');
  }
}

interface HookResult {
  /** The reason for the failure, or the empty string on success. */
  readonly failure: string;
  /** The end of the program's stderr output. */
  readonly stderr: string;
}

/**
 * Runs the program for one event and resolves with the result. The program's standard output is
 * discarded, and its process group is killed after the timeout. Node.js reports some spawn errors
 * by throwing and others through an `error` event, so the caller must handle both a rejected
 * promise and a result with a `failure`.
 */
function spawnHook(
  { run: [program = '', ...args], timeout }: HooksConfig,
  event: EventStatus,
): Promise<HookResult> {
  const timeoutMs = (timeout ?? TIMEOUT_SECONDS) * 1000;
  return new Promise((resolve) => {
    // spawn blocks the event loop until exec completes, and the program may be on storage that
    // hangs. Starting the program through /bin/sh, which is normally cached, moves that wait to the
    // child.
    const command = ['-c', 'exec "$@"', SHELL_ARGV0, program, ...args];
    // `detached` creates a process group, so that the timeout also kills the program's children.
    // The streams are missing if the daemon has run out of file descriptors.
    const child: ChildProcess = spawn('/bin/sh', command, {
      stdio: ['pipe', 'ignore', 'pipe'],
      detached: true,
      env: { ...process.env, DMIOD_EVENT: event.kind, DMIOD_DEVICE: event.device },
    });
    let timer = setTimeout(() => killGroup(child.pid), timeoutMs);
    let stderrTail = '';
    const done = (failure: string, exitCode: number | null = null): void => {
      clearTimeout(timer);
      child.stderr?.destroy();
      resolve(toHookResult(failure, stderrTail, exitCode));
    };
    child.on('error', (error) => done(error.message));
    child.on('exit', (code, signal) => {
      if (code === 0) {
        done('');
        return;
      }
      const failure = signal ?? `exit code ${String(code)}`;
      clearTimeout(timer);
      timer = setTimeout(() => done(failure, code), STDERR_GRACE_MS);
      child.on('close', () => done(failure, code));
    });
    child.stderr?.on('data', (text: Buffer) => {
      stderrTail = (stderrTail + text.toString()).slice(-STDERR_TAIL_LENGTH);
    });
    // Ignore EPIPE, because the program does not have to read the event.
    child.stdin?.on('error', () => undefined);
    child.stdin?.end(`${JSON.stringify(event)}\n`);
  });
}

/**
 * Builds the result of a run. If the shell could not start the program (exit code 126 or 127), a
 * message such as `dmiod: 1: exec: /no/such/hook: not found` becomes the failure reason "cannot be
 * started: not found". Otherwise, `failure` and `stderrTail` are returned unchanged.
 */
function toHookResult(failure: string, stderrTail: string, exitCode: number | null): HookResult {
  const isShellError =
    (exitCode === 126 || exitCode === 127) && stderrTail.startsWith(`${SHELL_ARGV0}: `);
  if (!isShellError) return { failure, stderr: stderrTail };
  const reason = stderrTail.slice(stderrTail.lastIndexOf(': ') + 2).trim();
  return { failure: `cannot be started: ${reason}`, stderr: '' };
}

/**
 * Sends SIGKILL to the process group of `pid`, and ignores errors. Does nothing if `pid` is
 * undefined.
 */
function killGroup(pid: number | undefined): void {
  if (pid === undefined) return;
  try {
    process.kill(-pid, 'SIGKILL');
  } catch {
    // Ignore the error, which means that the process group has already exited.
  }
}
