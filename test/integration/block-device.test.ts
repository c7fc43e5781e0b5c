// Tests re-adding a mirror leg (one copy of the data) that is a block device, with a real daemon
// and loop devices. The daemon must detect whether another program wrote to the disk while the leg
// was failed. test/commands/cache.test.ts covers client I/O on 4096-byte sectors.
//
// A re-add returns a failed leg to the mirror. A bitmap resync then copies only the 64 KiB regions
// that the leg missed. After a write by another program, only a full resync makes the legs
// identical again.
import { rmSync } from 'node:fs';
import { join } from 'node:path';

import type { LegReport } from '../../core/control/status.ts';
import { needs } from '../support/capabilities.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { createSparseFile } from '../support/process/nbd-servers.ts';
import { runProgram, runSync } from '../support/process/run.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const dir = createTempDir();
const loops: string[] = [];

/** Creates a 17 MiB loop device with 4096-byte sectors, and returns its path. */
function createLoopDevice(name: string): string {
  const path = join(dir, name);
  createSparseFile(path, 17 * 2 ** 20);
  const device = runProgram('losetup', '-f', '--show', '--sector-size', '4096', path);
  loops.push(device);
  return device;
}

afterAll(() => {
  for (const device of loops) runProgram('losetup', '-d', device);
});

describe('a re-added disk', () => {
  needs('loop devices');

  const file = join(dir, 'file.img');

  /**
   * Runs `dmio`, checks that it exits with `code`, and returns its stdout. If `code` is 0, also
   * checks that stderr is empty.
   */
  function expectDmio(code: number, ...args: readonly string[]): string {
    const result = dmio(dir, ...args);
    expect(result).toMatchObject(code === 0 ? { code, stderr: '' } : { code });
    return result.stdout;
  }

  /** Runs one qemu-io command on the mirror "data", and checks that it succeeds. */
  function write(command: string): void {
    const uri = `nbd+unix:///data?socket=${dir}/nbd.sock`;
    expect(runSync(dir, 'qemu-io', '-f', 'raw', '-c', command, uri).code).toBe(0);
  }

  /**
   * Starts a daemon, creates the mirror "data" from a regular file and `disk`, fills the mirror
   * with the byte 7, and waits until it is in sync.
   */
  async function createMirrorWith(disk: string): Promise<void> {
    rmSync(file, { force: true });
    await startDaemon(dir);
    const args = ['--size', '15M', '--region-size', '64K'];
    expectDmio(0, 'create', 'data', '--mirror', file, disk, '--force', ...args);
    write('write -P 7 0 15M');
    expectDmio(0, 'wait', 'data', '--in-sync', '--timeout', '50');
  }

  /**
   * Re-adds the disk, waits for the resync, and returns the number of bytes that were out of sync.
   */
  function reAddLeg(disk: string, ...options: readonly string[]): number {
    const report = JSON.parse(
      expectDmio(0, 'leg', 're-add', 'data', disk, '--json', ...options),
    ) as LegReport;
    expectDmio(0, 'wait', 'data', '--in-sync', '--timeout', '50');
    return report.outOfSyncBytes;
  }

  /** Removes the mirror, and then checks that `disk` and the file leg have identical contents. */
  function expectLegsEqual(disk: string): void {
    expectDmio(0, 'remove', 'data');
    expect(runSync(dir, 'cmp', '-n', '15M', '-i', '0:1M', file, disk)).toMatchObject({ code: 0 });
  }

  it.each(['closed in between', 'kept open'])(
    'gets a bitmap resync, unless its label was overwritten, when it was %s',
    async (variant) => {
      const disk = createLoopDevice(variant);
      await createMirrorWith(disk);
      for (const [isWritten, outOfSyncBytes] of [
        [false, 65536],
        [true, 15 * 2 ** 20],
      ] as const) {
        expectDmio(0, 'leg', 'fail', 'data', disk);
        write('write -P 8 1M 4k');
        if (variant === 'closed in between') {
          // A re-add that fails, here because the disk is read-only, makes the daemon close the
          // disk.
          runProgram('blockdev', '--setro', disk);
          expectDmio(1, 'leg', 're-add', 'data', disk);
          runProgram('blockdev', '--setrw', disk);
        }
        if (isWritten) runProgram('dd', 'if=/dev/zero', `of=${disk}`, 'bs=1M', 'count=8');
        expect(reAddLeg(disk, ...(isWritten ? ['--force'] : []))).toBe(outOfSyncBytes);
      }
      expectLegsEqual(disk);
    },
  );
});
