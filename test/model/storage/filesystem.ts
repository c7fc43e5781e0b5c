// Real filesystems on loop devices, which can be frozen, filled up and cut off from power.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { open, rm } from 'node:fs/promises';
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
  /** The start of the image, by which blkid recognizes the filesystem. */
  readonly firstBlocks = Buffer.alloc(8192);
  private readonly image: string;
  private unmount: Undo | undefined;

  constructor(path: string) {
    this.path = path;
    this.image = `${path}.ext4`;
  }

  async create(): Promise<void> {
    await this.mount(`mkdir ${this.path} && mke2fs -q -t ext4 -b 4096 -m 0 ${this.image} 256M`);
    const image = await open(this.image);
    await image.read(this.firstBlocks).finally(() => image.close());
  }

  async close(): Promise<void> {
    await this.unmount?.();
    this.unmount = undefined;
  }

  /** Discards the page cache and the open transaction of the journal. No file may be open. */
  async cutPower(): Promise<void> {
    const { image, path } = this;
    await runOrThrow('xfs_io', ['-x', '-c', 'shutdown', path]);
    await this.close();
    // The filesystem outlives the unmount if any process on the machine has copied the mount namespace.
    // Mounting the same image would then reuse the loop device, and return the filesystem that is shut down.
    await this.mount(`cp --sparse=always ${image} ${image}.new && mv ${image}.new ${image}`);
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

  private async mount(prepareImage: string): Promise<void> {
    const { image, path } = this;
    const mount = `${prepareImage} && mount -o loop ${image} ${path}`;
    this.unmount = await changeSystem(mount, `umount -l ${path}`);
  }
}
