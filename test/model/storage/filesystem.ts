// Real filesystems on loop devices, which can be frozen, filled up and cut off from power.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdir, rename, rm } from 'node:fs/promises';
import { join } from 'node:path';

import { CHILD_ENV, runAsync, runOrThrow } from '../../support/process/run.ts';

/** Ends a fault, or removes a mount. */
export type Undo = () => Promise<unknown> | undefined;

/**
 * Runs the shell command `change`, and returns a function that runs `undo`. The shell also runs
 * `undo` when this process dies, so that even SIGKILL leaves nothing mounted or frozen.
 */
export async function changeSystem(change: string, undo: string): Promise<Undo> {
  const script = `{ ${change}; } >&2 || exit; trap '' PIPE; echo; read _; ${undo}`;
  const shell = spawn('sh', ['-c', script], { env: CHILD_ENV, detached: true });
  let stderr = '';
  shell.stderr.on('data', (data: Buffer) => (stderr += data.toString()));
  const closed = once(shell, 'close');
  await Promise.race([once(shell.stdout, 'data'), closed]);
  if (shell.exitCode !== null) throw new Error(`${change} failed: ${stderr}`);
  return async () => {
    shell.stdin.end();
    await closed;
    if (shell.exitCode !== 0) throw new Error(`${undo} failed: ${stderr}`);
  };
}

export class Filesystem {
  readonly path: string;
  private readonly image: string;
  private unmount: Undo | undefined;

  constructor(path: string) {
    this.path = path;
    this.image = `${path}.ext4`;
  }

  async create(): Promise<void> {
    await mkdir(this.path);
    await runOrThrow('mke2fs', ['-q', '-t', 'ext4', '-b', '4096', '-m', '0', this.image, '256M']);
    await this.mount();
  }

  async close(): Promise<void> {
    await this.unmount?.();
    this.unmount = undefined;
  }

  /** Discards the page cache and the open transaction of the journal. No file may be open. */
  async cutPower(): Promise<void> {
    await runOrThrow('xfs_io', ['-x', '-c', 'shutdown', this.path]);
    await this.close();
    // The filesystem outlives the unmount if any process on the machine has copied the mount namespace.
    // Mounting the same image would then reuse the loop device, and return the filesystem that is shut down.
    await runOrThrow('cp', ['--sparse=always', this.image, `${this.image}.new`]);
    await rename(`${this.image}.new`, this.image);
    await this.mount();
  }

  freeze(): Promise<Undo> {
    return changeSystem(`fsfreeze --freeze ${this.path}`, `fsfreeze --unfreeze ${this.path}`);
  }

  /** Takes all free space, so that writes into holes fail. */
  async fill(): Promise<Undo> {
    const filler = join(this.path, 'filler');
    // ext4 keeps what it has allocated when fallocate runs out of space.
    const { stderr } = await runAsync(this.path, 'fallocate', '--length', '1G', filler);
    if (!stderr.includes('No space left')) throw new Error(`cannot fill ${this.path}: ${stderr}`);
    return () => rm(filler, { force: true }).then(() => runOrThrow('sync', ['-f', this.path]));
  }

  private async mount(): Promise<void> {
    const { image, path } = this;
    this.unmount = await changeSystem(`mount -o loop ${image} ${path}`, `umount -l ${path}`);
  }
}
