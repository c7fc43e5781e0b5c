// A machine of its own for a scenario: user-mode-linux with systemd, whose disk outlives its boots.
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
  realpathSync,
  rmSync,
  writeFileSync,
} from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { ROOT } from '../../support/root.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { copySparse, imageDir, LOG_DIR, PACKAGE, PREPARED } from './image.ts';
import { startKernel } from './kernel.ts';
import type { Kernel } from './kernel.ts';

/** A machine that runs the tests may have other work: a guest stands still when its console was silent for so long. */
const SILENCE_TIMEOUT_MS = 1_200_000;

/** Of each leg. No more than is needed: to read and sum its legs is much of what a guest does. */
export const LEG_BYTES = 96 * 2 ** 20;
/** Of the disk of a dirty log. */
const LOG_BYTES = 2 ** 20;

interface GuestOptions {
  readonly legBytes?: number;
  readonly kernel?: Kernel;
}

interface BootOptions {
  readonly memory?: string;
  /** The job's end shuts down by `systemctl poweroff`. */
  readonly orderly?: boolean;
}

interface BootResult {
  /** The job's exit code; null: the machine ended without telling one. */
  readonly code: number | null;
  readonly console: string;
}

/** A boot that goes on while the test looks at it. */
export class RunningBoot {
  console = '';
  private readonly child: ChildProcess;
  private readonly exited: Promise<void>;
  private readonly logPath: string;
  private hasExited = false;
  private lastOutputMs = performance.now();

  constructor(child: ChildProcess, logPath: string) {
    this.child = child;
    this.logPath = logPath;
    const onOutput = (data: Buffer): void => {
      this.console += data.toString();
      this.lastOutputMs = performance.now();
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

  private get isSilent(): boolean {
    return performance.now() - this.lastOutputMs > SILENCE_TIMEOUT_MS;
  }

  /** Waits for words on the console; a machine that ends or stands still without them is an error. */
  async waitForConsole(pattern: RegExp): Promise<void> {
    const hasAppeared = (): boolean => {
      if (pattern.test(this.console)) return true;
      if (this.hasExited || this.isSilent) {
        throw new Error(`no ${String(pattern)} on the console:\n${this.console.slice(-3000)}`);
      }
      return false;
    };
    await pollUntil(hasAppeared, { timeoutMs: Infinity, intervalMs: 20 });
  }

  /** Pulls the plug: nothing the machine holds in memory is written. */
  async powerOff(): Promise<void> {
    this.killAll();
    await this.exited;
  }

  /** Waits for the machine's own end; one that stands still is ended, and the console says so. */
  async waitForExit(): Promise<void> {
    while (!this.hasExited && !this.isSilent) {
      await Promise.race([this.exited, sleep(1000)]);
    }
    if (this.hasExited) return;
    const message = `\nFAILED: silent for ${SILENCE_TIMEOUT_MS / 1000} s\n`;
    this.console += message;
    appendFileSync(this.logPath, message);
    await this.powerOff();
  }

  /** The kernel and the processes in it are one group here. */
  private killAll(): void {
    try {
      process.kill(-(this.child.pid ?? 0), 'SIGKILL');
    } catch {
      // It has ended meanwhile.
    }
  }
}

export class Guest {
  /** The host's folder that the guest sees as /host. */
  readonly shareDir: string;
  /** What its own disk has beside the image. */
  readonly root: string;
  private readonly dir: string;
  private readonly logPath: string;
  private readonly running = new Set<RunningBoot>();
  private readonly kernel: Kernel;

  /** `name` is of the log, too. dmiod is installed, not configured. */
  constructor(name: string, { legBytes = LEG_BYTES, kernel = 'newer' }: GuestOptions = {}) {
    this.kernel = kernel;
    this.dir = mkdtempSync(join(process.env['DMIOD_VM_SCRATCH'] ?? tmpdir(), `${name}-`));
    this.shareDir = join(this.dir, 'host');
    mkdirSync(this.shareDir);
    mkdirSync(LOG_DIR, { recursive: true });
    this.logPath = join(LOG_DIR, `${name}.log`);
    writeFileSync(this.logPath, '');
    this.root = join(this.dir, 'root.cow');
    if (existsSync(PREPARED)) copySparse(PREPARED, this.root);
    for (const leg of ['a', 'b']) this.makeDisk(leg, legBytes);
    this.makeDisk('log', LOG_BYTES);
  }

  /** Files that the guest has as /dev/ubdb, /dev/ubdc: its legs; /dev/ubdd: for a dirty log. */
  private makeDisk(name: string, bytes: number): void {
    const fd = openSync(this.disk(name), 'w');
    ftruncateSync(fd, bytes);
    closeSync(fd);
  }

  disk(name: string): string {
    return join(this.dir, `${name}.img`);
  }

  /** The package, as /host/dmiod.deb. */
  sharePackage(): void {
    copySparse(PACKAGE, join(this.shareDir, 'dmiod.deb'));
  }

  /**
   * A copy of the repository, built, as /host/tree; the node and npm it was built with beside it. What only builds
   * it is left out, and its build does nothing: to look at a thousand files through the host's file system takes the
   * guest minutes.
   */
  shareTree(): void {
    const tree = join(this.shareDir, 'tree');
    mkdirSync(tree);
    const excluded = new Set(['.git', 'var', 'node_modules', 'package.json']);
    for (const entry of readdirSync(ROOT)) {
      if (!excluded.has(entry)) copySparse(join(ROOT, entry), join(tree, entry));
    }
    for (const dir of listProductionPackages()) {
      mkdirSync(dirname(join(tree, dir)), { recursive: true });
      copySparse(join(ROOT, dir), join(tree, dir));
    }
    const manifest = readFileSync(join(ROOT, 'package.json'), 'utf8');
    const built = manifest.replace(/"build": "[^"]*"/, '"build": "true"');
    if (built === manifest) throw new Error('package.json has no script "build"');
    writeFileSync(join(tree, 'package.json'), built);
    copySparse(process.execPath, join(this.shareDir, 'node'));
    // npm says to what it runs where it is.
    const npm = process.env['npm_execpath'];
    if (npm === undefined) throw new Error('this is run by npm run test:vm, with npm_execpath set');
    copySparse(dirname(dirname(realpathSync(npm))), join(this.shareDir, 'npm'));
  }

  /** Boots, runs the script as root, powers off. */
  async boot(script: string, options: BootOptions = {}): Promise<BootResult> {
    const boot = this.start(script, options);
    await boot.waitForExit();
    const rc = join(this.shareDir, 'rc');
    const code = existsSync(rc) ? Number(readFileSync(rc, 'utf8')) : null;
    return { code, console: boot.console };
  }

  /** As `boot`; the caller ends it. */
  start(script: string, { memory = '768M', orderly = false }: BootOptions = {}): RunningBoot {
    for (const name of ['rc', 'orderly']) rmSync(join(this.shareDir, name), { force: true });
    if (orderly) writeFileSync(join(this.shareDir, 'orderly'), '');
    writeFileSync(join(this.shareDir, 'job.sh'), `${PRELUDE}\n${script}\n`);
    appendFileSync(this.logPath, `\n===== boot =====\n${script}\n=====\n`);
    const root = join(imageDir(), 'root.img');
    const child = startKernel(this.kernel, [
      `ubd0=${this.root},${root}`,
      `ubdb=${this.disk('a')}`,
      `ubdc=${this.disk('b')}`,
      `ubdd=${this.disk('log')}`,
      `mem=${memory}`,
      `uml_dir=${mkdtempSync(join(this.dir, 'uml-'))}`,
      `guest.share=${this.shareDir}`,
    ]);
    const boot = new RunningBoot(child, this.logPath);
    this.running.add(boot);
    return boot;
  }

  /** Nothing runs any more, and nothing is left but the log. */
  async destroy(): Promise<void> {
    for (const boot of this.running) await boot.powerOff();
    rmSync(this.dir, { recursive: true, force: true });
  }
}

/** The packages of node_modules that are not for development only. */
function listProductionPackages(): readonly string[] {
  const lock: unknown = JSON.parse(readFileSync(join(ROOT, 'package-lock.json'), 'utf8'));
  const { packages } = lock as { packages: Readonly<Record<string, { dev?: boolean }>> };
  return Object.entries(packages)
    .filter(([path, { dev }]) => /^node_modules\/(?!.*node_modules)/.test(path) && dev !== true)
    .map(([path]) => path)
    .filter((path) => existsSync(join(ROOT, path)));
}

/**
 * Stops at the first command that fails, and says which. `set -e` does not see a `! command` that
 * succeeds: `fails command` is for that, `refused CODE command` where the code matters. What was printed is on its
 * way through the journal; the machine does not end before it is on the console. `legs_equal [LEG LEG]` compares what
 * clients see of the legs: behind it may be metadata, which differs. (By sums: `cmp` takes three times as long here.)
 */
const PRELUDE = `set -eu -o pipefail
refused() {
  local code=0
  "\${@:2}" || code=$?
  [ $code = $1 ] || { echo "FAILED: $code instead of $1: \${*:2}"; exit 1; }
}
sum_of() { dd if=$1 bs=1M count=$(cat /root/size) iflag=count_bytes status=none | sha256sum; }
legs_equal() {
  local a b
  a=$(sum_of \${1:-/dev/ubdb})
  b=$(sum_of \${2:-/dev/ubdc})
  [ "$a" = "$b" ] || { echo "FAILED: the legs differ"; exit 1; }
}
attach() { dmio attach data "$@"; blockdev --getsize64 /dev/nbd0 > /root/size; }
fails() { if "$@"; then echo "FAILED: it succeeded: $*"; exit 1; fi; }
trap 'echo "FAILED: line $LINENO: $BASH_COMMAND"; journalctl -u dmiod --no-pager -o cat 2>/dev/null | tail -40' ERR
trap 'journalctl --sync || true' EXIT`;
