// The CSI driver for kernels without the nbd driver, which attaches a mirror through nbdfuse and a
// loop device. Such a device survives neither a restart of dmiod nor an online expansion.
import { spawn } from 'node:child_process';
import { closeSync, existsSync, openSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { findMount, run, type Attacher, type Daemon } from '../../../../kubernetes/agent/host.ts';
import { runProgram } from '../../../../kubernetes/program.ts';
import { waitFor } from '../../../../kubernetes/runtime.ts';

interface Attachment {
  readonly device: string;
  readonly epoch: number | null;
}

/** These numbers lie above those that `losetup --find` gives to other tests. */
const LOOP_NUMBERS = Array.from({ length: 64 }, (_, i) => 100 + i);

/**
 * Returns a new loop device for `file`. The kernel syncs the file during the setup, which takes as long as the mirror
 * is suspended. `losetup --find` would meanwhile wait for that same device on all nodes, because they share one kernel.
 */
async function attachLoopDevice(file: string): Promise<string> {
  let failure: unknown = 'all are in use';
  for (const name of LOOP_NUMBERS.map((number) => `loop${number}`)) {
    if (existsSync(`/sys/block/${name}/loop`)) continue;
    try {
      await run('flock', '--nonblock', `/dev/shm/dmiod-${name}`, 'losetup', `/dev/${name}`, file);
      return `/dev/${name}`;
    } catch (error) {
      failure = error;
    }
  }
  throw new Error(`cannot set up a loop device for ${file}: ${String(failure)}`);
}

function createFuseAttacher(daemon: Daemon): Attacher {
  const toPath = (name: string, suffix: string) => join(dirname(daemon.socket), name + suffix);
  const read = (name: string): Attachment | undefined =>
    findMount(toPath(name, '.fuse')) && existsSync(toPath(name, '.loop'))
      ? (JSON.parse(readFileSync(toPath(name, '.loop'), 'utf8')) as Attachment)
      : undefined;
  return {
    prepare: () => Promise.resolve(),
    find({ name, epoch, connections }) {
      const attachment = connections > 0 ? read(name) : undefined;
      return attachment?.epoch === epoch ? attachment.device : undefined;
    },
    // nbdfuse prints a line for each failed request.
    hasFailedIo: ({ name }) =>
      read(name) !== undefined && readFileSync(toPath(name, '.errors')).length > 0,
    async attach(name) {
      const [file, pidFile] = [toPath(name, '.fuse'), toPath(name, '.pid')];
      const epoch = (await daemon.find(name))?.epoch ?? null;
      rmSync(pidFile, { force: true });
      writeFileSync(file, '');
      const uri = `nbd+unix:///${name}?socket=${toPath('nbd', '.sock')}`;
      const errors = openSync(toPath(name, '.errors'), 'w');
      // nbdfuse must outlive the agent, as a /dev/nbdN does.
      spawn('nbdfuse', ['-C', '1', '-P', pidFile, file, uri], {
        stdio: ['ignore', 'ignore', errors],
        detached: true,
      });
      closeSync(errors);
      await waitFor(
        () => existsSync(pidFile) || undefined,
        () => `nbdfuse has not opened ${name}`,
      );
      const device = await attachLoopDevice(file);
      writeFileSync(toPath(name, '.loop'), JSON.stringify({ device, epoch }));
      return device;
    },
    async detach(name) {
      const attachment = read(name);
      rmSync(toPath(name, '.loop'), { force: true });
      if (attachment !== undefined) {
        // Other programs use the same loop devices.
        await run('blockdev', '--setrw', attachment.device);
        await run('losetup', '--detach', attachment.device);
      }
      if (findMount(toPath(name, '.fuse'))) await run('umount', '--lazy', toPath(name, '.fuse'));
      for (const suffix of ['.fuse', '.pid', '.errors'])
        rmSync(toPath(name, suffix), { force: true });
    },
  };
}

await runProgram(createFuseAttacher);
