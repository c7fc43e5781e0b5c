// A leg that can be made bad and good again while it is in use: a file behind nbdkit (error and rate
// filters) behind nbdfuse, so that the daemon sees a file.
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

/** Against what never comes: a machine with much other work takes minutes to start a program. */
export const TIMEOUT_SECONDS = 600;
/** A slow leg's rate, in bits a second: about a hundredth of what the others do. */
const SLOW_RATE = '24M';
const FULL_RATE = '100G';

export class StressLeg {
  /** What the mirror is given. */
  readonly path: string;
  /** What is really there, for comparing. */
  readonly backingFile: string;
  private readonly dir: string;
  private readonly server: ServerProcess;
  private fuse: ChildProcess | null = null;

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

  /** The leg's machine comes up. */
  async start(): Promise<void> {
    this.setRate(FULL_RATE);
    await this.server.start();
    const args = [this.path, '--unix', this.filePath('leg.sock')];
    this.fuse = spawn('nbdfuse', args, { env: CHILD_ENV, stdio: 'ignore' });
    await waitUntil(() => existsSync(this.path), 'nbdfuse has mounted the leg');
  }

  /** Its machine vanishes: the open file gives errors for ever, and the path is gone. */
  async kill(): Promise<void> {
    await this.server.kill();
    spawnSync('fusermount3', ['-uz', this.filePath('d')]);
    if (this.fuse?.kill('SIGKILL') === true) await once(this.fuse, 'exit');
    this.fuse = null;
  }

  /** Reads and writes fail, but it stays open. */
  injectIoErrors(): void {
    writeFileSync(this.filePath('gone'), '');
    writeFileSync(this.filePath('full'), '');
  }

  injectEnospc(): void {
    writeFileSync(this.filePath('full'), '');
  }

  throttle(): void {
    this.setRate(SLOW_RATE);
  }

  /** Good again, and up. */
  async restore(): Promise<void> {
    rmSync(this.filePath('gone'), { force: true });
    rmSync(this.filePath('full'), { force: true });
    this.setRate(FULL_RATE);
    if (this.fuse === null) await this.start();
  }

  private filePath(name: string): string {
    return join(this.dir, name);
  }

  /** As nbdkit wants it: never half a number. */
  private setRate(rate: string): void {
    writeFileSync(this.filePath('rate.new'), rate);
    renameSync(this.filePath('rate.new'), this.filePath('rate'));
  }
}

export function waitUntil(
  condition: () => boolean | Promise<boolean>,
  description: string,
): Promise<void> {
  return pollUntil(condition, { description, timeoutMs: TIMEOUT_SECONDS * 1000, intervalMs: 20 });
}
