/**
 * Restarts a RAID 1 mirror from the superblocks on the legs (backing stores) while the device is
 * suspended. This is needed after a resize, and to change options that a mirror reads only at
 * startup, such as checksums. The restart applies only to mirrors with the native log, dmiod's own
 * metadata format on the legs.
 *
 * The old mirror is first "frozen", which stops its superblock writes and returns the leg states
 * (`record`) and the device's event counter (`eventNr`). A plan holds the state with which each leg
 * of the new mirror starts. The device record is the JSON file from which the daemon restarts the
 * device.
 */
import type { BlockDevice } from '../../../core/block/device.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { createLegProxy } from '../../runtime/leg-proxy.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import { NATIVE_METADATA } from '../../table/metadata.ts';
import type { Device } from '../device.ts';
import { applyPlanToLegs, planNativeMirror, planToSpec } from '../assemble/plan.ts';

/**
 * Reads the metadata of a frozen mirror, and returns the block devices of the legs and the plan for
 * restarting it.
 */
export async function reloadMirrorMetadata(device: Device, record: SuperblockUpdate | null) {
  const blocks = getLegDevices(device);
  const known = { setUuid: device.definition.setUuid, record };
  return { blocks, plan: await planNativeMirror(blocks, known) };
}

/**
 * Replaces the frozen mirror with one built from the metadata on the legs, and clears
 * the step before the resume. Also closes legs that
 * no longer belong to the mirror, and updates `device.definition` and the device record. A failure
 * to write the record is ignored.
 */
export async function restartMirror(
  device: Device,
  record: SuperblockUpdate | null,
  eventNr: number,
): Promise<void> {
  const { runner, recordWriter, currentLegs } = device;
  const { plan } = await reloadMirrorMetadata(device, record);
  await applyPlanToLegs(currentLegs, plan);
  const definition = { ...device.definition, spec: planToSpec(plan, NATIVE_METADATA) };
  // Ignore a failure to update the device record, because the superblocks on the legs are
  // authoritative and the next write of the record includes this change.
  await recordWriter?.replace(definition, plan.legs).catch(() => undefined);
  await runner.swap({ definition, legs: currentLegs, plan, eventNr });
  device.definition = definition;
  device.changeState({ kind: 'require-before-resume', step: null });
}

/**
 * Returns the open legs by path. Remote legs are accessed through the I/O thread, which owns their
 * connections.
 */
function getLegDevices({ currentLegs, runner }: Device): ReadonlyMap<string, BlockDevice> {
  const paths = [...currentLegs.devices.keys(), ...currentLegs.stacked.keys()];
  const blocks = new Map(currentLegs.getBlockDevices(paths));
  for (const [path, leg] of currentLegs.devices) {
    if (leg instanceof RemoteLeg) blocks.set(path, createLegProxy(runner, path, leg));
  }
  return blocks;
}
