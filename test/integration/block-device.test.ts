// A disk as a leg, which was out: loop devices. What blocks of 4096 bytes mean to clients is
// test/commands/cache's.
import { join } from 'node:path';

import type { LegReport } from '../../core/control/status.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { blank } from '../support/process/nbd-servers.ts';
import { run } from '../support/process/run.ts';
import { describeAsRoot, runProgram } from '../support/process/root-only.ts';
import { tempDirectory } from '../support/util/temp-dir.ts';

const folder = tempDirectory();
const loops: string[] = [];

function loopDevice(name: string): string {
  const path = join(folder, name);
  blank(path, 16 * 2 ** 20);
  const device = runProgram('losetup', '-f', '--show', '--sector-size', '4096', path);
  loops.push(device);
  return device;
}

afterAll(() => {
  for (const device of loops) runProgram('losetup', '-d', device);
});

describeAsRoot('a disk that was out', () => {
  const file = join(folder, 'file.img');

  function tell(code: number, ...args: readonly string[]): string {
    const ran = dmio(folder, ...args);
    expect(ran).toMatchObject(code === 0 ? { code, stderr: '' } : { code });
    return ran.stdout;
  }

  function write(what: string): void {
    const uri = `nbd+unix:///data?socket=${folder}/nbd.sock`;
    expect(run(folder, 'qemu-io', '-f', 'raw', '-c', what, uri).code).toBe(0);
  }

  async function mirrorWith(disk: string): Promise<void> {
    await startDaemon(folder);
    const how = ['--size', '16M', '--log', 'core', '--region-size', '64K'];
    tell(0, 'create', 'data', '--mirror', file, disk, ...how);
    write('write -P 7 0 16M');
    tell(0, 'wait', 'data', '--in-sync', '--timeout', '50');
  }

  /** How many bytes it is found to lack. */
  function readd(disk: string): number {
    const back = JSON.parse(tell(0, 'leg', 're-add', 'data', disk, '--json')) as LegReport;
    tell(0, 'wait', 'data', '--in-sync', '--timeout', '50');
    return back.outOfSyncBytes;
  }

  function expectEqual(disk: string): void {
    tell(0, 'remove', 'data');
    expect(run(folder, 'cmp', file, disk)).toMatchObject({ code: 0 });
  }

  it.each(['let go of', 'held all the time'])(
    'and %s meanwhile gets what it missed if nobody has written to it since, else everything',
    async (how) => {
      const disk = loopDevice(how);
      await mirrorWith(disk);
      for (const [isWritten, lacks] of [
        [false, 65536],
        [true, 16 * 2 ** 20],
      ] as const) {
        tell(0, 'leg', 'fail', 'data', disk);
        write('write -P 8 1M 4k');
        if (how === 'let go of') {
          runProgram('blockdev', '--setro', disk);
          tell(1, 'leg', 're-add', 'data', disk);
          runProgram('blockdev', '--setrw', disk);
        }
        if (isWritten) runProgram('dd', 'if=/dev/zero', `of=${disk}`, 'bs=1M', 'seek=4', 'count=8');
        expect(readd(disk)).toBe(lacks);
      }
      expectEqual(disk);
    },
  );
});
