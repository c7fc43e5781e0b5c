/**
 * A mirror with the native log begins anew from what its legs say, while its device is suspended: after they have
 * grown, and for rules that a mirror has from its start on.
 */
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { createLegProxy } from '../../runtime/leg-proxy.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import { normalizeMirrorPolicy, type MirrorPolicy } from '../../state/device-record.ts';
import type { Device } from '../device.ts';
import { checkNotSuspended, resumeIo, suspendDevice } from './reload.ts';
import { applyPlanToLegs, planNativeMirror, formatPlanTable } from '../assemble/plan.ts';

/** Clients wait meanwhile, and see no error. @throws ControlError the device is as it was */
export async function changeMirrorPolicy(device: Device, policy: MirrorPolicy): Promise<void> {
  if (!device.isNative) {
    throw new ControlError(
      'busy',
      `${device.name}: checksums require a mirror with the native log and internal metadata`,
    );
  }
  checkNotSuspended(device, 'change the settings of');
  await suspendDevice(device, true);
  try {
    const { record, eventNr } = await device.runner.call('freeze', { allowDataLoss: false });
    device.pendingRestart = () => restartMirror(device, record, eventNr, policy);
    await device.pendingRestart();
  } finally {
    await resumeIo(device);
  }
}

export async function reloadMirrorMetadata(device: Device, record: SuperblockUpdate | null) {
  const blocks = getLegDevices(device);
  const known = { setUuid: device.definition.setUuid, record };
  return { blocks, plan: await planNativeMirror(blocks, known) };
}

/** The set of what its legs say takes the place of the one that is frozen. */
export async function restartMirror(
  device: Device,
  record: SuperblockUpdate | null,
  eventNr: number,
  policy: MirrorPolicy = {},
): Promise<void> {
  const { runner, recordWriter, getCurrentLegs } = device;
  const { plan } = await reloadMirrorMetadata(device, record);
  await applyPlanToLegs(getCurrentLegs, plan);
  const known = { ...device.definition, ...policy };
  const definition = {
    ...device.definition,
    ...normalizeMirrorPolicy(known),
    table: [formatPlanTable(plan, null)],
  };
  // What counts is on the legs: the next record says it again, should this one fail.
  await recordWriter?.replace(definition, plan.legs).catch(() => undefined);
  await runner.swap({ definition, legs: getCurrentLegs, plan, log: null, eventNr });
  device.definition = definition;
  device.pendingRestart = null;
}

function getLegDevices({ getCurrentLegs, runner }: Device): ReadonlyMap<string, BlockDevice> {
  const paths = [...getCurrentLegs.devices.keys(), ...getCurrentLegs.stacked.keys()];
  const blocks = new Map(getCurrentLegs.getBlockDevices(paths));
  for (const [path, leg] of getCurrentLegs.devices) {
    if (leg instanceof RemoteLeg) blocks.set(path, createLegProxy(runner, path, leg));
  }
  return blocks;
}
