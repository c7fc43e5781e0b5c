// Tests a mirror leg (one copy of the data) on a filesystem that has shut down, as XFS does when
// its disk dies. After the shutdown, even stat(2) on the leg file fails.
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';
import type { TestProcess } from '../support/process/test-process.ts';

const sandbox = new Sandbox();
let mount = '';

/** Runs a program in the test's directory, and checks that it exits with code 0. */
function expectSuccess(program: string, ...args: readonly string[]): void {
  expect(runSync(sandbox.dir, program, ...args)).toMatchObject({ code: 0 });
}

describe('a leg whose filesystem has shut down', () => {
  needs('mounts', 'loop devices');

  beforeEach(() => {
    mount = sandbox.path('mnt');
    mkdirSync(mount);
    expectSuccess('truncate', '-s', '320M', 'disk');
    expectSuccess('mkfs.xfs', '-q', 'disk');
    expectSuccess('mount', '-o', 'loop', 'disk', mount);
  });

  afterEach(() => {
    runSync(sandbox.dir, 'umount', '-l', mount);
  });

  it('does not crash the daemon or prevent a restart, and can be replaced', async () => {
    const deadLeg = join(mount, 'a');
    const daemon = await startDaemon(sandbox.dir);
    sandbox.ok('create', 'data', '--mirror', deadLeg, 'b', '--size', '16M');
    sandbox.ok('wait', 'data', '--in-sync', '--timeout', '60');

    expectSuccess('xfs_io', '-x', '-c', 'shutdown', mount);
    // The daemon queries the dead file in its periodic check for truncated legs and in every leg
    // command. Neither may crash it.
    sandbox.ok('leg', 'fail', 'data', deadLeg);
    expect(await daemon.stop('SIGTERM')).toBe(0);
    await startDaemon(sandbox.dir);
    expect(sandbox.getStatus('data')).toMatchObject({
      state: 'degraded',
      legs: [{ state: 'missing' }, {}],
    });
    sandbox.ok('leg', 'replace', 'data', deadLeg, 'c', '--create');
    sandbox.ok('wait', 'data', '--in-sync', '--timeout', '60');
    expectSuccess('umount', mount);
  });

  it('fails only that leg when it is the target of a metadata write', async () => {
    const daemon = await startDaemon(sandbox.dir);
    sandbox.ok('create', 'data', '--mirror', join(mount, 'a'), 'b', '--size', '16M');
    expectSuccess('xfs_io', '-x', '-c', 'shutdown', mount);
    // This option is stored in the superblocks.
    sandbox.ok('set', 'data', '--no-verify-reads');
    expect(sandbox.getStatus('data').legs).toMatchObject([
      { state: 'failed' },
      { state: 'in-sync' },
    ]);
    expect(await daemon.stop('SIGTERM')).toBe(0);
  });

  it('is still in sync after a power cut just after a stop, because its modification time was persisted', async () => {
    const daemon = await startDaemon(sandbox.dir);
    sandbox.ok('create', 'data', '--mirror', join(mount, 'a'), 'b', '--size', '16M');
    sandbox.ok('wait', 'data', '--in-sync', '--timeout', '60');
    expect(await daemon.stop('SIGTERM')).toBe(0);
    expectSuccess('xfs_io', '-x', '-c', 'shutdown', mount);
    expectSuccess('umount', mount);
    // Mount a copy, because a mount namespace of another test may keep the dead filesystem alive,
    // and the same image would then yield that filesystem again.
    expectSuccess('cp', 'disk', 'copy');
    expectSuccess('mount', '-o', 'loop', 'copy', mount);
    // The shutdown has discarded unsynced metadata, like a power cut. If the leg's modification
    // time were lost, the daemon would assume that another program had changed the leg.
    const next = await startDaemon(sandbox.dir);
    expect(sandbox.getStatus('data')).toMatchObject({ state: 'in-sync', eventNr: 0 });
    expect(await next.stop('SIGTERM')).toBe(0);
    expectSuccess('umount', mount);
  });

  describe.each([
    ['mirror', ['--mirror', 'mnt/a', 'mnt/b', '--size', '8M']],
    ['linear device', ['--linear', 'mnt/linear']],
  ])('and holds the only copies of an unflushed write to a %s', (_, args) => {
    let daemon: TestProcess;

    beforeEach(async () => {
      expectSuccess('truncate', '-s', '1M', 'mnt/linear');
      daemon = await startDaemon(sandbox.dir);
      sandbox.ok('create', 'data', ...args);
      sandbox.ok('create', 'other', '--mirror', 'c', 'd', '--size', '8M');
      const write = ['-t', 'unsafe', '-f', 'raw', '-c', 'write 0 4k'];
      expectSuccess('qemu-io', ...write, sandbox.exportUri('data'));
      expectSuccess('xfs_io', '-x', '-c', 'shutdown', mount);
    });

    it('makes dmio remove fail, although the device is removed', async () => {
      const { code, stderr } = dmio(sandbox.dir, 'remove', 'data');
      expect(code).toBe(1);
      expect(stderr).toContain('data was removed, but the final flush');
      expect(dmio(sandbox.dir, 'status', 'data').code).toBe(4);
      expect(await daemon.stop('SIGTERM')).toBe(0);
    });

    it('makes the daemon exit with 1, after stopping its other devices cleanly', async () => {
      expect(await daemon.stop('SIGTERM')).toBe(1);
      expect(daemon.stderr).toContain('"devices":"data"');
      expect(JSON.parse(sandbox.ok('examine', 'c', '--json'))).toMatchObject({
        superblock: { clean: true },
      });
    });
  });
});
