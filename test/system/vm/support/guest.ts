// The fixture of the VM tests: a user-mode-linux guest with systemd and the dmiod package
// installed.
// Each boot runs one shell script as root. The guest's disks are files on the host, so they persist
// across boots and simulated power cuts.
import type { ChildProcess } from 'node:child_process';
import {
  appendFileSync,
  closeSync,
  existsSync,
  ftruncateSync,
  mkdirSync,
  mkdtempSync,
  openSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { ROOT } from '../../../support/root.ts';
import { pollUntil } from '../../../support/util/poll.ts';
import { copySparse, imageDir, LOG_DIR, PACKAGE, PREPARED } from './image.ts';
import { startKernel } from './kernel.ts';
import type { Kernel } from './kernel.ts';

/**
 * A guest counts as hung after this long, even if it still prints. The timeout is generous because the
 * host may be busy, but shorter than Jest's, whose report would not show the console.
 */
export const BOOT_TIMEOUT_MS = 1_200_000;

/**
 * Default size of each leg disk. It is small because guests spend much of their time hashing the
 * legs.
 */
const LEG_BYTES = 96 * 2 ** 20;
/** Size of the third spare disk. */
const THIRD_DISK_BYTES = 2 ** 20;

/** mkfs.xfs makes a filesystem below 300 MB only if these variables of its own test suite are set. */
export const ALLOW_SMALL_XFS = 'export TEST_DIR=1 TEST_DEV=1 QA_CHECK_FS=1';

interface GuestOptions {
  readonly legBytes?: number;
  /** Replaces the three default disks with this many of `legBytes` each, at most 15. */
  readonly disks?: number;
  readonly kernel?: Kernel;
}

export interface BootOptions {
  /**
   * The guest's memory size in the syntax of the kernel's `mem=` parameter. The default is 768M.
   */
  readonly memory?: string;
  /**
   * Shuts down with a normal `systemctl poweroff` after the script, instead of a forced power-off.
   */
  readonly orderly?: boolean;
  /** Replaces BOOT_TIMEOUT_MS. */
  readonly timeoutMs?: number;
  /** Further kernel parameters, which override the defaults. */
  readonly kernelArgs?: readonly string[];
}

interface BootResult {
  /** The script's exit code, or null if the guest stopped without recording one. */
  readonly code: number | null;
  readonly console: string;
}

/** One boot of a guest. Collects the console output in `console` and appends it to a log file. */
export class RunningBoot {
  console = '';
  hasExited = false;
  private readonly child: ChildProcess;
  private readonly exited: Promise<void>;
  private readonly deadlineMs: number;

  constructor(child: ChildProcess, logPath: string, timeoutMs: number) {
    this.child = child;
    this.deadlineMs = performance.now() + timeoutMs;
    const onOutput = (data: Buffer): void => {
      this.console += data.toString();
      appendFileSync(logPath, data);
    };
    child.stdout?.on('data', onOutput);
    child.stderr?.on('data', onOutput);
    this.exited = new Promise((resolve) => {
      child.on('close', () => {
        this.hasExited = true;
        resolve();
      });
      child.on('error', (error) => {
        this.console += `FAILED: ${error.message}\n`;
        this.hasExited = true;
        resolve();
      });
    });
  }

  private get isHung(): boolean {
    return performance.now() > this.deadlineMs;
  }

  /**
   * Waits until the console output matches `pattern`.
   * @throws Error if the guest exits or hangs first.
   */
  async waitForConsole(pattern: RegExp): Promise<void> {
    const hasAppeared = (): boolean => {
      if (pattern.test(this.console)) return true;
      if (this.hasExited || this.isHung) {
        throw new Error(`no ${String(pattern)} on the console:\n${this.console.slice(-3000)}`);
      }
      return false;
    };
    await pollUntil(hasAppeared, { timeoutMs: Infinity, intervalMs: 20 });
  }

  /**
   * Simulates a power cut by killing the guest, which discards everything in the guest's memory.
   */
  async cutPower(): Promise<void> {
    this.killAll();
    await this.exited;
  }

  /**
   * Waits until the guest exits.
   * @throws Error with the end of the console, after killing a hung guest.
   */
  async waitForExit(): Promise<void> {
    while (!this.hasExited && !this.isHung) {
      await Promise.race([this.exited, sleep(1000)]);
    }
    if (this.hasExited) return;
    await this.cutPower();
    const distinctLines = [...new Set(this.console.split('\n'))].join('\n');
    throw new Error(`the guest did not finish in time:\n${distinctLines.slice(-3000)}`);
  }

  /**
   * Sends SIGKILL to the host process group that contains the guest's kernel and all guest
   * processes. Errors are ignored.
   */
  private killAll(): void {
    const { pid } = this.child;
    if (pid === undefined) return; // The spawn failed, so there is no process group.
    try {
      process.kill(-pid, 'SIGKILL');
    } catch {
      // The process group has already exited.
    }
  }
}

/**
 * A virtual machine with a root disk, two disks for mirror legs and one for a dirty log. Call
 * `destroy` after the test.
 */
export class Guest {
  /** The host directory that the guest mounts on /host. */
  readonly shareDir: string;
  /** Path of the root disk's copy-on-write file, which holds the changes to the shared image. */
  readonly root: string;
  /** Path of the console log. */
  readonly logPath: string;
  private readonly dir: string;
  private readonly running = new Set<RunningBoot>();
  private readonly kernel: Kernel;
  /** The names of the backing files of /dev/ubdb and the following disks. */
  private readonly diskNames: readonly string[];

  /**
   * Creates the disks and the shared directory, and empties the console log, LOG_DIR/`name`.log.
   * Does not boot the guest. The root disk is a copy of PREPARED, a disk on which dmiod is
   * installed but has no devices. If PREPARED does not exist yet, the guest starts from the base
   * image without dmiod.
   */
  constructor(name: string, { legBytes = LEG_BYTES, disks, kernel = 'newer' }: GuestOptions = {}) {
    this.kernel = kernel;
    this.dir = mkdtempSync(join(process.env['DMIOD_VM_SCRATCH'] ?? tmpdir(), `${name}-`));
    this.shareDir = join(this.dir, 'host');
    mkdirSync(this.shareDir);
    mkdirSync(LOG_DIR, { recursive: true });
    this.logPath = join(LOG_DIR, `${name}.log`);
    writeFileSync(this.logPath, '');
    this.root = join(this.dir, 'root.cow');
    if (existsSync(PREPARED)) copySparse(PREPARED, this.root);
    this.diskNames =
      disks === undefined ? ['a', 'b', 'log'] : Array.from({ length: disks }, (_, i) => `disk${i}`);
    for (const disk of this.diskNames)
      this.makeDisk(disk, disk === 'log' ? THIRD_DISK_BYTES : legBytes);
  }

  /**
   * Creates a disk's sparse backing file. `a` is /dev/ubdb, `b` is /dev/ubdc and `log` is
   * /dev/ubdd.
   */
  private makeDisk(name: string, bytes: number): void {
    const fd = openSync(this.disk(name), 'w');
    ftruncateSync(fd, bytes);
    closeSync(fd);
  }

  /** Returns the host path of the backing file of disk `a`, `b` or `log`, or `diskN` with `disks`. */
  disk(name: string): string {
    return join(this.dir, `${name}.img`);
  }

  /** Makes the Debian package available in the guest as /host/dmiod.deb. */
  sharePackage(): void {
    copySparse(PACKAGE, join(this.shareDir, 'dmiod.deb'));
  }

  /**
   * Makes a built copy of the repository available as /host/tree, without the development
   * dependencies.
   */
  shareTree(): void {
    const tree = join(this.shareDir, 'tree');
    mkdirSync(tree);
    const excluded = new Set(['.git', 'var', 'node_modules']);
    for (const entry of readdirSync(ROOT)) {
      if (!excluded.has(entry)) copySparse(join(ROOT, entry), join(tree, entry));
    }
    for (const dir of listProductionPackages()) {
      mkdirSync(dirname(join(tree, dir)), { recursive: true });
      copySparse(join(ROOT, dir), join(tree, dir));
    }
  }

  /**
   * Boots the guest, runs PRELUDE and the shell script as root, and waits until the guest has
   * powered off. A hung guest rejects the promise, but a failed script does not, so check `code`.
   */
  async boot(script: string, options: BootOptions = {}): Promise<BootResult> {
    const boot = this.start(script, options);
    await boot.waitForExit();
    return { code: this.readExitCode(), console: boot.console };
  }

  /** Returns the exit code of the latest boot's script, or null if the guest has not recorded one. */
  readExitCode(): number | null {
    const rc = join(this.shareDir, 'rc');
    return existsSync(rc) ? Number(readFileSync(rc, 'utf8')) : null;
  }

  /**
   * Boots the guest and starts the script like `boot`, but returns immediately. Discards the
   * previous boot's exit code, and appends the script to the console log.
   */
  start(
    script: string,
    {
      memory = '768M',
      orderly = false,
      timeoutMs = BOOT_TIMEOUT_MS,
      kernelArgs = [],
    }: BootOptions = {},
  ): RunningBoot {
    for (const name of ['rc', 'orderly']) rmSync(join(this.shareDir, name), { force: true });
    if (orderly) writeFileSync(join(this.shareDir, 'orderly'), '');
    writeFileSync(join(this.shareDir, 'job.sh'), `${PRELUDE}\n${script}\n`);
    appendFileSync(this.logPath, `\n===== boot =====\n${script}\n=====\n`);
    const root = join(imageDir(), 'root.img');
    const child = startKernel(this.kernel, [
      `ubd0=${this.root},${root}`,
      ...this.diskNames.map((name, i) => `ubd${'bcdefghijklmnop'.charAt(i)}=${this.disk(name)}`),
      `mem=${memory}`,
      `uml_dir=${mkdtempSync(join(this.dir, 'uml-'))}`,
      `guest.share=${this.shareDir}`,
      ...kernelArgs,
    ]);
    const boot = new RunningBoot(child, this.logPath, timeoutMs);
    this.running.add(boot);
    return boot;
  }

  /** Kills any running boot and deletes the guest's files. The console log is kept. */
  async destroy(): Promise<void> {
    for (const boot of this.running) await boot.cutPower();
    rmSync(this.dir, { recursive: true, force: true });
  }
}

/** Returns the paths of the installed top-level packages that are not development dependencies. */
function listProductionPackages(): readonly string[] {
  const lock: unknown = JSON.parse(readFileSync(join(ROOT, 'package-lock.json'), 'utf8'));
  const { packages } = lock as { packages: Readonly<Record<string, { dev?: boolean }>> };
  return Object.entries(packages)
    .filter(([path, { dev }]) => /^node_modules\/(?!.*node_modules)/.test(path) && dev !== true)
    .map(([path]) => path)
    .filter((path) => existsSync(join(ROOT, path)));
}

/**
 * Shell code that precedes every guest script. It stops the script at the first failed command and
 * prints that command. On exit it syncs the journal, because the script's output reaches the
 * console through journald. Node's compile cache shortens each `dmio` of the script by a quarter.
 * It defines these helpers:
 *
 * - `fails COMMAND` requires the command to fail. `! COMMAND` would assert nothing under `set -e`.
 * - `refused CODE COMMAND` requires the command to exit with CODE.
 * - `await_devices` waits until each device has started or failed. `systemctl start` waits only five seconds for that.
 * - `in_sync [NAME]` is `dmio status --check` that accepts warnings, such as `legs-grown`, but no slow leg.
 * - `attach [OPTION...]` attaches the device `data` as /dev/nbd0 and stores its size in /root/size.
 * - `is_labeled DISK` succeeds if the disk has a label.
 * - `legs_equal [LEG LEG]` compares /root/size bytes of data on the legs, and so excludes the labels and
 *   the metadata. It compares hashes because `cmp` is three times slower in the guest.
 */
const PRELUDE = `set -eu -o pipefail
export NODE_COMPILE_CACHE=/run/node-compile-cache
refused() {
  local code=0
  "\${@:2}" || code=$?
  [ $code = $1 ] || { echo "FAILED: exit code $code instead of $1: \${*:2}"; exit 1; }
}
is_labeled() { cmp -s -n 8 -i 4096:0 $1 <(echo DMIOLABL); }
sum_of() {
  dd if=$1 bs=1M skip=$(is_labeled $1 && echo 1 || echo 0) count=$(cat /root/size) iflag=count_bytes status=none | sha256sum
}
legs_equal() {
  local a b
  a=$(sum_of \${1:-/dev/ubdb})
  b=$(sum_of \${2:-/dev/ubdc})
  [ "$a" = "$b" ] || { echo "FAILED: the legs differ"; exit 1; }
}
attach() { dmio attach data /dev/nbd0 "$@"; blockdev --getsize64 /dev/nbd0 > /root/size; }
await_devices() { while grep -q '"state":"starting"' <(dmio status --json); do sleep 0.2; done; }
in_sync() { dmio status "$@" --check || { [ $? = 15 ] && dmio status "$@" --json | fails grep '"leg-slow"'; }; }
fails() { if "$@"; then echo "FAILED: unexpected success: $*"; exit 1; fi; }
trap 'echo "FAILED: line $LINENO: $BASH_COMMAND"; journalctl -u dmiod --no-pager -o cat 2>/dev/null | tail -40' ERR
trap 'journalctl --sync || true' EXIT`;
