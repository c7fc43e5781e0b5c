// A leg on a file system that has shut itself down, as xfs does when its disk dies: from then on nothing can even be
// asked about the file.
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';

import { Place } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { describeAsRoot } from '../support/process/root-only.ts';
import { run } from '../support/process/run.ts';

const place = new Place();
let mount = '';

function must(program: string, ...args: readonly string[]): void {
  expect(run(place.folder, program, ...args)).toMatchObject({ code: 0 });
}

describeAsRoot('a leg whose file system has died', () => {
  beforeEach(() => {
    mount = place.path('mnt');
    mkdirSync(mount);
    must('truncate', '-s', '320M', 'disk');
    must('mkfs.xfs', '-q', 'disk');
    must('mount', '-o', 'loop', 'disk', mount);
  });

  afterEach(() => {
    run(place.folder, 'umount', '-l', mount);
  });

  it.each(['native', 'core'])(
    'takes nobody along, keeps no mirror from starting, and is replaced: log %s',
    async (log) => {
      const dead = join(mount, 'a');
      const daemon = await startDaemon(place.folder);
      place.ok('create', 'data', '--mirror', dead, 'b', '--size', '16M', '--log', log);
      place.ok('wait', 'data', '--in-sync', '--timeout', '60');

      must('xfs_io', '-x', '-c', 'shutdown', mount);
      // By who looks for cut files, and by each change of the legs.
      place.ok('leg', 'fail', 'data', dead);
      expect(await daemon.stop('SIGTERM')).toBe(0);
      await startDaemon(place.folder);
      expect(place.statusOf('data')).toMatchObject({
        state: 'degraded',
        legs: [{ state: 'missing' }, {}],
      });
      place.ok('leg', 'replace', 'data', dead, 'c', '--create');
      place.ok('wait', 'data', '--in-sync', '--timeout', '60');
      must('umount', mount);
    },
  );

  it('right after a stop, as by a power cut, is in sync when it is back: its time is no older than on record', async () => {
    const daemon = await startDaemon(place.folder);
    place.ok('create', 'data', '--mirror', join(mount, 'a'), 'b', '--size', '16M');
    place.ok('wait', 'data', '--in-sync', '--timeout', '60');
    expect(await daemon.stop('SIGTERM')).toBe(0);
    must('xfs_io', '-x', '-c', 'shutdown', mount);
    must('umount', mount);
    must('mount', '-o', 'loop', 'disk', mount);
    const next = await startDaemon(place.folder);
    expect(place.statusOf('data')).toMatchObject({ state: 'in-sync', eventNr: 0 });
    expect(await next.stop('SIGTERM')).toBe(0);
    must('umount', mount);
  });
});
