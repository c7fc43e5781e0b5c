// Tests error handling in the leg commands. A leg that could not be added is closed unless the
// mirror already uses it, and a queued command is canceled if its client disconnects.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { ControlError } from '../../../core/control/error.ts';
import { NODE_CLOCK, createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { LegManager } from '../../../daemon/devices/membership/leg-manager.ts';
import { OpenLegs } from '../../../daemon/legs/open-legs.ts';
import type { Runner } from '../../../daemon/engine/running-device/runner.ts';
import { allocateAligned } from '../../../daemon/host/os/aligned-memory.ts';
import {
  toDeviceRequest,
  createDeviceManager,
  TestHost,
  runCommand,
} from '../../support/daemon/device-manager.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { createAndList } from '../../../daemon/service/commands/create.ts';

const dir = createTempDir();
/** The status that the fake mirror reports: 1 MiB, in 16 regions. */
const RUNTIME_STATUS = {
  sizeBytes: 2 ** 20,
  regions: { sizeBytes: 65536, total: 16 },
  legs: [],
  spec: {
    kind: 'mirror',
    sectors: 2048,
    regionSectors: 128,
    legs: ['/srv/a'],
  },
};
const ioError = new ControlError('io', 'input/output error');

it.each([
  ['closes the leg after an I/O error before the mirror received it', false, []],
  ['keeps the leg open if the mirror received it but could not record it', true, ['new.img']],
])('leg add %s', async (_, reachesMirror, expectedOpen) => {
  const path = join(dir, 'new.img');
  const currentLegs = await OpenLegs.open([], {
    purpose: { kind: 'require-all' },
    device: 'd',
    loop: createNodeLoop(),
    clock: NODE_CLOCK,
    log: SILENT_LOG,
    readOnly: false,
    cache: [],
  });
  if (!reachesMirror) {
    currentLegs.getHandle = () => {
      throw ioError;
    };
  }
  /** A fake of the calls to the running mirror. `add-leg` always fails with an I/O error. */
  const call = async (name: Parameters<Runner['call']>[0]): Promise<unknown> => {
    if (name === 'add-leg') throw ioError;
    return name === 'status' ? RUNTIME_STATUS : null;
  };
  const environment = {
    loop: createNodeLoop(),
    clock: NODE_CLOCK,
    log: SILENT_LOG,
    allocate: allocateAligned,
  };
  const changes = new LegManager({
    name: 'data',
    runner: { call } satisfies Partial<Record<keyof Runner, unknown>> as unknown as Runner,
    currentLegs,
    environment,
    legList: { add: () => Promise.resolve(), refresh: () => Promise.resolve() },
    publish: () => undefined,
    recordWriter: { commit: () => Promise.resolve(), save: () => Promise.resolve() },
    extendPeerLeg: () => Promise.resolve(),
    preallocates: false,
    mirrorUuid: null,
  });
  const options = { writeMostly: false, force: false, create: true, replaces: null };
  await expect(changes.add(path, options)).rejects.toMatchObject({
    code: 'io',
    message: 'input/output error',
  });
  expect([...currentLegs.devices.keys()]).toEqual(expectedOpen.map((name) => join(dir, name)));
  await currentLegs.close();
});

it('cancels a queued change if its client disconnects first', async () => {
  const mirror = ['a', 'b'].map((name) => join(dir, name));
  for (const leg of mirror) writeFileSync(leg, Buffer.alloc(2 ** 20));
  const manager = createDeviceManager();
  const config = { mirror, assumeClean: true };
  await createAndList(manager, toDeviceRequest('d', config));
  let finish = (): void => undefined;
  const longChange = new Promise<void>((resolve) => {
    finish = resolve;
  });
  const first = manager.devices.getRunning('d').legManager.runExclusive(() => longChange);
  const client = new AbortController();
  const changes = [
    manager.devices.getRunning('d').legManager.fail('1', client.signal),
    runCommand(manager, 'suspend', { name: 'd' }, { signal: client.signal }),
  ];
  client.abort();
  finish();
  await first;
  const message = 'the change to d was canceled while it waited for an earlier change';
  for (const change of changes) {
    await expect(change).rejects.toMatchObject({ code: 'busy', message });
  }
  expect(await manager.status('d')).toMatchObject([{ state: 'in-sync' }]);
  await manager.stopAll(0);
});

describe('a replacement that ends during a re-add of the old leg', () => {
  const host = new TestHost();

  it('leaves the leg open until the re-add has been refused', async () => {
    const [kept, old] = [host.createZeroFile('kept'), host.createZeroFile('old')];
    const { currentLegs } = await host.create('d', { mirror: [kept, old], assumeClean: true });
    const changes = host.manager.devices.getRunning('d').legManager;
    await changes.fail(old);
    await runCommand(host.manager, 'resync', { name: 'd', action: 'pause' });
    const options = { writeMostly: false, force: false, create: true, replaces: old };
    await changes.add(host.path('new'), options);

    let isOpenAfterRemoval = false;
    const openAdditional = currentLegs.openAdditional.bind(currentLegs);
    const onMirrorEvent = changes.onMirrorEvent.bind(changes);
    const removed = new Promise<void>((resolve) => {
      changes.onMirrorEvent = (event) => {
        onMirrorEvent(event);
        if (event.kind === 'leg-removed') resolve();
      };
    });
    currentLegs.openAdditional = async (...args) => {
      await openAdditional(...args);
      await runCommand(host.manager, 'resync', { name: 'd', action: 'start' });
      await removed;
      isOpenAfterRemoval = currentLegs.isOpen(old);
    };
    await expect(changes.reAdd(old, 'operator')).rejects.toMatchObject({ code: 'no-leg' });
    expect(isOpenAfterRemoval).toBe(true);
    expect(currentLegs.openPaths).toEqual([kept, host.path('new')]);
  });
});
