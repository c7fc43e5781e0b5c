// A booted QEMU guest that writes to ext4 and verifies its data (init.c). This module does not depend on Jest.
import { spawn, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { existsSync } from 'node:fs';
import { connect } from 'node:net';
import { join } from 'node:path';
import { createInterface } from 'node:readline';

import { CHILD_ENV } from '../../support/process/run.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { GuestConsole } from './console.ts';

let processCount = 0;

/** One QEMU process. A migration continues the guest in a new `QemuGuest`. The caller must call `kill` on each. */
export class QemuGuest {
  readonly console: GuestConsole;
  private readonly dir: string;
  /** The start of the paths of this process's files. */
  private readonly prefix: string;
  private readonly child: ChildProcess;
  private readonly exited: Promise<unknown>;
  private stderr = '';
  private hasExited = false;

  private constructor(dir: string, wrapper: readonly string[], args: readonly string[]) {
    processCount += 1;
    this.dir = dir;
    this.prefix = join(dir, `qemu-${processCount}`);
    this.console = new GuestConsole(`${this.prefix}.log`, () => this.checkRunning());
    const machine = [
      '-accel',
      'tcg',
      '-m',
      '128M',
      '-nodefaults',
      '-display',
      'none',
      '-no-reboot',
    ];
    const channels = [
      '-serial',
      `file:${this.prefix}.log`,
      '-qmp',
      `unix:${this.prefix}.qmp,server=on,wait=off`,
    ];
    // setpriv makes QEMU exit with the test, even if the test is killed.
    const command = [
      '--pdeathsig',
      'KILL',
      ...wrapper,
      'qemu-system-x86_64',
      ...machine,
      ...channels,
      ...args,
    ];
    this.child = spawn('setpriv', command, { env: CHILD_ENV, stdio: ['ignore', 'ignore', 'pipe'] });
    this.child.stderr?.on('data', (data: Buffer) => (this.stderr += data.toString()));
    this.exited = once(this.child, 'close').then(() => (this.hasExited = true));
  }

  /**
   * Starts QEMU, and resolves when QEMU has opened its disk. The guest then takes some seconds to boot.
   * @param diskArgs QEMU's arguments for the virtio disk to boot from, which `installGuest` has prepared
   * @param wrapper a command that runs QEMU on a simulated host. QEMU then ends with that host instead of `kill`.
   * @throws Error with QEMU's message if QEMU exits
   */
  static async start(
    dir: string,
    diskArgs: readonly string[],
    wrapper: readonly string[] = [],
  ): Promise<QemuGuest> {
    const guest = new QemuGuest(dir, wrapper, diskArgs);
    await pollUntil(async () => {
      guest.checkRunning();
      return (
        existsSync(`${guest.prefix}.qmp`) && (await guest.getStatus().catch(() => null)) !== null
      );
    });
    return guest;
  }

  /** Returns QEMU's run state, such as `running`, or `io-error` if an error has paused the guest. */
  async getStatus(): Promise<string> {
    return ((await this.execute('query-status')) as { status: string }).status;
  }

  /**
   * Migrates the running guest to a new QEMU process that opens the disk with `diskArgs`, and ends this process.
   * @throws Error if the migration fails, in which case the guest continues here
   */
  async migrate(diskArgs: readonly string[]): Promise<QemuGuest> {
    const destination = await this.startMigration(diskArgs, 2 ** 30);
    const isSent = (await this.waitForMigration()) === 'completed';
    // The destination notices only at the very end that its disk is read-only, and then does not start the guest.
    if (isSent) await destination.waitForMigration();
    if (isSent && (await destination.getStatus()) === 'running') {
      await this.kill();
      return destination;
    }
    await destination.kill();
    await this.execute('cont');
    throw new Error(`the migration has failed: ${destination.stderr}`);
  }

  /** Starts a slow migration, cancels it after it has sent data, and ends the destination process. */
  async migrateAndCancel(diskArgs: readonly string[]): Promise<void> {
    const destination = await this.startMigration(diskArgs, 2 ** 16);
    await pollUntil(async () => (await this.getMigrationStatus()) !== 'setup');
    await this.execute('migrate_cancel');
    const status = await this.waitForMigration();
    await destination.kill();
    if (status !== 'cancelled') throw new Error(`the migration has ended as ${status}`);
  }

  /** Runs a command of QEMU's machine protocol (QMP) and returns its result. @throws Error if QEMU refuses it */
  async execute(command: string, args: object = {}): Promise<unknown> {
    const socket = connect(`${this.prefix}.qmp`);
    try {
      await once(socket, 'connect');
      socket.write(
        `{"execute":"qmp_capabilities"}${JSON.stringify({ execute: command, arguments: args, id: 1 })}`,
      );
      for await (const line of createInterface(socket)) {
        const reply = JSON.parse(line) as {
          id?: number;
          return?: unknown;
          error?: { desc: string };
        };
        if (reply.error !== undefined) throw new Error(`${command}: ${reply.error.desc}`);
        if (reply.id === 1) return reply.return;
      }
      throw new Error(`${command}: QEMU has closed its monitor: ${this.stderr}`);
    } finally {
      socket.destroy();
    }
  }

  async kill(): Promise<void> {
    this.child.kill('SIGKILL');
    await this.exited;
  }

  private async startMigration(
    diskArgs: readonly string[],
    bytesPerSecond: number,
  ): Promise<QemuGuest> {
    const destination = await QemuGuest.start(this.dir, [...diskArgs, '-incoming', 'defer']);
    const uri = `unix:${destination.prefix}.migration`;
    await destination.execute('migrate-incoming', { uri });
    await this.execute('migrate-set-parameters', { 'max-bandwidth': bytesPerSecond });
    await this.execute('migrate', { uri });
    return destination;
  }

  private async getMigrationStatus(): Promise<string> {
    return ((await this.execute('query-migrate')) as { status: string }).status;
  }

  private async waitForMigration(): Promise<string> {
    const hasEnded = async (): Promise<boolean> =>
      /^(completed|failed|cancelled)$/.test(await this.getMigrationStatus());
    await pollUntil(hasEnded, { intervalMs: 50 });
    return this.getMigrationStatus();
  }

  private checkRunning(): void {
    if (this.hasExited) throw new Error(`QEMU has exited: ${this.stderr}`);
  }
}
