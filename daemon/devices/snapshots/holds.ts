// Keeps the commands that delete leg files from destroying a held snapshot.
import { heldError } from '../../../core/control/snapshots.ts';
import { checkLegHasNoHolds } from '../../legs/inspect/holds.ts';
import type { Device } from '../device.ts';

/**
 * Checks that deleting the legs of a running device destroys no held snapshot. That includes the snapshots of
 * another mirror whose leg the device exports.
 * @throws ControlError with code `would-lose-data`
 */
export async function checkLegsDeletable(device: Device | undefined): Promise<void> {
  if (device === undefined || device.forwarding !== null) return;
  const { name, currentLegs } = device;
  const action = `delete the legs of ${name}`;
  const status = await device.getStoreStatus();
  const held = status?.checkpoints.filter(({ isHeld }) => isHeld).map((one) => one.name) ?? [];
  if (held.length > 0) throw heldError(action, name, held);
  if (status !== null || (device.definition.spec.kind === 'mirror' && !device.hasStoreSpace))
    return;
  for (const [path, leg] of currentLegs.getBlockDevices(currentLegs.openPaths))
    await checkLegHasNoHolds(action, path, leg);
}
