/**
 * A mirror with the native log begins anew from what its legs say, while its device is suspended: after they have
 * grown, and for rules that a mirror has from its start on.
 */
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import { legInUse } from '../../runtime/leg-proxy.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import { rulesOf, type MirrorRules } from '../../state/device-record.ts';
import type { Device } from '../device.ts';
import { goOn, suspend } from './reload.ts';
import { fitLegs, planNative, tableOfPlan } from '../assemble/plan.ts';

/** Clients wait meanwhile, and see no error. @throws ControlError the device is as it was */
export async function changeRules(device: Device, rules: MirrorRules): Promise<void> {
  if (!device.isNative) {
    throw new ControlError(
      'busy',
      `${device.name}: checksums require a mirror with the native log and internal metadata`,
    );
  }
  await suspend(device, true);
  try {
    const { record, eventNr } = await device.runner.call('freeze', { mayLose: false });
    device.unfinished = () => startAnew(device, record, eventNr, rules);
    await device.unfinished();
  } finally {
    await goOn(device);
  }
}

export async function readSet(device: Device, record: MirrorRecord | null) {
  const blocks = blocksOf(device);
  const known = { setUuid: device.identity.setUuid, record };
  return { blocks, plan: await planNative(blocks, known) };
}

/** The set of what its legs say takes the place of the one that is frozen. */
export async function startAnew(
  device: Device,
  record: MirrorRecord | null,
  eventNr: number,
  rules: MirrorRules = {},
): Promise<void> {
  const { runner, recorder, legs } = device;
  const { plan } = await readSet(device, record);
  await fitLegs(legs, plan);
  const known = { ...device.identity, ...rules };
  const identity = { ...device.identity, ...rulesOf(known), table: [tableOfPlan(plan, null)] };
  // What counts is on the legs: the next record says it again, should this one fail.
  await recorder?.replace(identity, plan.legs).catch(() => undefined);
  await runner.swap({ identity, legs, plan, log: null, eventNr });
  device.identity = identity;
  device.unfinished = null;
}

function blocksOf({ legs, runner }: Device): ReadonlyMap<string, BlockDevice> {
  const paths = [...legs.devices.keys(), ...legs.stacked.keys()];
  const blocks = new Map(legs.blocksAt(paths));
  for (const [path, leg] of legs.devices) {
    if (leg instanceof RemoteLeg) blocks.set(path, legInUse(runner, path, leg));
  }
  return blocks;
}
