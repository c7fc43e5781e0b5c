// Tests mirrors created with `--read-only`, which must never modify their legs. TestHost runs a
// real device manager on temporary files. A stale leg is present, but has missed writes.
import { readFileSync, renameSync } from 'node:fs';

import { REQ_OP } from '../../../core/block/op.ts';
import { readRange, submitOneRequest } from '../../../daemon/legs/sector-io.ts';
import type { DeviceManager } from '../../../daemon/devices/manager.ts';
import {
  getBlockDevice,
  toDeviceRequest,
  TestHost,
  runCommand,
} from '../../support/daemon/device-manager.ts';
import { createAndList } from '../../../daemon/service/commands/create.ts';

const host = new TestHost();
const [OLD, NEW] = [Buffer.alloc(4096, 1), Buffer.alloc(4096, 2)];

/** Writes `bytes` to sector 0 of the writable mirror `m`, and asserts that the write succeeds. */
async function write(bytes: Uint8Array): Promise<void> {
  const device = host.manager.devices.getRunning('m');
  expect(await submitOneRequest(getBlockDevice(device), REQ_OP.WRITE, 0, bytes)).toBe(0);
}

/**
 * Asserts that the device `ro` is read-only, that repeated reads of its first 4 KiB all return
 * `expected`, that a flush succeeds, and that the legs have the given states.
 */
async function expectRead(
  manager: DeviceManager,
  expected: Uint8Array,
  states: string[],
): Promise<void> {
  const device = manager.devices.getRunning('ro');
  expect(device.exported.readOnly).toBe(true);
  for (let i = 0; i < 4; i += 1) {
    expect(await readRange(getBlockDevice(device), 0, 8)).toEqual(expected);
  }
  expect(await submitOneRequest(getBlockDevice(device), REQ_OP.FLUSH, 0, null)).toBe(0);
  const [ro] = await manager.status('ro');
  expect(ro?.legs.map(({ state }) => state)).toEqual(states);
}

it('does not read from a leg that the superblocks mark as stale, even after a restart', async () => {
  const [a, b] = [host.createZeroFile('a'), host.createZeroFile('b')];
  await host.create('m', { mirror: [a, b], assumeClean: true });
  await write(OLD);
  await host.stop();
  renameSync(b, `${b}.away`);
  await host.restart('m');
  await write(NEW);
  await host.remove('m');
  renameSync(`${b}.away`, b);

  const contents = (): Buffer => Buffer.concat([readFileSync(a), readFileSync(b)]);
  const before = contents();
  const states = ['in-sync', 'stale'];
  await host.create('ro', { mirror: [a, b], readOnly: true });
  await expectRead(host.manager, NEW, states);
  await expect(runCommand(host.manager, 'leg-re-add', { name: 'ro', leg: b })).rejects.toThrow(
    'cannot re-add a leg to ro: it is read-only',
  );
  await host.restart('ro');
  await expectRead(host.manager, NEW, states);
  await host.stop();
  expect(contents().equals(before)).toBe(true);
});

it.each([
  [true, ['in-sync', 'in-sync']],
  [false, ['in-sync', 'stale']],
])(
  'treats legs without metadata as in sync only with assume-clean: %s',
  async (assumeClean, states) => {
    const { manager } = host;
    const request = toDeviceRequest('ro', {
      mirror: [host.createZeroFile('a'), host.createZeroFile('b')],
    });
    await createAndList(manager, { ...request, readOnly: true, assumeClean });
    await expectRead(manager, Buffer.alloc(4096), states);
  },
);
