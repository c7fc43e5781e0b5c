// One host as docs/setup/one-host.md sets it up: a mirror on two disks, with snapshots and a nightly backup.
import { mkdirSync, rmSync, statfsSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { FaultyDisk } from '../../support/process/faulty-disk.ts';
import { mountSmallTmpfs } from '../../support/process/faulty-leg.ts';
import { startDaemon } from '../../support/process/programs.ts';
import { runAsync, type RunResult } from '../../support/process/run.ts';
import { DMIO, type TestProcess } from '../../support/process/test-process.ts';
import { pollUntil } from '../../support/util/poll.ts';

export const MIB = 2 ** 20;
const DISK_BYTES = 24 * MIB;
/** The MiBs of the mirror that the setup fills. */
export const WRITTEN_MIBS = 8;

export class Host {
  readonly disks: FaultyDisk[] = [];
  /** For each MiB of the mirror, the byte that it must hold, or null after a write that has failed. */
  readonly expected: (number | null)[] = [];
  /** Every command and its output, for the message of a failed test. */
  readonly transcript: string[] = [];
  private readonly dir: string;
  private readonly backupDisk: string;
  private daemon: TestProcess | null = null;
  private lastByte = 0;

  constructor(dir: string) {
    this.dir = dir;
    this.backupDisk = mountSmallTmpfs(dir, 128);
    mkdirSync(join(dir, 'bin'));
    const script = `#!/bin/sh\nexec ${process.execPath} ${DMIO} --control ${dir}/control.sock "$@"\n`;
    writeFileSync(join(dir, 'bin/dmio'), script, { mode: 0o755 });
  }

  get backupJob(): string {
    return `dmio backup data ${this.backupDisk}/data --keep 2 --keep-daily 14 --compare-every 30d --if-active`;
  }

  async setUp(reAddDelaySeconds: number, createOptions = ''): Promise<void> {
    writeFileSync(join(this.dir, 'dmiod.toml'), `re-add-delay = ${reAddDelaySeconds}\n`);
    const [first, second] = await Promise.all([this.addDisk(), this.addDisk(), this.boot()]);
    await this.mustRun(
      `dmio create data --mirror ${first.path} ${second.path} --snapshot-space 5M --assume-clean ${createOptions}`,
    );
    await this.write(0, WRITTEN_MIBS);
    await this.mustRun(this.backupJob);
    // The data is old when the failures strike, so its regions are clean and its checksums are stored.
    await this.daemon?.stop();
    await this.boot();
  }

  async close(): Promise<void> {
    await this.daemon?.stop('SIGKILL');
    await Promise.all(this.disks.map((disk) => disk.close()));
  }

  addDisk(): Promise<FaultyDisk> {
    const disk = new FaultyDisk(DISK_BYTES);
    return disk.connect(join(this.dir, `disk${this.disks.push(disk)}`));
  }

  async cutPower(): Promise<void> {
    await this.daemon?.stop('SIGKILL');
    for (const disk of this.disks) disk.losePower();
    await this.boot();
  }

  private async boot(): Promise<void> {
    this.daemon = await startDaemon(this.dir, '--config', 'dmiod.toml');
  }

  fillBackupDisk(): void {
    const { bavail, bsize } = statfsSync(this.backupDisk);
    writeFileSync(join(this.backupDisk, 'other'), Buffer.alloc(bavail * bsize), { flag: 'a' });
  }

  freeBackupDisk(): void {
    rmSync(join(this.backupDisk, 'other'), { force: true });
  }

  /** Runs a command line in a shell, as an administrator would. */
  async run(command: string): Promise<RunResult> {
    const result = await runAsync(this.dir, 'sh', '-c', `PATH=${this.dir}/bin:$PATH; ${command}`);
    this.transcript.push(`$ ${command}\n${result.stdout}${result.stderr}[exit ${result.code}]`);
    return result;
  }

  async mustRun(command: string): Promise<void> {
    expect(await this.run(command)).toMatchObject({ code: 0 });
  }

  /** Runs qemu-io on the mirror, and returns true if all commands have succeeded. */
  async runIo(...commands: readonly string[]): Promise<boolean> {
    const args = commands.map((command) => `-c '${command}'`).join(' ');
    const { code } = await this.run(`qemu-io -f raw ${args} 'nbd+unix:///data?socket=nbd.sock'`);
    return code === 0;
  }

  /** Durably fills MiBs of the mirror with a new byte, which may fail. */
  async write(firstMib: number, mibs: number): Promise<void> {
    const byte = (this.lastByte += 1);
    const isWritten = await this.runIo(`write -q -P ${byte} ${firstMib}M ${mibs}M`, 'flush');
    for (let i = firstMib; i < firstMib + mibs; i += 1) this.expected[i] = isWritten ? byte : null;
  }

  /** Polls the status of the mirror until `isReady` accepts it, and returns that status. */
  async waitUntil(isReady: (device: DeviceStatus) => boolean): Promise<DeviceStatus> {
    let device: DeviceStatus | undefined;
    await pollUntil(
      async () => {
        [device] = (await call(join(this.dir, 'control.sock'), 'status', {})).devices;
        return device !== undefined && isReady(device);
      },
      {
        description: () => `the status changes: ${JSON.stringify(device?.conditions)}`,
        intervalMs: 50,
      },
    );
    return device as DeviceStatus;
  }
}
