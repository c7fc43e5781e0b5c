// Tests a mirror leg (one copy of the data) whose requests neither complete nor fail. The mirror
// must fail the leg after its timeout without client errors, and re-add it once all its requests
// have completed. The leg is a file on a FUSE filesystem backed by an NBD server: `pauseServer`
// stops the server, and `freeze` stops the whole filesystem.
import { writeFileSync } from 'node:fs';
import { dirname } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { createFaultyLeg, type FaultyLeg } from '../support/process/faulty-leg.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { runSync, runAsync } from '../support/process/run.ts';

needs('FUSE');

const sandbox = new Sandbox();

/**
 * Starts a daemon with the 4 MiB mirror "data", made of good.img and a leg that the test can pause.
 * Only that leg has a timeout, of one second, and the daemon re-adds it automatically after a
 * failure. `extraArgs` are passed to `dmio create`. Waits until the mirror is in sync, and returns
 * the pausable leg.
 */
async function startMirrorWithFaultyLeg(...extraArgs: readonly string[]): Promise<FaultyLeg> {
  const leg = await createFaultyLeg(sandbox.dir, 'stuck', 'pwrite', 4);
  writeFileSync(sandbox.path('dmiod.toml'), 're-add-delay = 1\n');
  const daemon = await startDaemon(sandbox.dir, '--config', 'dmiod.toml');
  const timeouts = ['--leg-timeout', '0', '--leg-timeout', `${leg.path}=1`];
  const sizes = ['--size', '4M', '--assume-clean', ...timeouts, ...extraArgs];
  sandbox.ok('create', 'data', '--mirror', 'good.img', leg.path, ...sizes);
  await daemon.waitUntil(() => sandbox.getStatus('data').state === 'in-sync');
  return leg;
}

/**
 * Runs a fio job and checks that it succeeds. The first requests wait for the stuck leg, so the job
 * would hang without the leg timeout.
 */
async function expectServed(...job: readonly string[]): Promise<void> {
  const args = [
    '--name=x',
    '--ioengine=nbd',
    `--uri=${sandbox.exportUri('data')}`,
    '--size=4M',
    ...job,
  ];
  const fio = await runAsync(sandbox.dir, 'fio', ...args);
  expect(fio).toMatchObject({ code: 0, stderr: '' });
}

/** The fio options for random 4 KiB reads and writes with data verification. */
const VERIFY = ['--rw=randrw', '--bs=4k', '--iodepth=8', '--verify=crc32c', '--verify_fatal=1'];

it('fails a stuck leg after its timeout, and resyncs it when its requests have completed', async () => {
  const leg = await startMirrorWithFaultyLeg();
  // Record the number of timeouts so far, because on a busy machine the leg may already have timed
  // out.
  const before = sandbox.getStatus('data').legs[1]?.errors.timeout ?? 0;
  leg.pauseServer();
  await expectServed(...VERIFY, '--fsync=32');
  const { state, legs } = sandbox.getStatus('data');
  expect(state).toBe('degraded');
  expect(legs[0]?.state).toBe('in-sync');
  expect(legs[1]).toMatchObject({ state: 'failed', cause: { code: 'timeout', timeoutMs: 1000 } });
  expect(legs[1]?.errors.timeout).toBe(before + 1);
  leg.resumeServer();
  // The daemon re-adds and resyncs the leg automatically.
  sandbox.ok('wait', 'data', '--in-sync', '--timeout', '100');
  const cmpResult = runSync(sandbox.dir, 'cmp', '-n', String(4 * 2 ** 20), 'good.img', leg.path);
  expect(cmpResult).toMatchObject({ code: 0, stdout: '' });
});

it('serves many concurrent reads and accepts leg commands while the filesystem of a leg is frozen', async () => {
  const leg = await startMirrorWithFaultyLeg('--read-policy', 'prefer=1');
  leg.freeze();
  // For large reads the daemon also looks for holes in the leg file, and that lookup must not hang
  // either.
  await expectServed('--rw=randread', '--bs=128k', '--iodepth=128', '--number_ios=500');
  leg.thaw();
  sandbox.ok('wait', 'data', '--in-sync', '--timeout', '100');
  // Leg commands must not block on the frozen filesystem, whether they name the frozen leg or an
  // unknown path. Exit code 4 means that the mirror has no such leg.
  leg.freeze();
  expect(dmio(sandbox.dir, 'leg', 'fail', 'data', '/no/such')).toMatchObject({ code: 4 });
  sandbox.ok('leg', 'fail', 'data', leg.path);
  sandbox.ok('leg', 'replace', 'data', leg.path, 'new.img', '--create');
  leg.thaw();
  sandbox.ok('wait', 'data', '--in-sync', '--timeout', '60');
});

it('changes the safety options and serves clients while a failed leg does not respond', async () => {
  const leg = await startMirrorWithFaultyLeg();
  sandbox.ok('leg', 'fail', 'data', leg.path);
  leg.freeze();
  sandbox.ok('set', 'data', '--checksums', 'off');
  sandbox.ok('set', 'data', '--no-verify-reads');
  await expectServed(...VERIFY);
  expect(sandbox.getStatus('data')).toMatchObject({
    state: 'degraded',
    options: { verifyReads: false },
  });
  leg.thaw();
});

it('removes a stuck leg, and reserves its path until its requests have completed', async () => {
  const leg = await startMirrorWithFaultyLeg();
  leg.pauseServer();
  const write = ['-f', 'raw', '-c', 'write -P 7 0 1M', sandbox.exportUri('data')];
  expect(runSync(sandbox.dir, 'qemu-io', ...write).code).toBe(0);
  const output = sandbox.ok('leg', 'remove', 'data', leg.path);
  expect(output).toContain('when its outstanding I/O completes');
  runSync(sandbox.dir, 'umount', '-l', dirname(leg.path));
  const add = ['leg', 'add', 'data', leg.path, '--create'];
  expect(dmio(sandbox.dir, ...add)).toMatchObject({
    code: 5,
    stderr: expect.stringContaining('was removed, but still has requests in flight') as unknown,
  });
  leg.resumeServer();
  while (dmio(sandbox.dir, ...add).code !== 0);
  sandbox.ok('wait', 'data', '--in-sync', '--timeout', '60');
  expect(sandbox.readLegData(leg.path, 2 ** 20).equals(Buffer.alloc(2 ** 20, 7))).toBe(true);
});
