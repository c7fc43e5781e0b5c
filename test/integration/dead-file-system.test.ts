// A leg on a file system that has shut itself down, as xfs does when its disk dies: from then on nothing can even be
// asked about the file.
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';

import { Sandbox } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { describeAsRoot } from '../support/process/root-only.ts';
import { runSync } from '../support/process/run.ts';

const sandbox = new Sandbox();
let mount = '';

function expectSuccess(program: string, ...args: readonly string[]): void {
  expect(runSync(sandbox.dir, program, ...args)).toMatchObject({ code: 0 });
}

describeAsRoot('a leg whose file system has died', () => {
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

  it.each(['native', 'core'])(
    'takes nobody along, keeps no mirror from starting, and is replaced: log %s',
    async (log) => {
      const deadLeg = join(mount, 'a');
      const daemon = await startDaemon(sandbox.dir);
      sandbox.ok('create', 'data', '--mirror', deadLeg, 'b', '--size', '16M', '--log', log);
      sandbox.ok('wait', 'data', '--in-sync', '--timeout', '60');

      expectSuccess('xfs_io', '-x', '-c', 'shutdown', mount);
      // By who looks for cut files, and by each change of the legs.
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

  it('right after a stop, as by a power cut, is in sync when it is back: its time is no older than on record', async () => {
    const daemon = await startDaemon(sandbox.dir);
    sandbox.ok('create', 'data', '--mirror', join(mount, 'a'), 'b', '--size', '16M');
    sandbox.ok('wait', 'data', '--in-sync', '--timeout', '60');
    expect(await daemon.stop('SIGTERM')).toBe(0);
    expectSuccess('xfs_io', '-x', '-c', 'shutdown', mount);
    expectSuccess('umount', mount);
    expectSuccess('mount', '-o', 'loop', 'disk', mount);
    const next = await startDaemon(sandbox.dir);
    expect(sandbox.getStatus('data')).toMatchObject({ state: 'in-sync', eventNr: 0 });
    expect(await next.stop('SIGTERM')).toBe(0);
    expectSuccess('umount', mount);
  });
});
