// Tests devices whose backing storage is temporarily full, as thin-provisioned storage can be. The
// legs (the disks that hold a device's data) are loop devices on sparse files in one 16 MiB tmpfs,
// called the store. With a writeback cache, a write to the full store succeeds, and the following
// sync fails on every leg.
import { mkdirSync, rmSync, truncateSync, writeFileSync } from 'node:fs';

import { needs } from '../support/capabilities.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { runProgram, runSync, type RunResult } from '../support/process/run.ts';
import type { TestProcess } from '../support/process/test-process.ts';

const MIB = 2 ** 20;
const sandbox = new Sandbox();
let daemon: TestProcess;
let disks: string[] = [];

/**
 * Runs qemu-io commands on the device "data", and returns the exit code and output. The cache mode
 * is writeback, so that qemu-io does not sync after each write.
 */
function qemuIo(...commands: readonly string[]): RunResult {
  const args = commands.flatMap((command) => ['-c', command]);
  return runSync(
    sandbox.dir,
    'qemu-io',
    '-f',
    'raw',
    '-t',
    'writeback',
    ...args,
    sandbox.exportUri('data'),
  );
}

/** Returns true if `dmio examine` reports that the leg `disk` stores checksums of its data. */
function hasChecksums(disk: string): boolean {
  const examined = JSON.parse(sandbox.ok('--json', 'examine', disk)) as {
    checksumBytes: number | null;
  };
  return examined.checksumBytes !== null;
}

/**
 * Uses up the free space of the store with the file store/fill. Deleting that file ends the fault.
 */
function fillStore(): void {
  const fill = (): void => writeFileSync(sandbox.path('store/fill'), Buffer.alloc(17 * MIB, 1));
  expect(fill).toThrow('ENOSPC');
}

describe('after a sync has failed on a full store', () => {
  needs('mounts', 'loop devices');

  beforeEach(async () => {
    mkdirSync(sandbox.path('store'));
    runProgram('mount', '-t', 'tmpfs', '-o', 'size=16m', 'none', sandbox.path('store'));
    for (const name of ['a', 'b']) {
      const image = sandbox.path(`store/${name}`);
      writeFileSync(image, '');
      truncateSync(image, 16 * MIB);
      disks.push(runProgram('losetup', '-f', '--show', image));
    }
    daemon = await startDaemon(sandbox.dir);
  });

  afterEach(async () => {
    await daemon.stop('SIGKILL');
    for (const disk of disks) runProgram('losetup', '-d', disk);
    disks = [];
    runProgram('umount', '-l', sandbox.path('store'));
  });

  it('a mirror reports the lost write and recovers by itself', async () => {
    sandbox.ok('create', 'data', '--mirror', ...disks, '--cache', 'writeback', '--assume-clean');
    // Allocate the metadata. Otherwise the delayed checksums of the first write could hit the full store, and a
    // write that coincides with that failure would get the error instead of the FLUSH.
    for (const name of ['a', 'b'])
      runProgram('fallocate', '-o', '15M', '-l', '1M', sandbox.path(`store/${name}`));
    expect(qemuIo('write -P 1 0 1M', 'flush').code).toBe(0);
    fillStore();
    const lost = qemuIo('write -P 2 4M 64k', 'flush');
    expect(lost).toMatchObject({
      stdout: expect.stringContaining('wrote 65536') as string,
      code: 1,
    });
    expect(qemuIo('read -P 1 0 1M').code).toBe(0);

    rmSync(sandbox.path('store/fill'));
    await daemon.waitUntil(() => sandbox.getStatus('data').state === 'in-sync', 100_000);
    expect(qemuIo('read -P 1 0 1M', 'write -P 3 8M 64k', 'flush').code).toBe(0);
    // The daemon opens each leg several times for concurrent syncs, and Linux reports a writeback
    // error once per open file description. Concurrent FUA writes must not bring up the old error
    // again.
    const before = sandbox.getStatus('data').legs.map(({ errors }) => errors);
    const writes = Array.from({ length: 32 }, (_, i) => `aio_write -f -P 4 ${9216 + 4 * i}k 4k`);
    expect(qemuIo(...writes, 'aio_flush').stdout).not.toContain('failed');
    const { legs, sizeBytes } = sandbox.getStatus('data');
    expect(legs.map(({ errors }) => errors)).toEqual(before);

    // A leg that was failed and re-added receives its checksums in the background.
    await daemon.waitUntil(() => disks.every(hasChecksums), 100_000);

    // Stopping the daemon closes the loop devices, which drops their page cache. The checks below
    // therefore see the bytes that are really in the store.
    expect(await daemon.stop()).toBe(0);
    const readBehindLabel = (image: string): Buffer =>
      sandbox.readLegData(image, MIB + (sizeBytes ?? 0)).subarray(MIB);
    const stored = readBehindLabel('store/a');
    expect(stored.equals(readBehindLabel('store/b'))).toBe(true);
    expect(stored.subarray(8 * MIB, 8 * MIB + 65536).every((byte) => byte === 3)).toBe(true);
    for (const disk of disks) sandbox.ok('verify', disk);
  }, 250_000);

  it('a linear device keeps failing FLUSH, because it cannot rewrite what was lost', () => {
    sandbox.ok('create', 'data', '--linear', disks[0] ?? '', '--cache', 'writeback');
    fillStore();
    expect(qemuIo('write -P 2 4M 64k', 'flush').code).toBe(1);
    rmSync(sandbox.path('store/fill'));
    expect(qemuIo('write -P 2 8M 64k', 'flush').code).toBe(1);
  });
});
