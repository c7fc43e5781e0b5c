// All legs are loop devices on one thin store (a small tmpfs) that is full for a moment. With a writeback cache the
// writes succeed and the following sync fails on every leg.
import { mkdirSync, rmSync, truncateSync, writeFileSync } from 'node:fs';

import { Sandbox } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { describeAsRoot, runProgram } from '../support/process/root-only.ts';
import { runSync, type RunResult } from '../support/process/run.ts';
import type { TestProcess } from '../support/process/test-process.ts';

const MIB = 2 ** 20;
const place = new Sandbox();
let daemon: TestProcess;
let disks: string[] = [];

/** Runs qemu-io with a writeback cache, so that only an explicit `flush` syncs. */
function qemuIo(...commands: readonly string[]): RunResult {
  const args = commands.flatMap((command) => ['-c', command]);
  return runSync(
    place.dir,
    'qemu-io',
    '-f',
    'raw',
    '-t',
    'writeback',
    ...args,
    place.exportUri('data'),
  );
}

function fillStore(): void {
  const fill = (): void => writeFileSync(place.path('store/fill'), Buffer.alloc(17 * MIB, 1));
  expect(fill).toThrow('ENOSPC');
}

describeAsRoot('after a sync has failed on a full store', () => {
  beforeEach(async () => {
    mkdirSync(place.path('store'));
    runProgram('mount', '-t', 'tmpfs', '-o', 'size=16m', 'none', place.path('store'));
    for (const name of ['a', 'b']) {
      const image = place.path(`store/${name}`);
      writeFileSync(image, '');
      truncateSync(image, 16 * MIB);
      disks.push(runProgram('losetup', '-f', '--show', image));
    }
    daemon = await startDaemon(place.dir);
  });

  afterEach(async () => {
    await daemon.stop('SIGKILL');
    for (const disk of disks) runProgram('losetup', '-d', disk);
    disks = [];
    runProgram('umount', '-l', place.path('store'));
  });

  it('a mirror reports the lost write and recovers by itself', async () => {
    place.ok('create', 'data', '--mirror', ...disks, '--cache', 'writeback', '--assume-clean');
    expect(qemuIo('write -P 1 0 1M', 'flush').code).toBe(0);
    fillStore();
    const lost = qemuIo('write -P 2 4M 64k', 'flush');
    expect([lost.stdout, lost.code]).toEqual([expect.stringContaining('wrote 65536'), 1]);
    expect(qemuIo('read -P 1 0 1M').code).toBe(0);

    rmSync(place.path('store/fill'));
    await daemon.waitUntil(() => place.getStatus('data').state === 'in-sync', 100_000);
    expect(qemuIo('read -P 1 0 1M', 'write -P 3 8M 64k', 'flush').code).toBe(0);
    // Concurrent syncs use the other file descriptions, which must not report the old error again.
    const before = place.getStatus('data').legs.map(({ errors }) => errors);
    const writes = Array.from({ length: 32 }, (_, i) => `aio_write -f -P 4 ${9216 + 4 * i}k 4k`);
    expect(qemuIo(...writes, 'aio_flush').stdout).not.toContain('failed');
    const { legs, sizeBytes } = place.getStatus('data');
    expect(legs.map(({ errors }) => errors)).toEqual(before);

    // Closing the loop devices drops their page cache, so what follows sees the stored bytes.
    expect(await daemon.stop()).toBe(0);
    const stored = place.readLegData('store/a', sizeBytes ?? 0);
    expect(stored.equals(place.readLegData('store/b', sizeBytes ?? 0))).toBe(true);
    expect(stored.subarray(8 * MIB, 8 * MIB + 65536).every((byte) => byte === 3)).toBe(true);
    for (const disk of disks) place.ok('verify', disk);
  }, 150_000);

  it('a linear device keeps failing FLUSH, because it cannot rewrite what was lost', () => {
    place.ok(
      'create',
      'data',
      '--table',
      `0 32768 linear ${disks[0] ?? ''} 0`,
      '--cache',
      'writeback',
    );
    fillStore();
    expect(qemuIo('write -P 2 4M 64k', 'flush').code).toBe(1);
    rmSync(place.path('store/fill'));
    expect(qemuIo('write -P 2 8M 64k', 'flush').code).toBe(1);
  });
});
