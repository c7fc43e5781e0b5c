/** [hooks]: a program of the operator for each event, one after the other, devices in turn. The event is its stdin. */
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';
import type { Log } from '../../core/base/ports.ts';
import type { EventStatus } from '../../core/control/status.ts';
import type { Config } from '../config/schema.ts';
import { reasonOf } from '../os/system-error.ts';

/** Events of a device that wait behind a slow program; more are dropped, with a word in the log. */
const MAX_WAITING = 256;
const TIMEOUT_SECONDS = 30;
const WORDS_LENGTH = 500;
/** Its last words may come behind the end of a program that has failed; who has its stderr from it keeps that open. */
const LAST_WORDS_MS = 1000;
/** What the shell calls itself when it cannot start a program. */
const SHELL = 'dmiod';

export type HooksConfig = NonNullable<Config['hooks']>;

export class Hooks {
  private config: HooksConfig | undefined;
  private readonly log: Log;
  /** By device; whose turn is next comes first. */
  private readonly waiting = new Map<string, EventStatus[]>();
  private running = false;

  constructor(config: HooksConfig | undefined, log: Log) {
    this.config = config;
    this.log = log;
  }

  /** Another config file: for events that come from now on. */
  set(config: HooksConfig | undefined): void {
    this.config = config;
  }

  fire(event: EventStatus): void {
    const { config } = this;
    if (config === undefined) return;
    const kinds: readonly string[] | undefined = config.events;
    if (kinds !== undefined && !kinds.includes(event.kind)) return;
    const ofDevice = this.waiting.get(event.device) ?? [];
    if (ofDevice.length >= MAX_WAITING) {
      this.log.error(
        { event: event.kind, device: event.device },
        'skipping the hook for this event: too many hooks are queued',
      );
      return;
    }
    this.waiting.set(event.device, [...ofDevice, event]);
    if (!this.running) void this.work();
  }

  private async work(): Promise<void> {
    this.running = true;
    for (let event = this.next(); event !== undefined; event = this.next()) {
      if (this.config !== undefined) await this.runOne(this.config, event);
    }
    this.running = false;
  }

  /** Of each device in turn: one that has much to say delays no other. */
  private next(): EventStatus | undefined {
    const [turn] = this.waiting;
    if (turn === undefined) return undefined;
    const [device, [first, ...rest]] = turn;
    this.waiting.delete(device);
    if (rest.length > 0) this.waiting.set(device, rest);
    return first;
  }

  private async runOne(config: HooksConfig, event: EventStatus): Promise<void> {
    const { why, words } = await run(config, event).catch((error: unknown) => {
      return { why: reasonOf(error), words: '' };
    });
    if (why === '') return;
    const [program = ''] = config.run;
    this.log.warn({ program, event: event.kind, why, words }, 'hook failed');
  }
}

interface Ended {
  /** Empty: it went well. */
  readonly why: string;
  /** Its last ones on stderr. */
  readonly words: string;
}

/** Rejected where `spawn` throws: which errors it throws, and which it tells by an event, is its own affair. */
function run(
  { run: [program = '', ...args], timeout }: HooksConfig,
  event: EventStatus,
): Promise<Ended> {
  const limitMs = (timeout ?? TIMEOUT_SECONDS) * 1000;
  return new Promise((ended) => {
    // Node stands still until the program is loaded, and its storage may hang: the shell's, which is loaded, does not.
    const command = ['-c', 'exec "$@"', SHELL, program, ...args];
    // A group of its own: what it has started ends with it. Without descriptors left it has no streams.
    const child: ChildProcess = spawn('/bin/sh', command, {
      stdio: ['pipe', 'ignore', 'pipe'],
      detached: true,
      env: { ...process.env, DMIOD_EVENT: event.kind, DMIOD_DEVICE: event.device },
    });
    let timer = setTimeout(() => killGroup(child.pid), limitMs);
    let words = '';
    const done = (why: string, exitCode: number | null = null): void => {
      clearTimeout(timer);
      child.stderr?.destroy();
      ended(withCause(why, words, exitCode));
    };
    child.on('error', (error) => done(error.message));
    child.on('exit', (code, signal) => {
      if (code === 0) {
        done('');
        return;
      }
      const why = signal ?? `exit code ${String(code)}`;
      clearTimeout(timer);
      timer = setTimeout(() => done(why, code), LAST_WORDS_MS);
      child.on('close', () => done(why, code));
    });
    child.stderr?.on('data', (text: Buffer) => {
      words = (words + text.toString()).slice(-WORDS_LENGTH);
    });
    // A program that does not read is welcome.
    child.stdin?.on('error', () => undefined);
    child.stdin?.end(`${JSON.stringify(event)}\n`);
  });
}

/** The shell's complaint, `dmiod: 1: exec: /no/such/hook: not found`, is why. */
function withCause(why: string, words: string, exitCode: number | null): Ended {
  const isShell = (exitCode === 126 || exitCode === 127) && words.startsWith(`${SHELL}: `);
  if (!isShell) return { why, words };
  const reason = words.slice(words.lastIndexOf(': ') + 2).trim();
  return { why: `cannot be started: ${reason}`, words: '' };
}

function killGroup(pid: number | undefined): void {
  if (pid === undefined) return;
  try {
    process.kill(-pid, 'SIGKILL');
  } catch {
    // It has ended meanwhile.
  }
}
