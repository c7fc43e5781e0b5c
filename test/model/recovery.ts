// The end of a round: the faults end, an operator follows the advice of `dmio status` until every
// mirror is healthy, and all data is compared with the model.
import { readdir } from 'node:fs/promises';
import { setTimeout as sleep } from 'node:timers/promises';

import { formatHealth } from '../../cli/format/health.ts';
import type { Condition, DeviceStatus } from '../../core/control/status.ts';
import type { Context, Plan } from './action.ts';
import { DEVICE_ACTIONS, FAST_RATES, planSet } from './actions/devices.ts';
import { setTimeouts } from './actions/faults.ts';
import { planAddLeg, planReAdd } from './actions/legs.ts';
import { verifyBackup, verifyDevice, verifySnapshot } from './audit.ts';
import { Client } from './client.ts';
import { ABSENT, type Device } from './device.ts';
import { check } from './violation.ts';
import type { World } from './world.ts';

/** Runs a plan as a step without clients. */
export type Perform = (action: string, plan: Plan) => Promise<void>;

/** `reopen` deals with an interrupted transfer, and the random actions deal with warnings. */
const needsRecovery = ({ health }: Condition): boolean =>
  health !== 'CLOSED' && health !== 'ATTENTION';

/** Returns what an operator does after reading `dmio status`, or null to wait. */
async function followAdvice(
  context: Context,
  status: DeviceStatus,
): Promise<[string, Plan] | null> {
  const { device } = context;
  const { name, host } = device;
  // A resync may need a leg or a scrub before it can finish, so waiting comes last.
  const next = status.conditions.find((found) => needsRecovery(found) && found.severity !== 'info');
  const command = next?.command?.replace('dmio ', '').replaceAll("'", '') ?? '';
  const leg = device.legs.find((other) => command.split(' ').includes(other.name));
  const send = (run: () => Promise<unknown>): [string, Plan] => [
    command.replace(` ${name}`, ''),
    { run },
  ];
  if (command.startsWith('leg re-add') && leg !== undefined)
    return [
      'leg re-add',
      planReAdd(device, leg, command.endsWith('--force') || context.world.changedLegs.has(leg)),
    ];
  if (command.startsWith('leg replace') && leg !== undefined) {
    if (command.endsWith(leg.name)) return ['leg replace', planReAdd(device, leg, false, true)];
    const { recovery, cause } = status.legs.find((other) => other.leg === leg.name) ?? {};
    const isImminent = recovery?.code === 'retrying' && recovery.inSeconds <= 1;
    // After a crash, the daemon may wait a minute for the old connections of a leg to close.
    if (isImminent && recovery.lastError === null && cause?.code !== 'unavailable') return null;
    return ['leg replace', await planAddLeg(context, leg)];
  }
  if (command.startsWith('leg add')) return ['leg add', await planAddLeg(context)];
  if (command.startsWith('resync'))
    return send(() => host.call('resync', { name, action: 'start' }));
  if (command.startsWith('confirm-fenced'))
    return send(() => host.call('confirm-fenced', { name }));
  if (command.startsWith('resume')) return send(() => host.call('resume', { name }));
  if (command.startsWith('scrub')) return send(() => scrub(context));
  return null;
}

/** Runs a complete scrub that repairs what the checksums or the majority allow. */
async function scrub({ device: { name, host } }: Context): Promise<void> {
  const isRunning = async (): Promise<boolean> =>
    (await host.call('scrub', { name, action: 'show' })).scrub?.state === 'running';
  while (await isRunning()) await sleep(20);
  await host.call('scrub', { name, action: 'start', repair: 'majority', anew: true });
  while (await isRunning()) await sleep(20);
}

async function waitUntilHealthy(context: Context, perform: Perform): Promise<void> {
  const { world, device } = context;
  const follow = async (): Promise<void> => {
    for (let pauseMs = 10; ; pauseMs = Math.min(2 * pauseMs, 500)) {
      await world.observe();
      const { status } = device;
      check(status !== null, `${device.name} has disappeared`);
      const isReplacing = status.legs.some(({ replaces }) => replaces !== null);
      if (!status.conditions.some(needsRecovery) && !isReplacing) return;
      const remedy = await followAdvice(context, status);
      if (remedy !== null) await perform(...remedy);
      await sleep(pauseMs);
    }
  };
  const describe = (): string => `recovery: ${device.status && formatHealth(device.status)}`;
  await world.waitFor(describe, follow());
}

/** This only saves the 30 seconds after which a failed mirror would test its legs anyway. */
const testLegs = ({ name, host }: Device): Promise<unknown> =>
  host.call('resync', { name, action: 'start' });

async function hasRecord({ name, host }: Device): Promise<boolean> {
  return (await readdir(`${host.stateDir}/devices`)).includes(`${name}.json`);
}

/** Makes the device exist, and opens it to clients. */
export async function reopen(context: Context, perform: Perform): Promise<void> {
  const { device } = context;
  // A removal that has failed after deleting the record can only be repeated, as its error says.
  if (device.status !== null && !device.isRunning && !(await hasRecord(device))) {
    const run = (): Promise<unknown> =>
      device.host.call('remove', { name: device.name, force: false });
    await perform('remove', { effects: { device: ABSENT }, run });
  }
  if (device.status === null) {
    const action = device.legs.length > 0 ? 'assemble' : 'create';
    const plan = await DEVICE_ACTIONS[action].plan(context);
    if (plan !== null) await perform(action, plan);
  }
  check(device.status !== null, `${device.name} cannot be started`);
  const resume = async (): Promise<void> => {
    // A store that could not be loaded needs no command, but a moment.
    while (!device.isRunning) {
      await perform('resume', DEVICE_ACTIONS.resume.plan(context));
      await testLegs(device).catch(() => undefined);
      await sleep(100);
    }
  };
  await context.world.waitFor(`${device.name} to start`, resume());
  const run = (): Promise<unknown> => device.host.call('snapshot-abandon', { name: device.name });
  if (!device.isOpen) await perform('snapshot abandon', { run });
}

/** Brings a mirror back to health after the faults have ended. */
export async function recover(context: Context, perform: Perform): Promise<void> {
  const { world, device } = context;
  const { damage } = device.content;
  if (device.isAtRisk) await perform('resync', { run: () => testLegs(device) });
  await setTimeouts(world, device, []);
  if (!device.is('option resyncMaxRate', '0')) await perform('set', planSet(device, FAST_RATES));
  // The remedy for a block without a good copy is to overwrite it.
  device.lostBlock = undefined;
  for (const { sector, isRepairable } of damage) {
    if (isRepairable || sector >= device.sectors) continue;
    if (device.status?.snapshots?.kept !== undefined) await removeSnapshots(device, perform);
    const run = async (): Promise<void> => {
      await Client.use(device, async (client) => {
        await client.write(sector, 8);
        // The first flush may report the writes that were lost while all legs were failing.
        if (device.isAtRisk) await client.flush().catch(() => undefined);
        await client.flush();
      });
      // This only saves the 30 seconds after which the resync would retry the block anyway.
      await device.host.call('resync', { name: device.name, action: 'start' });
    };
    await perform('overwrite', { text: `sector ${sector}`, run });
  }
  await waitUntilHealthy(context, perform);
  // Only a scrub finds the damage that no client has read.
  if (damage.size > 0) await perform('scrub', { text: '--repair', run: () => scrub(context) });
  await waitUntilHealthy(context, perform);
  damage.clear();
  if (device.legs.every(({ kind }) => kind === 'served'))
    await perform('leg add', await planAddLeg(context)).then(() =>
      waitUntilHealthy(context, perform),
    );
  if (device.isAtRisk) await consumeWritebackErrors(device);
}

/** Makes space for writes in a store whose snapshots dmiod does not drop. */
async function removeSnapshots({ name, host, snapshots }: Device, perform: Perform): Promise<void> {
  for (const { id, name: text } of snapshots) {
    await perform('snapshot remove', {
      text,
      effects: { [`held ${text}`]: ABSENT, [`checkpoint ${text}`]: 'bookmark' },
      run: async () => {
        await host.call('snapshot-hold', { name, snapshot: id, isHeld: false });
        await host.call('snapshot-remove', { name, snapshot: id, force: true });
      },
    });
  }
}

/** As with fsync(2), the next flush reports an earlier error once. Clients and commands each get it. */
async function consumeWritebackErrors(device: Device): Promise<void> {
  const { name, host } = device;
  await Client.use(device, (client) => client.flush().catch(() => client.flush()));
  await host.call('suspend', { name }).catch(() => host.call('suspend', { name }));
  await host.call('resume', { name });
}

/** Compares all data with the model. */
export async function audit(world: World): Promise<void> {
  for (const device of world.devices) {
    await verifyDevice(device);
    for (const snapshot of device.snapshots) await verifySnapshot(world, device, snapshot);
  }
  for (const backup of [...world.backups.values()].flat()) await verifyBackup(world, backup);
}
