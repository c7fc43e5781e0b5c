// One daemon under test, across its crashes and restarts.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { ControlError } from '../../core/control/error.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import { fromReplyError, type ReplyError } from '../../core/control/reply.ts';
import { runAsync } from '../support/process/run.ts';
import { TestProcess } from '../support/process/test-process.ts';

export class Host {
  readonly name: string;
  readonly nbdSocket: string;
  /** The number of times that the daemon has been stopped or killed. */
  stops = 0;
  /** True from the moment that the test stops the daemon until all its devices have started. */
  isDown = true;
  private readonly dir: string;
  private readonly programs: string;
  private readonly controlSocket: string;
  private daemon: TestProcess | undefined;
  private earlierLog = '';

  /** @param programs the directory with dmiod.js and dmio.js */
  constructor(name: string, dir: string, programs: string) {
    this.name = name;
    this.dir = dir;
    this.programs = programs;
    this.controlSocket = join(dir, `${name}.control`);
    this.nbdSocket = join(dir, `${name}.nbd`);
  }

  get log(): string {
    return this.earlierLog + (this.daemon?.stderr ?? '');
  }

  /** The devices that the stopped daemon has reported as not flushed. */
  get unflushedDevices(): readonly string[] {
    const report = /"devices":"([^"]*)","msg":"stopped, but/.exec(this.daemon?.stderr ?? '');
    return report?.[1]?.split(' ') ?? [];
  }

  async start(): Promise<void> {
    const config = join(this.dir, `${this.name}.toml`);
    writeFileSync(config, 're-add-delay = 0.1\n');
    const args = [join(this.programs, 'dmiod.js'), '--config', config];
    args.push('--control', this.controlSocket, '--listen', `unix:${this.nbdSocket}`);
    args.push('--state-dir', join(this.dir, 'state', this.name));
    this.earlierLog = this.log;
    const daemon = new TestProcess(this.dir, args, ['setpriv', '--pdeathsig', 'KILL']);
    this.daemon = daemon;
    await daemon.waitUntil(() => daemon.stderr.includes('"msg":"ready"'), Infinity);
    await daemon.waitUntil(async () => {
      const { devices } = await this.call('ls', {});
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

  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    return call(this.controlSocket, command, args);
  }

  /**
   * Runs `dmio --json` and returns its result.
   * @throws ControlError if the command fails
   */
  async dmio(...args: readonly string[]): Promise<unknown> {
    const options = [join(this.programs, 'dmio.js'), '--control', this.controlSocket, '--json'];
    const { code, stdout, stderr } = await runAsync(
      this.dir,
      process.execPath,
      ...options,
      ...args,
    );
    if (code === 0) return JSON.parse(stdout);
    const line = stderr.split('\n').find((text) => text.startsWith('{"error"'));
    if (line === undefined) throw new ControlError('internal', `exit code ${code}: ${stderr}`);
    throw fromReplyError((JSON.parse(line) as { error: ReplyError }).error);
  }

  getUri(exportName: string): string {
    return `nbd+unix:///${exportName}?socket=${this.nbdSocket}&timeout=600`;
  }
}
