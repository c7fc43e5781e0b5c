// Follows docs/tasks/recovery.md with loop devices as disks. A daemon with an empty state directory stands for the
// reinstalled system, and for dmiod in the live system.
import { mkdirSync, readFileSync, renameSync, rmSync } from 'node:fs';
import { join } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { startDaemon } from '../support/process/programs.ts';
import { runProgram } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import type { TestProcess } from '../support/process/test-process.ts';
import { sectionToScript } from '../support/repository/console-blocks.ts';
import { DocShell } from '../support/repository/doc-shell.ts';
import { ROOT } from '../support/root.ts';

const readDoc = (path: string): string => readFileSync(join(ROOT, path), 'utf8');
const getSection = (title: string): string =>
  sectionToScript(readDoc('docs/tasks/recovery.md'), title);
const URI = `'nbd+unix:///data?socket=/run/dmiod/nbd.sock'`;

// Those commands need systemd and the nbd driver, so test/system/vm/tutorial.test.ts runs them.
it('restores the services with commands of the setup page, none of which erases a disk', () => {
  const setup = readDoc('docs/setup/one-host.md').split('\n');
  const script = getSection('Restore the mount, the schedules and the alerts');
  expect(script.split('\n').filter((line) => !setup.includes(line))).toEqual([]);
  expect(script).not.toMatch(/mkfs|dmio create/);
});

describe('a mirror of two disks', () => {
  needs('mounts', 'loop devices');
  const sandbox = new Sandbox();
  let shell: DocShell;
  let daemon: TestProcess;
  let disks: string[] = [];

  const follow = (title: string): Promise<string> => shell.ok(getSection(title));
  const hashDisks = (): Promise<string> => shell.ok('sha256sum b.disk c.disk');

  // The mirror gets an ext4 that has crashed: the file "old" is in place, and "new" is only in the journal.
  beforeEach(async () => {
    disks = ['b.disk', 'c.disk'].map((name) => {
      runProgram('truncate', '--size=64M', sandbox.path(name));
      return runProgram('losetup', '--find', '--show', sandbox.path(name));
    });
    const [b = '', c = ''] = disks;
    for (const name of ['top', 'out']) mkdirSync(sandbox.path(name));
    shell = new DocShell(sandbox.dir, {
      ...{ '/dev/sdb': b, '/dev/sdc': c, '/dev/disk/by-id/DISK1': b, '/dev/disk/by-id/DISK2': c },
      ...{ '/mnt': sandbox.path('top'), '/rescue': sandbox.path('out') },
    });
    daemon = await startDaemon(sandbox.dir);
    await shell.ok(`dmio create data --mirror /dev/sdb /dev/sdc --snapshot-space 16M
      mkdir tree; echo old >tree/old; mke2fs -q -t ext4 -b 4096 -d tree fs 24M
      mount -o loop fs /mnt; echo new >/mnt/new; sync /mnt/new; cp fs crashed; umount /mnt
      nbdcopy --flush crashed ${URI}
      dmio snapshot create data@first`);
  });

  afterEach(async () => {
    await shell.run('umount /mnt');
    await daemon.stop();
    for (const disk of disks) {
      // The read-only flag would outlast the loop device's use by this test.
      runProgram('blockdev', '--setrw', disk);
      runProgram('losetup', '--detach', disk);
    }
  });

  it('returns on a reinstalled system with its snapshots, holds and safety options, and continues its backup', async () => {
    await shell.ok(`dmio set data --exclusive; dmio snapshot hold data@first; dmio backup data backup
      qemu-io -f raw -c 'write -P 7 30M 64k' ${URI}`);
    await daemon.stop();
    rmSync(sandbox.path('state'), { recursive: true });
    daemon = await startDaemon(sandbox.dir);
    const output = await follow('Start the mirror on a reinstalled system');
    expect(output).toMatch(/data is HEALTHY[^]*first/);
    expect(sandbox.getStatus('data').options.exclusive).toBe(true);
    expect((await shell.run('dmio snapshot remove data@first')).stdout).toContain('held');
    const backup: unknown = JSON.parse(sandbox.ok('backup', 'data', 'backup', '--json'));
    expect(backup).toMatchObject({ readBytes: 64 * 1024 });
    await shell.ok('dmio verify backup; dmio scrub data --dry-run; dmio status --check');
  });

  /** Runs `rescue` on protected disks, checks that they are unchanged, and boots the host again. */
  async function inLiveSystem(rescue: () => Promise<void>): Promise<void> {
    const before = await hashDisks();
    renameSync(sandbox.path('state'), sandbox.path('host-state'));
    await follow('Protect the legs in a live system');
    await rescue();
    await shell.ok('blockdev --setrw /dev/sdb /dev/sdc; rm -rf state; mv host-state state');
    expect(await hashDisks()).toBe(before);
    daemon = await startDaemon(sandbox.dir);
  }

  async function rescueWithDmiod(): Promise<void> {
    daemon = await startDaemon(sandbox.dir);
    await follow('Rescue the data with dmiod');
    expect(await shell.ok('cat /mnt/old /mnt/new; umount /mnt')).toBe('old\nnew\n');
    await daemon.stop();
  }

  it.each(['SIGTERM', 'SIGKILL'] as const)(
    'is unchanged and healthy after every kind of rescue that follows a %s',
    async (signal) => {
      await daemon.stop(signal);
      await inLiveSystem(async () => {
        expect((await shell.run('mount -o ro,noload /dev/sdb /mnt')).code).not.toBe(0);
        await rescueWithDmiod();
        await follow('Mount a leg without dmiod');
        expect(await shell.ok('ls /rescue/files')).toBe('lost+found\nold\n');
        await follow('Get the latest files after a crash');
        expect(await shell.ok('cat /mnt/new; umount /mnt')).toBe('new\n');
      });
      await shell.ok('dmio wait data --in-sync; dmio scrub data --dry-run; dmio status --check');
      expect(sandbox.ok('events', '--json')).not.toContain('leg-modified');
      expect(sandbox.ok('snapshot', 'ls')).toContain('first');
    },
  );

  it('is rescued from the current leg if the first one is stale', async () => {
    await shell.ok(`dmio leg fail data /dev/sdb; qemu-io -f raw -c 'write -P 7 30M 64k' ${URI}`);
    await daemon.stop();
    await inLiveSystem(async () => {
      const lines = (await follow('Choose a leg without dmiod')).trim().split('\n');
      const [b = NaN, c = NaN] = lines.map((line) =>
        Math.max(...line.split(' ').slice(1).map(Number)),
      );
      expect(c).toBeGreaterThan(b);
      await rescueWithDmiod();
      await shell.ok(`qemu-io -r -f raw -c 'read -P 7 30M 64k' /rescue/data.img`);
    });
    expect(sandbox.getStatus('data').legs.map(({ state }) => state)).toEqual(['stale', 'in-sync']);
  });

  it('keeps what was written behind the label of the adopted disk', async () => {
    await shell.ok(`dmio remove data
      mount -o loop,offset=1M /dev/sdb /mnt; echo outside >/mnt/outside; umount /mnt`);
    await follow('Write to a disk without dmiod');
    await shell.ok('dmio scrub data --dry-run; cmp -i 1M -n 24M b.disk c.disk');
    expect(await shell.ok(`debugfs -R 'cat outside' 'c.disk?offset=1048576'`)).toContain(
      'outside\n',
    );
    expect(sandbox.ok('snapshot', 'ls')).not.toContain('first');
  });
});
