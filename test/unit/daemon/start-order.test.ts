/*
 * Tests startConcurrently, which starts the stored devices in parallel when the daemon starts. A
 * device that uses another through the daemon's own socket must start after that device.
 */

import { findOwnClients, startConcurrently } from '../../../daemon/devices/startup/start-order.ts';
import { pollUntil } from '../../support/util/poll.ts';
import type { ListenAddress } from '../../../daemon/nbd/server/address.ts';

const LISTEN: readonly ListenAddress[] = [
  { kind: 'unix', path: '/run/dmiod/nbd.sock' },
  { kind: 'tcp', host: '0.0.0.0', port: 10809 },
];
const ownExport = (name: string): string => `nbd+unix:///${name}?socket=/run/dmiod/nbd.sock`;

/** Records device starts, each of which completes only when the test calls `finish`. */
class FakeStarts {
  /** The devices whose start has begun, in order. */
  readonly started: string[] = [];
  private readonly resolvers = new Map<string, () => void>();

  /** Runs startConcurrently. `legs` maps each device name to the device's legs. */
  startAll(legs: Readonly<Record<string, readonly string[]>>): Promise<void> {
    const start = (name: string): Promise<void> => {
      this.started.push(name);
      return new Promise((end) => this.resolvers.set(name, end));
    };
    const byDevice = new Map(Object.entries(legs));
    return startConcurrently(byDevice, start, findOwnClients(byDevice, LISTEN));
  }

  /** Completes the start of `name`, if it has begun, and lets startConcurrently react. */
  async finish(name: string): Promise<void> {
    this.resolvers.get(name)?.();
    await this.flush();
  }

  /** Waits for one event loop iteration, so that pending promise callbacks run. */
  flush(): Promise<void> {
    return new Promise((settled) => setImmediate(settled));
  }
}

it('does not let a slow device delay the others', async () => {
  const starts = new FakeStarts();
  const allStarted = starts.startAll({ slow: ['nbd://away/a'], data: ['/a'], more: ['/b'] });
  await starts.flush();
  expect(starts.started).toEqual(['slow', 'data', 'more']);
  await starts.finish('more');
  await starts.finish('data');
  await starts.finish('slow');
  await allStarted;
});

it('serializes devices that share a leg, and starts a device before its client', async () => {
  const starts = new FakeStarts();
  const allStarted = starts.startAll({
    upper: [ownExport('lower'), '/c'],
    lower: ['/a'],
    second: ['/a', '/b'],
  });
  await starts.flush();
  expect(starts.started).toEqual(['lower']);
  await starts.finish('lower');
  expect(starts.started).toEqual(['lower', 'upper', 'second']);
  await starts.finish('upper');
  await starts.finish('second');
  await allStarted;
});

it.each([
  [ownExport('disk'), ['data', 'top']],
  ['nbd://node-a/disk', ['data', 'top']],
  ['nbd+unix:///disk?socket=/run/other.sock', ['top']],
  ['nbd://node-a:10810/disk', ['top']],
  ['nbd://node-a/other', ['top']],
  ['nbd://backup/data', ['top']],
])('with the leg %s, the clients of the own daemon are %j', (leg, expected) => {
  const legs = new Map([
    ['top', [ownExport('data')]],
    ['data', [leg, '/srv/b.img']],
    ['disk', ['/srv/a.img']],
  ]);
  expect([...findOwnClients(legs, LISTEN).keys()]).toEqual(expected);
});

it('starts at most four devices at a time', async () => {
  const starts = new FakeStarts();
  const names = Array.from({ length: 6 }, (_, i) => `d${i}`);
  const allStarted = starts.startAll(Object.fromEntries(names.map((name) => [name, [`/${name}`]])));
  await starts.flush();
  expect(starts.started).toEqual(names.slice(0, 4));
  await starts.finish('d2');
  expect(starts.started).toEqual(names.slice(0, 5));
  for (const name of names) await starts.finish(name);
  await allStarted;
});

it('starts a device although all devices ahead of it are waiting for a silent server', async () => {
  const starts = new FakeStarts();
  const names = [...Array.from({ length: 11 }, (_, i) => `remote${i}`), 'local'];
  const allStarted = starts.startAll(Object.fromEntries(names.map((name) => [name, [`/${name}`]])));
  await pollUntil(() => starts.started.includes('local'), { intervalMs: 10 });
  expect(starts.started).toEqual(names);
  for (const name of names) await starts.finish(name);
  await allStarted;
});
