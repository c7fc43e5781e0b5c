// The host under test: a guest that runs shell commands on request, and the database in it.
//
// Every wait goes through `waitUntil`, which also watches the database. An error or a stall therefore fails
// the run at once, whatever the test is waiting for. All limits use this machine's clock, because the
// guest's clock lags under load.
import {
  appendFileSync,
  existsSync,
  readFileSync,
  renameSync,
  statSync,
  writeFileSync,
} from 'node:fs';
import { availableParallelism, loadavg } from 'node:os';
import { join } from 'node:path';

import { pollUntil } from '../../support/util/poll.ts';
import { Guest, type RunningBoot } from '../vm/support/guest.ts';
import { buildInstallScript, type Installation } from './install.ts';

/**
 * The longest time without a commit, on a machine that has a free core for the guest. A round of exhausted
 * memory takes about 25 seconds with an md mirror.
 */
export const STALL_LIMIT_MS = 60_000;
/** Catches a command, a boot or a shutdown that hangs. It is below the attachment's dead timeout. */
const HANG_LIMIT_MS = 240_000;
const DISK_BYTES = 192 * 2 ** 20;
export const KERNEL = process.env['DMIOD_TEST_OLD_KERNEL'] === '1' ? 'debian 12' : 'newer';
/** The length of a line in /host/committed. */
const RECORD_BYTES = 33;

/**
 * Returns the guest's only script. It runs /host/N.sh in the background for each N from `first` on, and
 * writes N.out and then N.rc. It waits with `read`, because starting a process is slow in the guest.
 */
const buildAgent = (first: number): string => `
set +e; trap - ERR
export TMPDIR=/run SYSTEMD_PAGER= DEBIAN_FRONTEND=noninteractive
mkfifo /run/never
for ((n = ${first}; ; n++)); do
  until [ -e /host/$n.sh ]; do read -t 0.05 <> /run/never; done
  { (set -e; . /host/$n.sh) > /host/$n.out 2>&1; echo $? > /host/$n.rc; } &
done`;

/** Extends a limit by the factor by which this machine is overloaded, because the guest is that much slower. */
function scaleByLoad(limitMs: number): number {
  const [load = 0] = loadavg();
  return limitMs * Math.max(1, load / availableParallelism());
}

interface CommandResult {
  readonly code: number;
  readonly output: string;
}

export class Host {
  readonly guest: Guest;
  /** Additional kernel parameters, with which a fault lasts across a reboot. */
  readonly kernelArgs = new Set<string>();
  /** Whether the database may fail or stall, because of an event that md would not survive either. */
  mayFail = false;
  stallLimitMs = STALL_LIMIT_MS;
  /** The longest time without a commit while the database had to work. The caller may reset it. */
  longestStallMs = 0;
  mirrorBytes = 0;
  private boot: RunningBoot | null = null;
  private commandCount = 0;
  /** When the running database last made progress, or null if the test has stopped it. */
  private progress: { readonly records: number; readonly atMs: number } | null = null;
  private readonly startMs = performance.now();

  constructor(name: string) {
    this.guest = new Guest(name, { disks: 4, legBytes: DISK_BYTES, kernel: KERNEL });
    this.guest.sharePackage();
    for (const file of ['committed', 'errors']) writeFileSync(this.locate(file), '');
  }

  async install(installation: Installation): Promise<void> {
    this.startKernel();
    const output = await this.run(buildInstallScript(installation));
    this.mirrorBytes = Number(output.trim().split('\n').at(-1));
    await this.startDatabase();
  }

  /** Boots the guest, requires that the boot has mounted the filesystem, and starts the database. */
  async powerOn(): Promise<void> {
    this.startKernel();
    await this.run('mountpoint /srv/data');
    await this.startDatabase();
  }

  /** Shuts the guest down while the database is running. */
  async shutDown(): Promise<void> {
    const { boot } = this;
    this.submit('systemctl --no-block poweroff');
    this.boot = this.progress = null;
    await this.waitUntil('the guest has shut down', () => boot?.hasExited === true);
  }

  async cutPower(): Promise<void> {
    this.log('power cut');
    await this.boot?.cutPower();
    this.boot = this.progress = null;
  }

  /** Runs a script in the guest, and returns its output. Throws if one of its commands fails. */
  async run(script: string): Promise<string> {
    const { code, output } = await this.attempt(script);
    if (code !== 0) throw new Error(`exit status ${code} from: ${script.slice(0, 200)}\n${output}`);
    return output;
  }

  /** Like `run`, but returns the exit status too. */
  async attempt(script: string, timeoutMs = HANG_LIMIT_MS): Promise<CommandResult> {
    const id = this.submit(script);
    await this.waitUntil(
      `this has ended: ${script.slice(0, 200)}`,
      () => this.read(`${id}.rc`) !== '',
      timeoutMs,
    );
    const result = { code: Number(this.read(`${id}.rc`)), output: this.read(`${id}.out`) };
    this.log(`exit status ${result.code}\n${result.output}`.trim());
    return result;
  }

  async startDatabase(): Promise<void> {
    await this.run('systemctl stop database; : > /host/errors; systemctl start database');
    this.progress = { records: this.countCommitted(), atMs: performance.now() };
  }

  async stopDatabase(): Promise<void> {
    await this.run('systemctl stop database');
    this.progress = null;
  }

  get hasDatabaseFailed(): boolean {
    return this.read('errors') !== '';
  }

  /** Returns whether the database commits a transaction that begins after this call. */
  async waitForCommit(): Promise<boolean> {
    if (this.progress === null || (this.mayFail && this.hasDatabaseFailed)) {
      await this.startDatabase();
    }
    const wanted = this.countCommitted() + 2;
    const deadlineMs = performance.now() + scaleByLoad(this.stallLimitMs);
    const hasCommitted = (): boolean => this.countCommitted() >= wanted;
    await this.waitUntil(
      'the database has committed',
      () => hasCommitted() || this.hasDatabaseFailed || performance.now() > deadlineMs,
    );
    return hasCommitted();
  }

  /** Returns the records whose commit the database has confirmed. */
  listCommitted(): readonly string[] {
    return this.read('committed').split('\n').slice(0, -1);
  }

  /**
   * Waits for a condition.
   * @throws Error after the timeout, if the guest stops, or if the database fails or stalls without `mayFail`.
   */
  async waitUntil(
    description: string,
    condition: () => boolean,
    timeoutMs = HANG_LIMIT_MS,
  ): Promise<void> {
    const poll = (): boolean => {
      if (this.boot?.hasExited === true) {
        throw new Error(`the guest has stopped:\n${this.boot.console.slice(-3000)}`);
      }
      const isMet = condition();
      this.watchDatabase();
      return isMet;
    };
    await pollUntil(poll, { description, timeoutMs, intervalMs: 20 });
  }

  /** Returns the content of a file in the guest's /host, or '' if there is no such file. */
  read(name: string): string {
    return existsSync(this.locate(name)) ? readFileSync(this.locate(name), 'utf8') : '';
  }

  /** Adds a line to the guest's console log. */
  log(text: string): void {
    const seconds = ((performance.now() - this.startMs) / 1000).toFixed(1);
    appendFileSync(this.guest.logPath, `[${seconds} s] ${text}\n`);
  }

  private watchDatabase(): void {
    if (!this.mayFail && this.hasDatabaseFailed) {
      throw new Error(`the database got an error: ${this.read('errors')}`);
    }
    if (this.progress === null) return;
    const now = { records: this.countCommitted(), atMs: performance.now() };
    const stallMs = this.mayFail ? 0 : now.atMs - this.progress.atMs;
    this.longestStallMs = Math.max(this.longestStallMs, stallMs);
    if (stallMs > scaleByLoad(this.stallLimitMs)) {
      throw new Error(`the database has not committed for ${Math.round(stallMs / 1000)} s`);
    }
    if (this.mayFail || now.records > this.progress.records) this.progress = now;
  }

  private startKernel(): void {
    const options = { memory: '512M', kernelArgs: [...this.kernelArgs] };
    this.boot = this.guest.start(buildAgent(this.commandCount + 1), options);
  }

  /** Hands a script to the agent, and returns its number. */
  private submit(script: string): number {
    this.log(`$ ${script}`);
    this.commandCount += 1;
    writeFileSync(this.locate('next'), script);
    renameSync(this.locate('next'), this.locate(`${this.commandCount}.sh`));
    return this.commandCount;
  }

  private countCommitted(): number {
    return Math.floor(statSync(this.locate('committed')).size / RECORD_BYTES);
  }

  private locate(name: string): string {
    return join(this.guest.shareDir, name);
  }
}
