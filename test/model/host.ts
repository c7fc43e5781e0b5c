// One daemon under test, across its crashes and restarts.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call, ControlConnection } from '../../cli/client/connection.ts';
import { ControlError } from '../../core/control/error.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/commands.ts';
import { fromReplyError, type ReplyError } from '../../core/control/reply.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { formatPeersSection } from '../support/process/peers.ts';
import { TestProcess } from '../support/process/test-process.ts';
import { ROOT } from '../support/root.ts';
import type { Setup } from './setup.ts';
import { Violation } from './violation.ts';

/** Makes a process die with the test, and takes its environment variables. */
const WRAPPER = ['setpriv', '--pdeathsig', 'KILL', 'env'];

/** The causes of a failed device that has no I/O thread, or has not loaded its store. */
export const NOT_RUNNING: readonly unknown[] = [
  'start-failed',
  'data-plane-died',
  'snapshot-store-unusable',
];

export const KILLED = 'dmio was killed';

export interface HostOptions extends Setup {
  readonly dir: string;
  /** The directory with dmiod.js and dmio.js. */
  readonly programs: string;
  /** Variables for both programs, each as NAME=VALUE. */
  readonly environment: readonly string[];
}

export class Host {
  readonly name: string;
  readonly nbdSocket: string;
  readonly stateDir: string;
  /** The number of times that the daemon or its I/O threads have been stopped or killed. */
  stops = 0;
  /** True from the moment that the test stops the daemon until all its devices have started. */
  isDown = true;
  /** True if the test has crashed the I/O threads of the running daemon. */
  hasLostThreads = false;
  /** A connection for the queries after each step. */
  readonly queries: ControlConnection;
  /** The running `dmio` processes. */
  readonly programs = new Set<TestProcess>();
  private readonly options: HostOptions;
  private readonly controlSocket: string;
  /** A loopback address that no other run uses, so that the port is free after each restart. */
  private readonly address: string;
  private daemon: TestProcess | undefined;
  private earlierLog = '';

  constructor(name: 'a' | 'b', options: HostOptions) {
    const { pid } = process;
    this.name = name;
    this.options = options;
    this.controlSocket = join(options.dir, `${name}.control`);
    this.nbdSocket = join(options.dir, `${name}.nbd`);
    this.stateDir = join(options.dir, 'state', name);
    this.address = `127.${1 + (pid % 250)}.${(pid >> 8) % 250}.${name === 'a' ? 1 : 2}`;
    this.queries = new ControlConnection(this.controlSocket);
  }

  get pid(): number | undefined {
    return this.daemon?.pid;
  }

  get log(): string {
    return this.earlierLog + (this.daemon?.stderr ?? '');
  }

  /** The devices that the stopped daemon has reported as not flushed. */
  get unflushedDevices(): readonly string[] {
    const report = /"devices":"([^"]*)","msg":"stopped, but/.exec(this.daemon?.stderr ?? '');
    return report?.[1]?.split(' ') ?? [];
  }

  /** @throws Error if the daemon exits before its devices have started */
  async start(): Promise<void> {
    const { dir, programs, engine, hasTls, environment } = this.options;
    const config = join(dir, `${this.name}.toml`);
    const tls = `allow = ["uid:0", "psk:pair"]\n[tls]\nmode = "required"\npsk-file = "${dir}/keys"\nplain-unix = true\n`;
    writeFileSync(config, `re-add-delay = 0.1\n${hasTls ? tls : ''}${formatPeersSection(dir)}`);
    const args = ['--import', join(ROOT, 'dist/test/support/process/break-threads.js')];
    args.push(join(programs, 'dmiod.js'), '--config', config, '--engine', engine);
    args.push('--control', this.controlSocket, '--state-dir', this.stateDir);
    args.push('--host-name', this.name, '--listen', `unix:${this.nbdSocket}`);
    if (hasTls) args.push('--listen', `tcp:${this.address}:10809`);
    // These variables are the result of the daemon's re-exec, which would cost a second start of Node.
    const afterExec = ['DMIOD_IO_FLUSHER=0', 'UV_THREADPOOL_SIZE=128'];
    this.earlierLog = this.log;
    const daemon = new TestProcess(dir, args, [...WRAPPER, ...environment, ...afterExec]);
    this.daemon = daemon;
    this.hasLostThreads = false;
    await daemon.waitUntil(() => daemon.stderr.includes('"msg":"ready"'), Infinity);
    await daemon.waitUntil(async () => {
      const { devices } = await this.queries.call('ls', {});
      return devices.every(({ state }) => state !== 'starting');
    }, Infinity);
    this.isDown = false;
  }

  /** Sends the signal at once, and resolves to the exit code or the name of the fatal signal. */
  async stop(signal: 'SIGKILL' | 'SIGTERM'): Promise<number | string | undefined> {
    this.isDown = true;
    this.stops += 1;
    this.daemon?.signal(signal);
    return this.daemon?.exited;
  }

  /** Crashes all I/O threads, and resolves when the daemon has restarted their devices. */
  async crashThreads(): Promise<void> {
    const count = (): number => this.log.split('"device-failed"').length;
    const before = count();
    this.stops += 1;
    this.hasLostThreads = true;
    this.isDown = true;
    this.daemon?.signal('SIGUSR2');
    await this.daemon?.waitUntil(async () => {
      if (count() === before) return false;
      const { devices } = await this.queries.call('status', { waitForStart: true });
      return devices.every(({ cause }) => !NOT_RUNNING.includes(cause?.code));
    }, Infinity);
    this.isDown = false;
  }

  /** Lets the mirrors that wait for a lost leg continue, as an operator would. */
  async confirmFencing(isSelected = (_: DeviceStatus) => true): Promise<void> {
    const { devices } = await this.queries.call('status', {});
    for (const { name } of devices.filter(
      (one) => one.role !== 'forward' && one.waitsFor.length > 0 && isSelected(one),
    )) {
      // The leg may have returned meanwhile. The clients would reveal a device that stays suspended.
      await this.call('confirm-fenced', { name }).catch(() => undefined);
    }
  }

  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    return call(this.controlSocket, command, args);
  }

  /**
   * Runs `dmio --json` and returns its result.
   * @throws ControlError if the command fails, with the code `unreachable` if it was killed
   */
  async dmio(...args: readonly string[]): Promise<unknown> {
    const { dir, programs, environment } = this.options;
    const command = [join(programs, 'dmio.js'), '--control', this.controlSocket, '--json', ...args];
    const program = new TestProcess(dir, command, [...WRAPPER, ...environment]);
    this.programs.add(program);
    const code = await program.exited.finally(() => this.programs.delete(program));
    const { stdout, stderr } = program;
    if (code === 0) return JSON.parse(stdout);
    if (code === 'SIGKILL') throw new ControlError('unreachable', KILLED);
    const line = stderr.split('\n').find((text) => text.startsWith('{"error"'));
    if (line === undefined) throw new Violation(`dmio has exited with ${code}: ${stderr}`);
    throw fromReplyError((JSON.parse(line) as { error: ReplyError }).error);
  }

  /** Returns the URI at which the other host reaches an export. */
  getUri(exportName: string): string {
    const { hasTls, dir } = this.options;
    if (!hasTls) return this.getLocalUri(exportName);
    return `nbds://pair@${this.address}/${exportName}?tls-psk-file=${dir}/keys&timeout=600`;
  }

  getLocalUri(exportName: string): string {
    return `nbd+unix:///${exportName}?socket=${this.nbdSocket}&timeout=600`;
  }
}
