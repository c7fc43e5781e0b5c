// A leg whose server, or whole file system, has stopped: nothing is answered, nothing fails. It is taken out when its
// time-out has passed, the client sees no error, and it comes back when all it was given has ended.
import { writeFileSync } from 'node:fs';
import { dirname } from 'node:path';

import { createFaultyLeg, type FaultyLeg } from '../support/process/faulty-leg.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { runSync, runAsync } from '../support/process/run.ts';

const sandbox = new Sandbox();

/** `data`, of good.img and a leg that can be stopped, with a time-out of a second. */
async function create(...extraArgs: readonly string[]): Promise<FaultyLeg> {
  const leg = await createFaultyLeg(sandbox.dir, 'stuck', 'pwrite', 4);
  writeFileSync(sandbox.path('dmiod.toml'), 're-add-delay = 1\n');
  const daemon = await startDaemon(sandbox.dir, '--config', 'dmiod.toml');
  const timeouts = ['--leg-timeout', '0', '--leg-timeout', `${leg.path}=1`];
  const sizes = ['--size', '4M', '--assume-clean', ...timeouts, ...extraArgs];
  sandbox.ok('create', 'data', '--mirror', 'good.img', leg.path, ...sizes);
  await daemon.waitUntil(() => sandbox.getStatus('data').state === 'in-sync');
  return leg;
}

/** Every request of it waits for the stuck leg at first: without a time-out it would never end. */
async function expectServed(...job: readonly string[]): Promise<void> {
  const args = [
    '--name=x',
    '--ioengine=nbd',
    `--uri=${sandbox.exportUri('data')}`,
    '--size=4M',
    ...job,
  ];
  const fio = await runAsync(sandbox.dir, 'fio', ...args);
  expect([fio.code, fio.stderr]).toEqual([0, '']);
}

const VERIFY = ['--rw=randrw', '--bs=4k', '--iodepth=8', '--verify=crc32c', '--verify_fatal=1'];

it('is given up on in time, is not believed meanwhile, and comes back when it has ended', async () => {
  const leg = await create();
  // Where the machine has stalled, it was out once before.
  const before = sandbox.getStatus('data').legs[1]?.errors.timeout ?? 0;
  leg.pauseServer();
  await expectServed(...VERIFY, '--fsync=32');
  const { state, legs } = sandbox.getStatus('data');
  expect([state, legs[0]?.state]).toEqual(['degraded', 'in-sync']);
  expect(legs[1]).toMatchObject({ state: 'failed', cause: { code: 'timeout', timeoutMs: 1000 } });
  expect(legs[1]?.errors.timeout).toBe(before + 1);
  leg.resumeServer();
  // The daemon brings it back by itself, with what it missed.
  sandbox.ok('wait', 'data', '--in-sync', '--timeout', '100');
  const cmpResult = runSync(sandbox.dir, 'cmp', '-n', String(4 * 2 ** 20), 'good.img', leg.path);
  expect([cmpResult.stdout, cmpResult.code]).toEqual(['', 0]);
});

it('is given up on with more reads under way than its file system takes, or when that answers nothing at all', async () => {
  const leg = await create('--read-policy', 'prefer=1', '--log', 'core');
  leg.freeze();
  // Of long READs the holes are sent as such: somebody asks where they are.
  await expectServed('--rw=randread', '--bs=128k', '--iodepth=128', '--number_ios=500');
  leg.thaw();
  sandbox.ok('wait', 'data', '--in-sync', '--timeout', '100');
  // Nor does it hold up a change of the legs, whatever names are said.
  leg.freeze();
  expect(dmio(sandbox.dir, 'leg', 'fail', 'data', '/no/such')).toMatchObject({ code: 4 });
  sandbox.ok('leg', 'fail', 'data', leg.path);
  sandbox.ok('leg', 'replace', 'data', leg.path, 'new.img', '--create');
  leg.thaw();
  sandbox.ok('wait', 'data', '--in-sync', '--timeout', '60');
});

it('is removed, and its path is taken until it has ended', async () => {
  const leg = await create('--log', 'core');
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
