// The legs of the stress test, which can fail and recover while in use. nbdkit exports a backing
// file through its error and rate filters, and nbdfuse presents that export to the daemon as a
// regular file. The error filter fails reads while the file `gone` exists, and writes while the
// file `full` exists.
import { spawn, spawnSync, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdirSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import {
  createSparseFile,
  createNbdkit,
  type ServerProcess,
} from '../support/process/nbd-servers.ts';
import { CHILD_ENV } from '../support/process/run.ts';
import { pollUntil } from '../support/util/poll.ts';

/** Only catches hangs. On a heavily loaded machine, starting a program can take minutes. */
export const TIMEOUT_SECONDS = 600;
/** The bandwidth of a throttled leg in bits per second, about a hundredth of a normal leg's. */
const SLOW_RATE = '24M';
/** A bandwidth so high that the leg is effectively not throttled. */
const FULL_RATE = '100G';

export class StressLeg {
  /** The file that the mirror uses as its leg. */
  readonly path: string;
  /** The file that stores the data. The test reads this file directly to compare the legs. */
  readonly backingFile: string;
  private readonly dir: string;
  private readonly server: ServerProcess;
  private fuse: ChildProcess | null = null;

  /**
   * Creates the directory `name` in `dir` with a zeroed backing file. The leg is unusable until
   * `start` is called.
   */
  constructor(dir: string, name: string, sizeMib: number) {
    this.dir = join(dir, name);
    mkdirSync(join(this.dir, 'd'), { recursive: true });
    this.path = join(this.dir, 'd', 'nbd');
    this.backingFile = join(this.dir, 'store.img');
    createSparseFile(this.backingFile, sizeMib * 2 ** 20);
    this.server = createNbdkit(
      this.dir,
      'leg',
      ...[
        '--filter=error',
        '--filter=rate',
        'file',
        this.backingFile,
        `rate-file=${this.filePath('rate')}`,
      ],
      ...['error-pread=EIO', 'error-pread-rate=1', `error-pread-file=${this.filePath('gone')}`],
      ...[
        'error-pwrite=ENOSPC',
        'error-pwrite-rate=1',
        `error-pwrite-file=${this.filePath('full')}`,
      ],
      ...['error-zero=ENOSPC', 'error-zero-rate=1', `error-zero-file=${this.filePath('full')}`],
    );
  }

  /** Starts nbdkit at full bandwidth and nbdfuse, and waits until `path` exists. */
  async start(): Promise<void> {
    this.setRate(FULL_RATE);
    await this.server.start();
    const args = [this.path, '--unix', this.filePath('leg.sock')];
    this.fuse = spawn('nbdfuse', args, { env: CHILD_ENV, stdio: 'ignore' });
    await waitUntil(() => existsSync(this.path), 'nbdfuse has mounted the leg');
  }

  /**
   * Simulates the loss of the disk by killing nbdkit and nbdfuse: `path` disappears, and open
   * descriptors fail permanently. The backing file keeps its data.
   */
  async kill(): Promise<void> {
    await this.server.kill();
    spawnSync('fusermount3', ['-uz', this.filePath('d')]);
    if (this.fuse?.kill('SIGKILL') === true) await once(this.fuse, 'exit');
    this.fuse = null;
  }

  /** Makes reads fail with EIO and writes with ENOSPC. Open descriptors stay valid. */
  injectIoErrors(): void {
    writeFileSync(this.filePath('gone'), '');
    writeFileSync(this.filePath('full'), '');
  }

  /**
   * Makes writes, including writes of zeroes, fail with ENOSPC until `restore` is called. Reads
   * still succeed.
   */
  injectEnospc(): void {
    writeFileSync(this.filePath('full'), '');
  }

  /** Limits the bandwidth to SLOW_RATE until `restore` is called. */
  throttle(): void {
    this.setRate(SLOW_RATE);
  }

  /** Removes all faults, and restarts the leg if it was killed. */
  async restore(): Promise<void> {
    rmSync(this.filePath('gone'), { force: true });
    rmSync(this.filePath('full'), { force: true });
    this.setRate(FULL_RATE);
    if (this.fuse === null) await this.start();
  }

  private filePath(name: string): string {
    return join(this.dir, name);
  }

  /** Replaces the rate file atomically, so that nbdkit never reads a partly written number. */
  private setRate(rate: string): void {
    writeFileSync(this.filePath('rate.new'), rate);
    renameSync(this.filePath('rate.new'), this.filePath('rate'));
  }
}

/** Polls `condition` with the stress test's timeout. `description` names the awaited state. */
export function waitUntil(
  condition: () => boolean | Promise<boolean>,
  description: string,
): Promise<void> {
  return pollUntil(condition, { description, timeoutMs: TIMEOUT_SECONDS * 1000, intervalMs: 20 });
}
