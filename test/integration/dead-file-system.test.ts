// Tests a mirror leg (one copy of the data) on a filesystem that has shut down, as XFS does when
// its disk dies. After the shutdown, even stat(2) on the leg file fails.
//
// The log type selects where a mirror tracks dirty regions: "native" (the default) in metadata at
// the end of each leg, and "core" in memory.
//
// The programs run as real processes. `Sandbox` gives each test a new directory, and `sandbox.ok`
// runs a `dmio` command that must succeed.
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';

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

  it.each(['internal', 'external:.'])(
    'does not crash the daemon or prevent a restart, and can be replaced: metadata %s',
    async (metadata) => {
      const deadLeg = join(mount, 'a');
      const daemon = await startDaemon(sandbox.dir);
      sandbox.ok(
        'create',
        'data',
        '--mirror',
        deadLeg,
        'b',
        '--size',
        '16M',
        '--metadata',
        metadata,
      );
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
    },
  );

  it('is still in sync after a power cut just after a stop, because its modification time was persisted', async () => {
    const daemon = await startDaemon(sandbox.dir);
    sandbox.ok('create', 'data', '--mirror', join(mount, 'a'), 'b', '--size', '16M');
    sandbox.ok('wait', 'data', '--in-sync', '--timeout', '60');
    expect(await daemon.stop('SIGTERM')).toBe(0);
    expectSuccess('xfs_io', '-x', '-c', 'shutdown', mount);
    expectSuccess('umount', mount);
    expectSuccess('mount', '-o', 'loop', 'disk', mount);
    // The shutdown has discarded unsynced metadata, like a power cut. If the leg's modification
    // time were lost, the daemon would assume that another program had changed the leg.
    const next = await startDaemon(sandbox.dir);
    expect(sandbox.getStatus('data')).toMatchObject({ state: 'in-sync', eventNr: 0 });
    expect(await next.stop('SIGTERM')).toBe(0);
    expectSuccess('umount', mount);
  });
});
