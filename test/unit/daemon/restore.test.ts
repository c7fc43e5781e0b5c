// Devices on record when the daemon starts again.
import {
  closeSync,
  copyFileSync,
  mkdirSync,
  openSync,
  renameSync,
  rmdirSync,
  writeSync,
} from 'node:fs';
import { setImmediate as turn } from 'node:timers/promises';

import type { LogFields } from '../../../core/base/ports.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { Device } from '../../../daemon/devices/device.ts';
import { submitAlone } from '../../../daemon/legs/sector-io.ts';
import { openFileDevice } from '../../../daemon/fsio/open-file.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
import { at } from '../../sim/util/at.ts';
import { blocksOf, managerOn, TestHost } from '../../support/daemon/device-manager.ts';

const host = new TestHost();

it.each([
  ['a mirror whose legs say who is in sync', 'native'],
  ['a device that is no mirror', null],
  ['a mirror whose set file says it', 'core'],
])('with no room for records there starts %s', async (_, log) => {
  const name = 'data';
  const [a, b] = [host.blank('a'), host.blank('b')];
  await host.create(
    name,
    log === null ? { linear: a } : { mirror: [a, b], log, 'assume-clean': true },
  );

  await host.start();
  const record = host.store.find(name)?.record;
  // Whoever is root may write everywhere, but not a file where a folder is.
  const inTheWay = host.path(`state/devices/${name}.json.tmp`);
  mkdirSync(inTheWay);
  await host.restore(name);
  const status = await host.statusOf(name);
  const kept = host.store.find(name)?.record;
  rmdirSync(inTheWay);
  expect(status.state).toBe('in-sync');
  // The set file has room, and says what has become of it.
  expect({ ...kept, mirror: null }).toEqual({ ...record, mirror: null });
});

describe('a leg that was out when its mirror was last here', () => {
  let [a, b] = ['', ''];
  const write = async (device: Device): Promise<void> => {
    expect(await submitAlone(blocksOf(device), REQ_OP.WRITE, 0, new Uint8Array(4096))).toBe(0);
  };

  /** The mirror `m` goes on with `a`, which nobody could tell `b`. */
  async function leaveOut(log: string): Promise<void> {
    [a, b] = [host.blank('a'), host.blank('b')];
    await host.create('m', { mirror: [a, b], size: 2 ** 19, log, 'assume-clean': true });
    await host.stop();
    renameSync(b, `${b}.away`);
    await host.restart('m');
    await host.manager.change('m', write);
    await host.stop();
    renameSync(`${b}.away`, b);
  }

  async function startWith(reason: RegExp): Promise<void> {
    await host.restart('m');
    const status = await host.statusOf('m');
    expect(status).toMatchObject({ state: 'degraded', legs: [{}, { state: 'missing' }] });
    expect(status.legs[1]?.reason).toMatch(reason);
  }

  it('and was started alone elsewhere, does not keep it from starting', async () => {
    await leaveOut('native');
    const elsewhere = managerOn(null);
    const how = { force: false, folder: null, moved: false };
    await write((await elsewhere.assemble([b], 'rescue', how)).device);
    await elsewhere.stopAll(0);
    await startWith(/modified while it was out .*run: dmio leg re-add m .*b --force/);
    await expect(host.manager.legsOf('m').readd(b, 'operator')).rejects.toThrow(
      'assembled separately',
    );
    await host.manager.legsOf('m').readd(b, 'force');
    await host.untilInSync('m');
  });

  it('and was made a copy of the other, does not either', async () => {
    await leaveOut('native');
    copyFileSync(a, b);
    await startWith(/modified while it was out/);
    await host.manager.legsOf('m').readd(b, 'force');
  });

  it.each(['native', 'core'])('and is used by others, does not either: log %s', async (log) => {
    await leaveOut(log);
    const options = { loop: createNodeLoop(), readOnly: false, exclusive: true };
    const used = await openFileDevice(b, options);
    await startWith(/in use/).finally(() => used.close());
  });
});

it.each(['native', 'core', 'disk'])(
  'legs that a scrub has found to differ are known to, with the %s log',
  async (log) => {
    const name = 'data';
    const legs = ['a', 'b', 'c'].map((leg) => host.blank(leg));
    const config = { mirror: legs, log: log === 'disk' ? `disk=${host.blank('log')}` : log };
    await host.create(name, { ...config, 'assume-clean': true });
    const file = openSync(at(legs, 1), 'r+');
    writeSync(file, 'rot', 4096);
    closeSync(file);
    const order = { repair: 'none', from: null, anew: false } as const;
    let { scrub } = await host.manager.scrub(name, { ...order, action: 'start' });
    while (scrub?.state === 'running') {
      await turn();
      ({ scrub } = await host.manager.scrub(name, { ...order, action: 'show' }));
    }
    expect(scrub).toMatchObject({ state: 'done', mismatchedBytes: 512, voters: [0, 1, 2] });

    await host.restart(name);
    const status = await host.statusOf(name);
    expect(status.scrub).toMatchObject({ state: 'done', mismatchedBytes: 512, voters: [0, 1, 2] });
    expect(Math.abs((status.scrub?.atMs ?? 0) - (scrub?.atMs ?? 0))).toBeLessThan(1000);
  },
);

it('tells of a leg that is out as if that had happened now, once', async () => {
  const legs = [host.blank('here'), host.blank('gone')];
  await host.create('less', { mirror: legs, log: 'core', 'assume-clean': true });

  const lines: LogFields[] = [];
  const write = (fields: LogFields): void => void lines.push(fields);
  await host.start({ info: write, warn: write, error: write });
  renameSync(legs[1] ?? '', host.path('elsewhere'));
  await host.restore('less');
  const { signal } = new AbortController();
  const { events } = await host.manager.eventsSince(0, 'less', 60_000, signal);
  const told = events.filter(({ kind }) => kind !== 'device-created');
  expect(told).toMatchObject([{ kind: 'leg-failed', leg: legs[1] }]);
  expect(lines.filter(({ event }) => event === 'leg-failed')).toMatchObject([{ leg: legs[1] }]);
});
