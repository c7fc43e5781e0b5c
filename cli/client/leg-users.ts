/** Asks the daemon which of its devices uses a file, disk or export as a leg. */
import type { StatusReport } from '../../core/control/status.ts';
import type { CommandContext } from './context.ts';
import { tryRealpath } from '../../daemon/host/os/try-read.ts';

interface LegUser {
  readonly device: StatusReport['devices'][number];
  readonly legs: readonly string[];
}

/**
 * Returns each device with its legs, including inactive legs and those of failed devices.
 * @throws ControlError with code `unreachable` if the daemon is not running
 */
export async function listLegUsers(context: CommandContext): Promise<readonly LegUser[]> {
  const { devices } = await context.call('status', { waitForStart: true });
  return devices
    .filter(({ role }) => role !== 'forward')
    .map((device) => ({
      device,
      legs: device.leg === undefined ? device.legs.map(({ leg }) => leg) : [device.leg],
    }));
}

export function findLegUser(users: readonly LegUser[], leg: string): string | undefined {
  const target = tryRealpath(leg);
  return users.find(({ legs }) => legs.some((path) => tryRealpath(path) === target))?.device.name;
}
