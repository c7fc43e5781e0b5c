// Tests a mirror whose legs (the copies of its data) return real I/O errors. `createFaultyLeg`
// provides a file on which the test can make one operation fail. Clients must see no error as long
// as one leg works. The simulator in test/sim covers combinations and orderings of faults.
import { rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { NO_LEG_ERRORS, type DeviceStatus } from '../../core/control/status.ts';
import { isActiveState } from '../../core/mirror/legs/leg.ts';
import { needs } from '../support/capabilities.ts';
import { serveWithBadSector } from '../support/process/bad-sector.ts';
import { createFaultyLeg, mountSmallTmpfs } from '../support/process/faulty-leg.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { describeOnEachEngine, dmio, startDaemon } from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';
import { startFioTraffic } from '../support/process/fio-traffic.ts';

needs('FUSE');

const sandbox = new Sandbox();
const ok = (...args: readonly string[]): string => sandbox.ok(...args);
const status = (): Promise<DeviceStatus> => sandbox.queryStatus('data');
const waitUntil = (isReady: (device: DeviceStatus) => boolean): Promise<void> =>
  sandbox.waitForStatus('data', isReady);

async function startWithoutAutoReAdd(): Promise<void> {
  writeFileSync(sandbox.path('dmiod.toml'), 'auto-re-add = false\n');
  await startDaemon(sandbox.dir, '--config', 'dmiod.toml');
}

it('fails a leg with write errors under traffic without client errors, and shows it in the status', async () => {
  const leg = await createFaultyLeg(sandbox.dir, 'bad', 'pwrite', 32);
  // On a busy machine, an automatic re-add would begin before the test has seen the failed leg.
  await startWithoutAutoReAdd();
  ok('create', 'data', '--mirror', 'good.img', leg.path, '--size', '32M', '--assume-clean');
  const clients = startFioTraffic(
    sandbox.dir,
    sandbox.exportUri('data'),
    '--size=32M',
    '--iodepth=16',
  );
  await waitUntil(({ connections }) => connections > 0);
  const errno = leg.injectFault();
  await waitUntil(({ legs }) => (legs[1]?.errors.write ?? 0) > 0);
  expect(new Set(await clients.stop())).toEqual(new Set([0]));
  const { state, legs } = await status();
  expect(state).toBe('degraded');
  expect(legs[0]).toMatchObject({ state: 'in-sync', errors: NO_LEG_ERRORS });
  expect(legs[1]).toMatchObject({ state: 'failed', cause: { code: 'io-error', errno } });
  expect(legs[1]?.outOfSyncBytes).toBeGreaterThan(0);
  // Exit code 10 means that a device is degraded.
  expect(dmio(sandbox.dir, 'status', '--check').code).toBe(10);
  expect(ok('status', 'data')).toMatch(new RegExp(`write\\s+error:\\s+${errno}`));
});

it('reports the unreadable sectors that a scrub has rewritten', async () => {
  const leg = await createFaultyLeg(sandbox.dir, 'bad', 'pread', 8);
  await startDaemon(sandbox.dir);
  ok('create', 'data', '--mirror', 'good.img', leg.path, '--cache', 'none', '--size', '64K');
  await sandbox.call('wait', { name: 'data' });
  runSync(sandbox.dir, 'qemu-io', '-f', 'raw', '-c', 'write -P 7 0 64k', sandbox.exportUri('data'));
  leg.injectFault();
  expect(ok('scrub', 'data')).toContain('128 unreadable sectors, 128 of them repaired');
  expect((await status()).conditions).toMatchObject([{ code: 'leg-repaired', leg: leg.path }]);
});

it('finishes a rebuild without checksums after the printed command has given up a bad sector', async () => {
  runSync(sandbox.dir, 'truncate', '-s', '2M', 'a.img');
  const leg = await serveWithBadSector(sandbox.path('a.img'), 100);
  await startDaemon(sandbox.dir);
  ok('create', 'data', '--mirror', leg.uri, '--size', '1M', '--checksums', 'off');
  const qemuIo = (command: string) =>
    runSync(sandbox.dir, 'qemu-io', '-f', 'raw', '-c', command, sandbox.exportUri('data')).code;
  expect(qemuIo('write -P 7 0 1M')).toBe(0);
  leg.damage();
  ok('leg', 'add', 'data', 'b.img', '--create');
  await waitUntil(({ badBlocks }) => badBlocks.length > 0);
  expect((await status()).conditions.flatMap(({ command }) => command ?? [])).toEqual([
    'dmio zero-bad-blocks data',
  ]);
  ok('zero-bad-blocks', 'data');
  await sandbox.call('wait', { name: 'data' });
  expect([qemuIo('read -P 7 0 50k'), qemuIo('read -P 0 50k 512')]).toEqual([0, 0]);
});

it('treats a leg that fails every read at startup as missing', async () => {
  const leg = await createFaultyLeg(sandbox.dir, 'bad', 'pread', 8);
  const daemon = await startDaemon(sandbox.dir);
  const legs = ['--mirror', 'good.img', leg.path, '--cache', 'none'];
  ok('create', 'data', ...legs, '--size', '8M', '--assume-clean');
  expect(await daemon.stop()).toBe(0);
  const errno = leg.injectFault();
  await startDaemon(sandbox.dir);
  expect((await status()).legs.map(({ state }) => state)).toEqual(['in-sync', 'missing']);
  expect((await status()).legs[1]?.reason).toContain(`cannot be read: ${errno}`);
});

describe('a leg on a full filesystem', () => {
  needs('mounts');

  it('is failed without client errors', async () => {
    const tmpfsDir = mountSmallTmpfs(sandbox.dir, 12);
    await startDaemon(sandbox.dir);
    const legs = ['good.img', join(tmpfsDir, 'b.img')];
    const output = ok('create', 'data', '--mirror', ...legs, '--size', '32M');
    expect(output).toMatch(
      /^warning: \S+\/b\.img will need 32 MiB when fully written, but the filesystem has only .* free$/m,
    );
    const write = ['-f', 'raw', '-c', 'write -P 7 0 32M', '-c', 'read -P 7 0 32M'];
    expect(runSync(sandbox.dir, 'qemu-io', ...write, sandbox.exportUri('data')).code).toBe(0);
    expect((await status()).legs[1]).toMatchObject({
      state: 'failed',
      cause: { code: 'io-error', errno: 'ENOSPC' },
    });
    expect((await status()).legs[0]?.state).toBe('in-sync');
  });
});

describeOnEachEngine((engine) => {
  it.each(['flush', 'write -f 0 4k'])(
    'names ENOSPC from a failed sync as the cause: "%s"',
    async (command) => {
      const leg = await createFaultyLeg(sandbox.dir, 'bad', 'flush', 8);
      await startDaemon(sandbox.dir, '--engine', engine);
      ok('create', 'data', '--mirror', 'good.img', leg.path, '--size', '4M', '--assume-clean');
      const qemuIo = (...commands: readonly string[]): number | null => {
        const args = ['-t', 'writeback', '-f', 'raw', ...commands.flatMap((text) => ['-c', text])];
        return runSync(sandbox.dir, 'qemu-io', ...args, sandbox.exportUri('data')).code;
      };
      expect(qemuIo('write 0 4k')).toBe(0);
      leg.injectFault('ENOSPC');
      expect(qemuIo('write 0 4k', command)).toBe(0);
      expect((await status()).legs[1]).toMatchObject({
        state: 'failed',
        cause: { errno: 'ENOSPC' },
      });
    },
  );
});

it('still reports a flush that failed on all legs after the daemon is killed and restarted', async () => {
  const legs = [
    await createFaultyLeg(sandbox.dir, 'a', 'flush', 8),
    await createFaultyLeg(sandbox.dir, 'b', 'flush', 8),
  ] as const;
  const daemon = await startDaemon(sandbox.dir);
  const mirror = ['--mirror', legs[0].path, legs[1].path, '--size', '4M'];
  ok('create', 'data', ...mirror, '--assume-clean');
  const writeAndFlush = (): number | null => {
    const commands = ['-c', 'write -P 1 0 64k', '-c', 'flush'];
    const args = ['-t', 'writeback', '-f', 'raw', ...commands];
    return runSync(sandbox.dir, 'qemu-io', ...args, sandbox.exportUri('data')).code;
  };
  expect(writeAndFlush()).toBe(0);
  for (const leg of legs) leg.injectFault();
  expect(writeAndFlush()).toBe(1);
  expect(await daemon.stop('SIGKILL')).toBe('SIGKILL');
  for (const leg of legs) leg.clearFault();
  // The new daemon reopens the leg files, so the kernel no longer reports the earlier writeback
  // error. The next flush must still fail, which is possible only if the first daemon stored that
  // error on disk.
  await startWithoutAutoReAdd();
  expect(writeAndFlush()).toBe(1);
  // The repair may have failed one leg before the kill.
  for (const { leg, state } of (await status()).legs)
    if (!isActiveState(state)) sandbox.reAddLeg('data', leg);
  await sandbox.call('wait', { name: 'data' });
  expect(writeAndFlush()).toBe(0);
});

it('keeps the snapshots if the last leg fails writes at startup, and loads them when it works', async () => {
  const leg = await createFaultyLeg(sandbox.dir, 'bad', 'pwrite', 32);
  const daemon = await startDaemon(sandbox.dir);
  const sizes = ['--size', '8M', '--snapshot-space', '4M', '--assume-clean'];
  ok('create', 'data', '--mirror', 'gone.img', leg.path, '--cache', 'none', ...sizes);
  ok('snapshot', 'create', 'data@mon');
  await daemon.stop('SIGKILL');
  rmSync(sandbox.path('gone.img'));
  leg.injectFault();
  await startDaemon(sandbox.dir);
  await waitUntil(({ state }) => state === 'failed');
  leg.clearFault();
  // This waits for the test of the legs that a failed mirror makes by itself after 30 seconds.
  await waitUntil(({ snapshots, state }) => snapshots !== null && state === 'degraded');
  expect((await status()).snapshots?.count).toBe(1);
  const read = runSync(sandbox.dir, 'nbdcopy', sandbox.exportUri('data@mon'), 'null:');
  expect([read.code, read.stderr]).toEqual([0, '']);
});

it('fails to set a safety option that no superblock can store', async () => {
  const leg = await createFaultyLeg(sandbox.dir, 'bad', 'pwrite', 8);
  await startDaemon(sandbox.dir);
  ok('create', 'data', '--mirror', leg.path, '--cache', 'none', '--size', '4M', '--assume-clean');
  leg.injectFault();
  expect(dmio(sandbox.dir, 'set', 'data', '--no-exclusive').code).toBe(1);
  expect((await status()).options.exclusive).toBe(true);
});
