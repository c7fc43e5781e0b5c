/** [hooks]: a program of the operator for each event, one after the other, devices in turn. The event is its stdin. */
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';
import type { Log } from '../../core/base/ports.ts';
import type { EventStatus } from '../../core/control/status.ts';
import type { EventKind } from '../log/message-ids.ts';
import { describeError } from '../os/system-error.ts';

/** Events of a device that wait behind a slow program; more are dropped, with a word in the log. */
const MAX_QUEUED_EVENTS = 256;
const TIMEOUT_SECONDS = 30;
const STDERR_TAIL_LENGTH = 500;
/** Its last words may come behind the end of a program that has failed; who has its stderr from it keeps that open. */
const STDERR_GRACE_MS = 1000;
/** What the shell calls itself when it cannot start a program. */
const SHELL_ARGV0 = 'dmiod';

/** The `[hooks]` section of the configuration file. */
export interface HooksConfig {
  /** The absolute path of the program, followed by its arguments. */
  readonly run: readonly string[];
  /** The events that trigger the program. The default is all events. */
  readonly events?: readonly EventKind[] | undefined;
  /** The time limit for one run, in seconds. */
  readonly timeout?: number | undefined;
}

export class HookRunner {
  private config: HooksConfig | undefined;
  private readonly log: Log;
  /** By device; whose turn is next comes first. */
  private readonly queuesByDevice = new Map<string, EventStatus[]>();
  private isRunning = false;

  constructor(config: HooksConfig | undefined, log: Log) {
    this.config = config;
    this.log = log;
  }

  /** Another config file: for events that come from now on. */
  setConfig(config: HooksConfig | undefined): void {
    this.config = config;
  }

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

  private async drainQueues(): Promise<void> {
    this.isRunning = true;
    for (let event = this.dequeue(); event !== undefined; event = this.dequeue()) {
      if (this.config !== undefined) await this.runHook(this.config, event);
    }
    this.isRunning = false;
  }

  /** Of each device in turn: one that has much to say delays no other. */
  private dequeue(): EventStatus | undefined {
    const [entry] = this.queuesByDevice;
    if (entry === undefined) return undefined;
    const [device, [first, ...rest]] = entry;
    this.queuesByDevice.delete(device);
    if (rest.length > 0) this.queuesByDevice.set(device, rest);
    return first;
  }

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
  /** Empty: it went well. */
  readonly failure: string;
  /** Its last ones on stderr. */
  readonly stderr: string;
}

/** Rejected where `spawn` throws: which errors it throws, and which it tells by an event, is its own affair. */
function spawnHook(
  { run: [program = '', ...args], timeout }: HooksConfig,
  event: EventStatus,
): Promise<HookResult> {
  const timeoutMs = (timeout ?? TIMEOUT_SECONDS) * 1000;
  return new Promise((resolve) => {
    // Node stands still until the program is loaded, and its storage may hang: the shell's, which is loaded, does not.
    const command = ['-c', 'exec "$@"', SHELL_ARGV0, program, ...args];
    // A group of its own: what it has started ends with it. Without descriptors left it has no streams.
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
    // A program that does not read is welcome.
    child.stdin?.on('error', () => undefined);
    child.stdin?.end(`${JSON.stringify(event)}\n`);
  });
}

/** The shell's complaint, `dmiod: 1: exec: /no/such/hook: not found`, is why. */
function toHookResult(failure: string, stderrTail: string, exitCode: number | null): HookResult {
  const isShellError =
    (exitCode === 126 || exitCode === 127) && stderrTail.startsWith(`${SHELL_ARGV0}: `);
  if (!isShellError) return { failure, stderr: stderrTail };
  const reason = stderrTail.slice(stderrTail.lastIndexOf(': ') + 2).trim();
  return { failure: `cannot be started: ${reason}`, stderr: '' };
}

function killGroup(pid: number | undefined): void {
  if (pid === undefined) return;
  try {
    process.kill(-pid, 'SIGKILL');
  } catch {
    // It has ended meanwhile.
  }
}
