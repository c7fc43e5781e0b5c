// Tests that devices, leg states and written data survive a restart of the daemon.
import { existsSync, mkdirSync, renameSync, rmSync, truncateSync } from 'node:fs';
import { spawn } from 'node:child_process';
import { once } from 'node:events';

import { retryStart } from '../../../daemon/devices/startup/restart.ts';
import {
  DEVICE_BYTES,
  getDaemon,
  path,
  start,
  stop,
  restart,
  dmio,
  ok,
  expectRefused,
  waitForSync,
  status,
  legStates,
  write,
  expectPattern,
  expectEqualData,
  startMirror,
  createLinear,
} from '../../support/daemon/in-process.ts';
import { expectError } from '../../support/daemon/command-error.ts';

describe('after a clean stop', () => {
  it('restores devices unchanged and without a resync', async () => {
    await startMirror();
    await createLinear('part');
    await write(5, 1, 1);
    const describeDevices = async () =>
      [await status(), await status('part')].map((device) => {
        const { target, uuid, sizeBytes, readOnly, metadata, leg, legs, regions } = device;
        const layout = [leg, legs.map((each) => each.leg), regions?.total];
        return { target, uuid, sizeBytes, readOnly, metadata, layout };
      });
    const before = await describeDevices();
    await stop();
    expect(existsSync('control.sock')).toBe(false);
    expect(existsSync('nbd.sock')).toBe(false);
    expectEqualData('a.img', 'b.img');
    await start();
    expect(await describeDevices()).toEqual(before);
    expect(await status()).toMatchObject({ state: 'in-sync', resync: null });
    await expectPattern(5, 1, 1);
  });

  it('keeps a failed leg out of the mirror, and does not start from that leg alone', async () => {
    await startMirror();
    await ok('leg fail data 0');
    await write(2, 0, 1);
    await restart();
    expect(await status()).toMatchObject({
      state: 'degraded',
      legs: [{ state: 'stale', cause: { code: 'failed-manually' } }, { state: 'in-sync' }],
    });
    await expectPattern(2, 0, 1);
    await stop();
    renameSync('b.img', 'away.img');
    await start();
    expect(await status()).toMatchObject({
      state: 'failed',
      cause: { error: { code: 'would-lose-data' } },
      uri: null,
      sizeBytes: DEVICE_BYTES,
      legs: [{ state: 'stale' }, { state: 'missing', reason: expect.any(String) as string }],
    });
    // Exit code 12 means that a device has failed.
    expect((await dmio('status --check')).code).toBe(12);
  });

  it('starts degraded if a leg is missing, and marks the leg stale when it returns', async () => {
    await startMirror();
    await stop();
    renameSync('a.img', 'away.img');
    await start();
    const missing = { state: 'missing', reason: `${path('a.img')} does not exist` };
    expect((await status()).legs).toMatchObject([missing, { state: 'in-sync' }]);
    await write(2, 0, 1);
    await stop();
    renameSync('away.img', 'a.img');
    await start();
    expect(await legStates()).toEqual(['a.img stale', 'b.img in-sync']);
    await expectPattern(2, 0, 1);
  });
});

describe('when leg files are renamed while the daemon is stopped', () => {
  it('recognizes swapped legs, and never reads from the stale one', async () => {
    await startMirror();
    await ok('leg fail data 1');
    await write(2, 0, 1);
    await stop();
    renameSync('a.img', 'away');
    renameSync('b.img', 'a.img');
    renameSync('away', 'b.img');
    await start();
    await expectPattern(2, 0, 1);
    expect(await legStates()).toEqual(['b.img in-sync', 'a.img stale']);
  });
});

describe('a device that cannot start', () => {
  it('is listed as failed and can be removed, while other devices start', async () => {
    await start();
    for (const name of ['one', 'two', 'three']) {
      const legs = [`${name}-a`, `${name}-b`, '--size', '1M'];
      await ok('create', name, '--mirror', ...legs);
    }
    await stop();
    truncateSync('state/devices/one.json', 50);
    rmSync('two-a');
    rmSync('two-b');
    await start();
    expect(await status('one')).toMatchObject({
      state: 'failed',
      reason: `cannot read device record ${path('state/devices/one.json')}: not valid JSON. Restore the file, or delete it to forget the device. To retry, run: dmio resume one`,
      sizeBytes: null,
      target: null,
    });
    expect(await status('two')).toMatchObject({ state: 'failed', target: 'mirror' });
    expect((await status('three')).state).toBe('in-sync');
    await expectRefused(1, /failed/, 'wait two --in-sync');
    await expectError({ code: 'exists' }, 'create one --linear one --size 1M');
    await ok('remove one');
    await ok('remove two');
    await createLinear('one');
  });

  it('stays listed until its device record can be deleted', async () => {
    await start();
    await createLinear('one');
    const record = 'state/devices/one.json';
    rmSync(record);
    mkdirSync(record);
    for (let i = 0; i < 2; i += 1) {
      const message = /^dmio: the device was stopped, but its device record .*one\.json cannot be/;
      await expectRefused(1, message, 'remove one');
      expect(await status('one')).toMatchObject({ state: 'failed', target: 'linear' });
    }
    rmSync(record, { recursive: true });
    await ok('remove one');
    expect(await ok('ls')).toBe('no devices\n');
  });

  /** Stops the daemon, and starts it again while `program` holds the lock of a.img. */
  async function restartWhileLocked(...program: readonly string[]) {
    await startMirror();
    await stop();
    const holder = spawn('flock', ['--no-fork', 'a.img', ...program]);
    await once(holder.stdout, 'data');
    await start();
    const release = async (): Promise<void> => {
      holder.stdin.end();
      await once(holder, 'close');
    };
    return { pid: holder.pid, release };
  }

  it('starts degraded if an unrelated program has locked a leg, and names the program', async () => {
    const { pid, release } = await restartWhileLocked('sh', '-c', 'echo locked; exec cat');
    expect(await legStates('data')).toEqual(['a.img missing', 'b.img in-sync']);
    expect((await status()).legs[0]?.reason).toContain(`is in use by process ${pid} (`);
    await release();
    await ok('leg re-add data a.img');
    await waitForSync();
  });

  it('does not start if the holder of a leg could be another dmiod, and resumes after the unlock', async () => {
    const script = 'console.log("locked"); process.stdin.resume()';
    const { pid, release } = await restartWhileLocked(process.execPath, '-e', script);
    const reason = `leg ${path('a.img')} is in use by process ${pid} (node). To retry, run: dmio resume data`;
    expect(await status()).toMatchObject({ state: 'failed', reason });
    await release();
    await ok('resume data');
  });
});

it('resumes a failed mirror although an attempt to start it is in progress', async () => {
  await startMirror();
  await stop();
  for (const leg of ['a.img', 'b.img']) renameSync(leg, `${leg}.away`);
  await start();
  for (const leg of ['a.img', 'b.img']) renameSync(`${leg}.away`, leg);
  await Promise.all([retryStart(getDaemon().manager, 'data'), ok('resume data')]);
  expect(await legStates()).toEqual(['a.img in-sync', 'b.img in-sync']);
});
