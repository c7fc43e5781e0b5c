// Tests that the snapshot schedule lets idle disks sleep. The kernel counts the requests of the legs, which are
// loop devices.
import { readFileSync } from 'node:fs';
import { basename } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { runQemuIo } from '../support/daemon/generations.ts';
import { startDaemon } from '../support/process/programs.ts';
import { runProgram } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';

/** The completed reads, writes, discards and flushes in the file `stat` (Documentation/block/stat.rst). */
const REQUEST_FIELDS = [0, 4, 11, 15];
const sandbox = new Sandbox();
const disks: string[] = [];

function countRequests(): string[][] {
  return disks.map((disk) => {
    const fields = readFileSync(`/sys/block/${basename(disk)}/stat`, 'utf8')
      .trim()
      .split(/ +/);
    return fields.filter((_, index) => REQUEST_FIELDS.includes(index));
  });
}

describe('a scheduled snapshot', () => {
  needs('loop devices');

  afterEach(() => {
    for (const disk of disks.splice(0)) runProgram('losetup', '--detach', disk);
  });

  it('sends no request to the disks of an unchanged mirror', async () => {
    for (const file of ['a.img', 'b.img'].map((name) => sandbox.path(name))) {
      runProgram('truncate', '--size', '32M', file);
      disks.push(runProgram('losetup', '--find', '--show', file));
    }
    await startDaemon(sandbox.dir);
    sandbox.ok('create', 'data', '--mirror', ...disks);
    const runSchedule = (): string =>
      sandbox.ok('snapshot', 'create', 'data', '--label', 'hourly', '--keep', '24', '--if-active');
    await runQemuIo(sandbox, ['write -q -P 1 0 1M']);
    expect(runSchedule()).toContain('created snapshot');
    // A suspension cleans the bitmap, which would otherwise happen during the measurement.
    for (const command of ['suspend', 'resume']) sandbox.ok(command, 'data');
    const before = countRequests();
    // For an attached device, the command first syncs the filesystems, which sends a flush.
    await runQemuIo(sandbox, ['flush']);
    expect(runSchedule()).toContain('has not changed');
    expect(countRequests()).toEqual(before);
    await runQemuIo(sandbox, ['write -q -P 2 0 4k']);
    expect(runSchedule()).toContain('created snapshot');
  });
});
