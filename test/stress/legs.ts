// A leg that can be made bad and good again while it is in use: a file behind nbdkit (error and rate
// filters) behind nbdfuse, so that the daemon sees a file.
import { spawn, spawnSync, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdirSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { blank, nbdkit, type SocketServer } from '../support/process/nbd-servers.ts';
import { ENVIRONMENT } from '../support/process/run.ts';

/** Against what never comes: a machine with much other work takes minutes to start a program. */
export const LIMIT_SECONDS = 600;
/** A slow leg's rate, in bits a second: about a hundredth of what the others do. */
const SLOW = '24M';
const QUICK = '100G';

export class OrdealLeg {
  /** What the mirror is given. */
  readonly path: string;
  /** What is really there, for comparing. */
  readonly store: string;
  private readonly folder: string;
  private readonly server: SocketServer;
  private fuse: ChildProcess | null = null;

  constructor(folder: string, name: string, megabytes: number) {
    this.folder = join(folder, name);
    mkdirSync(join(this.folder, 'd'), { recursive: true });
    this.path = join(this.folder, 'd', 'nbd');
    this.store = join(this.folder, 'store.img');
    blank(this.store, megabytes * 2 ** 20);
    this.server = nbdkit(
      this.folder,
      'leg',
      ...['--filter=error', '--filter=rate', 'file', this.store, `rate-file=${this.at('rate')}`],
      ...['error-pread=EIO', 'error-pread-rate=1', `error-pread-file=${this.at('gone')}`],
      ...['error-pwrite=ENOSPC', 'error-pwrite-rate=1', `error-pwrite-file=${this.at('full')}`],
      ...['error-zero=ENOSPC', 'error-zero-rate=1', `error-zero-file=${this.at('full')}`],
    );
  }

  /** The leg's machine comes up. */
  async start(): Promise<void> {
    this.setRate(QUICK);
    await this.server.start();
    const args = [this.path, '--unix', this.at('leg.sock')];
    this.fuse = spawn('nbdfuse', args, { env: ENVIRONMENT, stdio: 'ignore' });
    await until(() => existsSync(this.path), 'nbdfuse');
  }

  /** Its machine vanishes: the open file gives errors for ever, and the path is gone. */
  async kill(): Promise<void> {
    await this.server.kill();
    spawnSync('fusermount3', ['-uz', this.at('d')]);
    if (this.fuse?.kill('SIGKILL') === true) await once(this.fuse, 'exit');
    this.fuse = null;
  }

  /** Reads and writes fail, but it stays open. */
  fail(): void {
    writeFileSync(this.at('gone'), '');
    writeFileSync(this.at('full'), '');
  }

  fill(): void {
    writeFileSync(this.at('full'), '');
  }

  slow(): void {
    this.setRate(SLOW);
  }

  /** Good again, and up. */
  async heal(): Promise<void> {
    rmSync(this.at('gone'), { force: true });
    rmSync(this.at('full'), { force: true });
    this.setRate(QUICK);
    if (this.fuse === null) await this.start();
  }

  private at(name: string): string {
    return join(this.folder, name);
  }

  /** As nbdkit wants it: never half a number. */
  private setRate(rate: string): void {
    writeFileSync(this.at('rate.new'), rate);
    renameSync(this.at('rate.new'), this.at('rate'));
  }
}

export async function until(
  isReady: () => boolean | Promise<boolean>,
  what: string,
): Promise<void> {
  const end = Date.now() + LIMIT_SECONDS * 1000;
  while (!(await isReady())) {
    if (Date.now() > end) throw new Error(`${what} is not ready after ${LIMIT_SECONDS} s`);
    await sleep(20);
  }
}
