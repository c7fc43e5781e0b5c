// Tests how a restarted daemon restores devices from their records, the JSON files in its state
// directory. TestHost runs a real device manager on temporary files.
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
import { submitOneRequest } from '../../../daemon/legs/sector-io.ts';
import { openFileDevice } from '../../../daemon/host/files/open-file.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { at } from '../../sim/util/at.ts';
import {
  getBlockDevice,
  createDeviceManager,
  TestHost,
  runCommand,
} from '../../support/daemon/device-manager.ts';

const host = new TestHost();

it.each(['mirror', 'linear device'])(
  'starts a %s even if the device record cannot be written',
  async (kind) => {
    const name = 'data';
    const [a, b] = [host.createZeroFile('a'), host.createZeroFile('b')];
    await host.create(
      name,
      kind !== 'mirror' ? { linear: a } : { mirror: [a, b], assumeClean: true },
    );

    await host.start();
    const record = host.store.find(name)?.record;
    // Make writes of the record fail by putting a directory where its temporary file goes. File
    // permissions would not stop root.
    const blockingDir = host.path(`state/devices/${name}.json.tmp`);
    mkdirSync(blockingDir);
    await host.restore(name);
    const status = await host.getStatus(name);
    const recordAfter = host.store.find(name)?.record;
    rmdirSync(blockingDir);
    expect(status.state).toBe('in-sync');
    // Ignore the record's `mirror` field, because it comes from the mirror state file, which is still
    // writable.
    expect({ ...recordAfter, mirror: null }).toEqual({ ...record, mirror: null });
  },
);

describe('a mirror with a leg that was missing at the last stop', () => {
  let [a, b] = ['', ''];
  /** Writes 4 KiB of zeros to sector 0 of `device`, and asserts that the write succeeds. */
  const write = async (device: Device): Promise<void> => {
    expect(
      await submitOneRequest(getBlockDevice(device), REQ_OP.WRITE, 0, new Uint8Array(4096)),
    ).toBe(0);
  };

  /** Creates the mirror `m`, writes to it while leg `b` is missing, stops it, and puts `b` back. */
  async function writeWithoutLegB(): Promise<void> {
    [a, b] = [host.createZeroFile('a'), host.createZeroFile('b')];
    await host.create('m', {
      mirror: [a, b],
      sizeBytes: 2 ** 19,
      assumeClean: true,
    });
    await host.stop();
    renameSync(b, `${b}.away`);
    await host.restart('m');
    await write(host.manager.devices.getRunning('m'));
    await host.stop();
    renameSync(`${b}.away`, b);
  }

  /**
   * Restarts the daemon, and asserts that `m` is degraded, with leg `b` reported as missing for a
   * reason that matches `reason`.
   */
  async function expectDegradedStart(reason: RegExp): Promise<void> {
    await host.restart('m');
    const status = await host.getStatus('m');
    expect(status).toMatchObject({ state: 'degraded', legs: [{}, { state: 'missing' }] });
    expect(status.legs[1]?.reason).toMatch(reason);
  }

  it('starts degraded if that leg was since assembled alone on another host', async () => {
    await writeWithoutLegB();
    const otherHost = createDeviceManager();
    await runCommand(otherHost, 'assemble', { legs: [b], name: 'rescue', degraded: true });
    await write(otherHost.devices.getRunning('rescue'));
    await otherHost.stopAll(0);
    await expectDegradedStart(/modified while it was out .*run: dmio leg re-add m .*b --force/);
    await expect(
      host.manager.devices.getRunning('m').legManager.reAdd(b, 'operator'),
    ).rejects.toThrow('assembled separately');
    await host.manager.devices.getRunning('m').legManager.reAdd(b, 'force');
    await host.waitForSync('m');
  });

  it('starts degraded if that leg was overwritten with a copy of the other leg', async () => {
    await writeWithoutLegB();
    copyFileSync(a, b);
    await expectDegradedStart(/modified while it was out/);
    await host.manager.devices.getRunning('m').legManager.reAdd(b, 'force');
  });

  it('starts degraded if that leg is in use elsewhere', async () => {
    await writeWithoutLegB();
    const options = { loop: createNodeLoop(), readOnly: false, exclusive: true };
    const otherUser = await openFileDevice(b, options);
    await expectDegradedStart(/in use/).finally(() => otherUser.close());
  });
});

it('remembers the mismatches that a scrub found across a restart', async () => {
  const name = 'data';
  const legs = ['a', 'b', 'c'].map((leg) => host.createZeroFile(leg));
  await host.create(name, { mirror: legs, assumeClean: true });
  const file = openSync(at(legs, 1), 'r+');
  writeSync(file, 'rot', 4096);
  closeSync(file);
  const command = { repair: 'none', anew: false } as const;
  let { scrub } = await runCommand(host.manager, 'scrub', { name, ...command, action: 'start' });
  while (scrub?.state === 'running') {
    await turn();
    ({ scrub } = await runCommand(host.manager, 'scrub', { name, ...command, action: 'show' }));
  }
  expect(scrub).toMatchObject({ state: 'done', mismatchedBytes: 512, voters: [0, 1, 2] });

  await host.restart(name);
  const status = await host.getStatus(name);
  expect(status.scrub).toMatchObject({ state: 'done', mismatchedBytes: 512, voters: [0, 1, 2] });
  expect(Math.abs((status.scrub?.atMs ?? 0) - (scrub?.atMs ?? 0))).toBeLessThan(1000);
});

it('reports a leg that is missing at startup with exactly one leg-failed event', async () => {
  const legs = [host.createZeroFile('here'), host.createZeroFile('gone')];
  await host.create('less', { mirror: legs, assumeClean: true });

  const lines: LogFields[] = [];
  const write = (fields: LogFields): void => void lines.push(fields);
  await host.start({ info: write, warn: write, error: write });
  renameSync(legs[1] ?? '', host.path('elsewhere'));
  await host.restore('less');
  const { signal } = new AbortController();
  const { events } = await host.manager.eventsSince(0, 'less', 60_000, signal);
  const legEvents = events.filter(({ kind }) => kind !== 'device-created');
  expect(legEvents).toMatchObject([{ kind: 'leg-failed', leg: legs[1] }]);
  expect(lines.filter(({ event }) => event === 'leg-failed')).toMatchObject([{ leg: legs[1] }]);
});
