// Tests the limits and costs that matter on a host with hundreds of devices. `npm run bench -- many`
// measures the real thing.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { ControlConnection } from '../../cli/client/connection.ts';
import { StatusCache } from '../../cli/monitor/status-cache.ts';
import { SILENT_LOG } from '../../core/base/ports.ts';
import type { DeviceStatus, EventStatus } from '../../core/control/status.ts';
import { ChangeNotifier } from '../../daemon/devices/change-notifier.ts';
import { AutoReAdd } from '../../daemon/devices/membership/auto-re-add.ts';
import { DEFAULT_SERVER_LIMITS } from '../../daemon/nbd/server/limits.ts';
import { reportHealth } from '../../daemon/service/systemd-status.ts';
import { getDaemon, ok, path, start, stop } from '../support/daemon/in-process.ts';
import { makeDeviceStatus, makeLegStatus } from '../support/daemon/status-builders.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { ROOT } from '../support/root.ts';
import { pollUntil } from '../support/util/poll.ts';

/** The status of 500 devices, with a record of which ones were queried. `*` stands for all. */
class FakeDevices {
  readonly queried: string[] = [];
  readonly devices = Array.from({ length: 500 }, (_, i) => makeDeviceStatus({ name: `m${i}` }));

  fail(index: number): void {
    this.devices[index] = makeDeviceStatus({ name: `m${index}`, state: 'failed' });
  }

  status(name?: string): Promise<readonly DeviceStatus[]> {
    this.queried.push(name ?? '*');
    return Promise.resolve(this.devices.filter((one) => one.name === (name ?? one.name)));
  }
}

it('accepts the two connections of each of 500 remote legs from one client', async () => {
  // Restore the product's default, which `start` lowers.
  await start(`[limits]\nconnections = ${DEFAULT_SERVER_LIMITS.maxConnections}\n`);
  await ok('create data --linear data.img --size 1M');
  const address = { kind: 'unix', path: path('nbd.sock') } as const;
  const clients = await Promise.all(
    Array.from({ length: 1000 }, () => RawClient.open(address, 'data')),
  );
  expect(JSON.parse(await ok('status --json'))).toMatchObject({ devices: [{ connections: 1000 }] });
  for (const { socket } of clients) socket.destroy();
});

it('applies the configured limit on control connections', async () => {
  await start('[limits]\ncontrol-connections = 1\n');
  const [first, second] = [1, 2].map(() => new ControlConnection(path('control.sock')));
  await first?.call('ls', {});
  await expect(second?.call('ls', {})).rejects.toThrow('raise control-connections in [limits]');
  first?.close();
});

it('counts a stopped device as progress of the shutdown', async () => {
  await start();
  await ok('create data --linear data.img --size 1M');
  const daemon = getDaemon();
  // The progress of a running device includes the writes to its disk, and ends with the device.
  const before = daemon.manager.closing.progress();
  await stop();
  expect(daemon.progress()).toBeGreaterThan(before);
});

it('re-adds the legs of many mirrors a few at a time', async () => {
  const legs = [makeLegStatus(0, { state: 'failed' })];
  const runner = { call: () => Promise.resolve({ legs, waitsFor: [] }) };
  const attempts = { running: 0, most: 0, finished: new Set<number>() };
  const mirrors = Array.from({ length: 50 }, (_, i) => {
    const reAdd = async (): Promise<void> => {
      attempts.running += 1;
      attempts.most = Math.max(attempts.most, attempts.running);
      await sleep(2);
      attempts.running -= 1;
      attempts.finished.add(i);
    };
    const manager = {
      isUnconfirmed: () => false,
      identifyDisk: () => Promise.resolve(null),
      isOpen: () => true,
      findBlocker: () => null,
      reAdd,
    };
    const policy = { isAutomatic: true, delayMs: 1 };
    return new AutoReAdd(`m${i}`, runner as never, manager as never, policy, SILENT_LOG);
  });
  for (const mirror of mirrors) mirror.schedule();
  await pollUntil(() => attempts.finished.size === mirrors.length, { intervalMs: 5 });
  for (const mirror of mirrors) mirror.stop();
  expect(attempts.most).toBe(4);
});

it('wakes only the waiters of the device that has changed', async () => {
  const notifier = new ChangeNotifier();
  const waiting = new AbortController();
  const checked: string[] = [];
  const waits = ['a', 'b', undefined].map((name) => {
    const check = (): null => (checked.push(name ?? '*'), null);
    return notifier.waitUntil(name, check, Infinity, waiting.signal);
  });
  await new Promise(setImmediate);
  checked.length = 0;
  notifier.notify('b');
  await pollUntil(() => checked.includes('*'), { intervalMs: 1 });
  expect(checked).toEqual(['b', '*']);
  waiting.abort();
  await Promise.all(waits);
});

it('queries only the changed device for the status line of systemd', async () => {
  const fake = new FakeDevices();
  let notify: (name: string) => void = () => undefined;
  const manager = {
    status: (name?: string) => fake.status(name),
    subscribe: (listener: typeof notify) => void (notify = listener),
    has: () => true,
  };
  const lines: string[] = [];
  const running = new AbortController();
  void reportHealth(manager, (line) => lines.push(line), SILENT_LOG, running.signal);
  await pollUntil(() => lines.length === 1, { intervalMs: 1 });
  fake.fail(7);
  notify('m7');
  await pollUntil(() => lines.length === 2, { intervalMs: 1 });
  running.abort();
  expect(lines).toEqual(['HEALTHY: 500 mirrors in sync', expect.stringMatching(/^m7 is FAILED/)]);
  expect(fake.queried).toEqual(['*', 'm7']);
});

it('queries only the changed device in the monitor, and all devices once a minute', async () => {
  const fake = new FakeDevices();
  const call = async (_: string, { name }: { name?: string }) => ({
    devices: await fake.status(name),
  });
  let nowMs = 0;
  const cache = new StatusCache({ call: call as never }, () => nowMs);
  await cache.refresh([]);
  fake.fail(7);
  const events = [{ device: 'm7' } as EventStatus];
  expect(await cache.refresh(events)).toEqual(fake.devices);
  nowMs = 60_000;
  await cache.refresh(events);
  expect(fake.queried).toEqual(['*', 'm7', '*']);
});

it.each(['backup', 'replicate', 'snapshot'])('spreads the instances of the %s timer', (name) => {
  const unit = readFileSync(join(ROOT, `systemd/dmiod-${name}@.timer`), 'utf8');
  expect(unit).toMatch(/^RandomizedDelaySec=\w+\nFixedRandomDelay=yes\nAccuracySec=1s$/m);
});
