// Tests that only one device writes the record while a mirror replaces a forwarder, as in `dmio move`.
import { readFileSync } from 'node:fs';

import type { Device } from '../../../daemon/devices/device.ts';
import { openNoLegs } from '../../../daemon/devices/forwarding.ts';
import { createForwardSpec } from '../../../daemon/state/spec/spec.ts';
import { activateDevice } from '../../../daemon/devices/startup/activate.ts';
import { assembleDevice, openMirror } from '../../../daemon/devices/startup/assemble.ts';
import { TestHost } from '../../support/daemon/device-manager.ts';

const host = new TestHost();
let paths: string[];
let forwarder: Device;

const readRecord = (): unknown =>
  JSON.parse(readFileSync(host.path('state/devices/data.json'), 'utf8'));

beforeEach(async () => {
  const { context } = host.manager;
  paths = ['a', 'b'].map((name) => host.createZeroFile(name, 2 ** 25));
  const mirror = await host.create('data', { mirror: paths, assumeClean: true });
  await host.remove('data');
  const mirrorUuid = mirror.definition.mirrorUuid ?? '';
  const definition = {
    ...mirror.definition,
    spec: createForwardSpec(mirror.exported.sizeBytes / 512),
    mirrorUuid: null,
    forward: { mirrorUuid, host: 'b', holderId: mirrorUuid, epoch: 1, legs: paths },
  };
  const legs = await openNoLegs('data', context);
  forwarder = await activateDevice({ definition, legs, plan: null, persistMode: 'new' }, context);
  await forwarder.forwarding?.stop();
  await host.manager.addRunning(forwarder);
});

/** Replaces the forwarder, and runs `interlude` when the record of the mirror has just been written. */
async function takeMirror(interlude: () => Promise<void>): Promise<void> {
  const { context } = host.manager;
  const replace = forwarder.runner.replace.bind(forwarder.runner);
  forwarder.runner.replace = (next) => interlude().then(() => replace(next));
  const opened = await openMirror(paths, { force: false, options: {} }, context);
  const { device } = await assembleDevice('data', opened, null, context, forwarder);
  await host.manager.addRunning(device);
}

it("keeps the mirror's record if the forwarder saves its own meanwhile", async () => {
  await takeMirror(() => forwarder.recordWriter.save());
  expect(readRecord()).not.toHaveProperty('forward');
});

it("restores the forwarder's record if the mirror does not start", async () => {
  await expect(takeMirror(() => Promise.reject(new Error('injected')))).rejects.toThrow('injected');
  expect(readRecord()).toHaveProperty('forward');
});
