// One host as docs/setup/one-host.md sets it up: a mirror on two disks, with snapshots and a nightly backup.
import { mkdirSync, rmSync, statfsSync, writeFileSync } from 'node:fs';
import { join, relative } from 'node:path';

import { call } from '../../../cli/client/connection.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { FaultyDisk } from '../../support/process/faulty-disk.ts';
import { mountSmallTmpfs } from '../../support/process/faulty-leg.ts';
import { createSparseFile } from '../../support/process/nbd-servers.ts';
import { startDaemon } from '../../support/process/programs.ts';
import { runAsync, runOrThrow, type RunResult } from '../../support/process/run.ts';
import { DMIO, type TestProcess } from '../../support/process/test-process.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

export const MIB = 2 ** 20;
const DISK_BYTES = 24 * MIB;
/** The MiBs of the mirror that the setup fills. */
export const WRITTEN_MIBS = 8;

const FIRST_BYTE = 1;

/** All hosts use this directory in turn, because the state and the backup contain absolute paths. */
const HOST_DIR = join(createTempDir(), 'host');
/** For the options of `dmio create`, the directory with the disks, state and backup of a host that is set up. */
const installations = new Map<string, string>();

/** Only one host may exist in each test. */
export class Host {
  readonly disks: FaultyDisk[] = [];
  /** For each MiB of the mirror, the byte that it must hold, or null after a write that has failed. */
  readonly expected: (number | null)[] = Array.from({ length: WRITTEN_MIBS }, () => FIRST_BYTE);
  /** Every command and its output, for the message of a failed test. */
  readonly transcript: string[] = [];
  private readonly dir = HOST_DIR;
  private readonly backupDisk: string;
  private daemon: TestProcess | null = null;
  private lastByte = FIRST_BYTE;

  constructor() {
    const { dir } = this;
    rmSync(dir, { recursive: true, force: true });
    mkdirSync(join(dir, 'bin'), { recursive: true });
    this.backupDisk = mountSmallTmpfs(dir, 128);
    const script = `#!/bin/sh\nexec ${process.execPath} ${DMIO} --control ${dir}/control.sock "$@"\n`;
    writeFileSync(join(dir, 'bin/dmio'), script, { mode: 0o755 });
  }

  get backupJob(): string {
    return `dmio backup data ${this.backupDisk}/data --keep 2 --keep-daily 14 --compare-every 30d --if-active`;
  }

  /**
   * Boots a copy of a host that was set up once for all tests. The data is therefore old when the
   * failures strike, so its regions are clean and its checksums are stored.
   */
  async setUp(reAddDelaySeconds: number, createOptions = ''): Promise<void> {
    writeFileSync(join(this.dir, 'dmiod.toml'), `re-add-delay = ${reAddDelaySeconds}\n`);
    const saved = installations.get(createOptions) ?? (await this.install(createOptions));
    installations.set(createOptions, saved);
    await runOrThrow('cp', ['-a', `${saved}/.`, this.dir]);
    await Promise.all([this.connectDisk(), this.connectDisk()]);
    await this.boot();
    const { legs } = await this.waitUntil(({ state }) => state !== 'starting');
    expect(legs).toMatchObject(this.disks.map(({ path }) => ({ leg: path, state: 'in-sync' })));
  }

  /** Creates the mirror and its first backup, shuts down, and moves the result to the returned directory. */
  private async install(createOptions: string): Promise<string> {
    const [first, second] = await Promise.all([this.addDisk(), this.addDisk(), this.boot()]);
    await this.mustRun(
      `dmio create data --mirror ${first.path} ${second.path} --snapshot-space 5M --assume-clean ${createOptions}`,
    );
    expect(await this.runIo(`write -q -P ${FIRST_BYTE} 0 ${WRITTEN_MIBS}M`, 'flush')).toBe(true);
    await this.mustRun(this.backupJob);
    await this.daemon?.stop();
    const saved = createTempDir();
    for (const disk of this.disks.splice(0)) await disk.close();
    const backup = `${relative(this.dir, this.backupDisk)}/data`;
    const files = `state ${backup} disk0.img disk1.img`;
    await this.mustRun(`cp -a --parents ${files} ${saved} && rm -r ${files}`);
    return saved;
  }

  async close(): Promise<void> {
    await this.daemon?.stop('SIGKILL');
    await Promise.all(this.disks.map((disk) => disk.close()));
  }

  /** Connects a blank disk. */
  addDisk(): Promise<FaultyDisk> {
    createSparseFile(`${this.nextDiskPath}.img`, DISK_BYTES);
    return this.connectDisk();
  }

  private get nextDiskPath(): string {
    return join(this.dir, `disk${this.disks.length}`);
  }

  private connectDisk(): Promise<FaultyDisk> {
    const path = this.nextDiskPath;
    const disk = new FaultyDisk(`${path}.img`);
    this.disks.push(disk);
    return disk.connect(path);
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

  async startResync(): Promise<void> {
    await call(join(this.dir, 'control.sock'), 'resync', { name: 'data', action: 'start' });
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
