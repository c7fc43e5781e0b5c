// Legs that go bad under verified traffic, each by a file system that fails as real ones do: no client sees it. What
// becomes of a mirror then, in every order of faults, is the simulator's.
import { join } from 'node:path';

import { NO_LEG_ERRORS, type DeviceStatus } from '../../core/control/status.ts';
import { breakableLeg, smallFileSystem } from '../support/process/faulty-leg.ts';
import { Place } from '../support/process/sandbox.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { describeAsRoot } from '../support/process/root-only.ts';
import { run } from '../support/process/run.ts';
import { traffic } from '../support/process/fio-traffic.ts';

const place = new Place();
const ok = (...args: readonly string[]): string => place.ok(...args);
const status = (): DeviceStatus => place.statusOf('data');

it('a leg whose writes fail in mid-traffic is dropped without a word to the client, and named by status', async () => {
  const leg = await breakableLeg(place.folder, 'bad', 'pwrite', 32);
  const daemon = await startDaemon(place.folder);
  ok('create', 'data', '--mirror', 'good.img', leg.path, '--size', '32M', '--assume-clean');
  const clients = traffic(place.folder, place.uriOf('data'), '--size=32M', '--iodepth=16');
  await daemon.until(() => status().connections > 0);
  leg.break();
  await daemon.until(() => (status().legs[1]?.errors.write ?? 0) > 0);
  expect(new Set(await clients.end())).toEqual(new Set([0]));
  const { state, legs } = status();
  expect(state).toBe('degraded');
  expect(legs[0]).toMatchObject({ state: 'in-sync', errors: NO_LEG_ERRORS });
  expect(legs[1]).toMatchObject({ state: 'failed', cause: { code: 'io-error', errno: 'EIO' } });
  expect(legs[1]?.outOfSyncBytes).toBeGreaterThan(0);
  expect(dmio(place.folder, 'status', '--check').code).toBe(10);
  expect(ok('status', 'data')).toContain('write error: EIO');
});

it('a leg that answers every read with EIO while the daemon starts is as good as missing', async () => {
  const leg = await breakableLeg(place.folder, 'bad', 'pread', 8);
  const daemon = await startDaemon(place.folder);
  const legs = ['--mirror', 'good.img', leg.path, '--cache', 'none'];
  ok('create', 'data', ...legs, '--size', '8M', '--assume-clean');
  expect(await daemon.stop()).toBe(0);
  leg.break();
  await startDaemon(place.folder);
  expect(status().legs.map(({ state }) => state)).toEqual(['in-sync', 'missing']);
  expect(status().legs[1]?.reason).toContain('returned an I/O error');
});

describeAsRoot('a leg on a full file system', () => {
  it('is dropped without a word to the client', async () => {
    const small = smallFileSystem(place.folder, 12);
    await startDaemon(place.folder);
    const legs = ['good.img', join(small, 'b.img')];
    const made = ok('create', 'data', '--mirror', ...legs, '--size', '32M');
    expect(made).toMatch(
      /^warning: \S+\/b\.img can grow to 32 MiB, but the filesystem has only .* free$/m,
    );
    const write = ['-f', 'raw', '-c', 'write -P 7 0 32M', '-c', 'read -P 7 0 32M'];
    expect(run(place.folder, 'qemu-io', ...write, place.uriOf('data')).code).toBe(0);
    expect(status().legs[1]).toMatchObject({
      state: 'failed',
      cause: { code: 'io-error', errno: 'ENOSPC' },
    });
    expect(status().legs[0]?.state).toBe('in-sync');
  });
});

it.each(['core', 'native'])(
  'what no leg could flush is owed by the next daemon too, %s log',
  async (log) => {
    const legs = [
      await breakableLeg(place.folder, 'a', 'flush', 8),
      await breakableLeg(place.folder, 'b', 'flush', 8),
    ] as const;
    const daemon = await startDaemon(place.folder);
    const mirror = ['--mirror', legs[0].path, legs[1].path, '--log', log, '--size', '4M'];
    ok('create', 'data', ...mirror, '--assume-clean');
    const writeAndFlush = (): number | null => {
      const commands = ['-c', 'write -P 1 0 64k', '-c', 'flush'];
      const how = ['-t', 'writeback', '-f', 'raw', ...commands];
      return run(place.folder, 'qemu-io', ...how, place.uriOf('data')).code;
    };
    expect(writeAndFlush()).toBe(0);
    for (const leg of legs) leg.break();
    expect(writeAndFlush()).toBe(1);
    expect(await daemon.stop('SIGKILL')).toBe('SIGKILL');
    for (const leg of legs) leg.heal();
    // Their files are opened anew: for all they say, nothing has ever failed.
    await startDaemon(place.folder);
    expect(writeAndFlush()).toBe(1);
    ok('wait', 'data', '--in-sync');
    expect(writeAndFlush()).toBe(0);
  },
);
