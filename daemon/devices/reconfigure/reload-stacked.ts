/**
 * Checks the reload of a device that an upper mirror uses as a leg (`dm:NAME`), directly or through
 * other devices.
 *
 * The upper mirror is not notified of the reload, and would keep reading from a leg that it
 * considers in sync. The new table must therefore map every existing sector to the same data as the
 * live table. A device's "holder" is the device directly above it.
 */
import { ControlError } from '../../../core/control/error.ts';
import { parseStackedDeviceName } from '../../../core/control/leg-name.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import type { TargetRange, TargetsSpec } from '../../table/spec.ts';
import type { Device } from '../device.ts';
import type { DeviceStack, StackableDevice } from '../../legs/stack.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';

/**
 * Refuses a new table that would change the data of an active (in-sync or resyncing) leg of an
 * upper mirror. `--force` does not override this check, because that option applies to this
 * device's data and not to the mirror's.
 * @throws ControlError with code `would-lose-data`; with code `busy` if the holder is being created
 *   or removed
 */
export async function checkUpperMirrorSafe(
  device: Device,
  next: TargetsSpec,
  stack: Pick<DeviceStack, 'listRunning'>,
): Promise<void> {
  const { spec: live } = device.definition;
  const changed = live.kind === 'targets' ? findChangedSource(live, next) : undefined;
  if (changed === undefined) return;
  const above = await findUpperMirror(device, stack);
  if (above === null) return;
  const leg = `${shellQuote(above.mirror)} ${shellQuote(above.leg)}`;
  throw new ControlError(
    'would-lose-data',
    `cannot reload ${device.name}: mirror ${above.mirror} uses it as leg ${above.leg} and, with the new table, would read ` +
      `${changed} instead of the leg's data. To take the leg out of that mirror first, run: dmio leg fail ${leg}. To replace it, run: dmio leg replace ${leg} NEW`,
  );
}

/**
 * Returns the name of a source (a backing device, or "zeros" for the `zero` target) from which the
 * new table would read a range that the live table reads from elsewhere. Returns undefined if there
 * is none. Sectors beyond the old end are ignored.
 */
function findChangedSource(live: TargetsSpec, next: TargetsSpec): string | undefined {
  for (const line of next.targets) {
    const end = line.startSector + line.sectors;
    const before = live.targets
      .filter((old) => old.startSector < end && line.startSector < old.startSector + old.sectors)
      .map((old) => new Set(listDataSources(old).map(({ location }) => location)));
    const changed = listDataSources(line).find(
      ({ location }) => !before.every((locations) => locations.has(location)),
    );
    if (changed !== undefined) return changed.name;
  }
  return undefined;
}

/**
 * Returns the sources that a target can read from. An `error` target has none. Two targets have the
 * same `location` if they map the same device sector to the same sector of the source.
 */
function listDataSources({
  startSector,
  type,
  legs,
}: TargetRange): { name: string; location: string }[] {
  if (type === 'zero') return [{ name: 'zeros', location: 'zero' }];
  return legs.map((leg) => ({
    name: leg.path,
    location: `${leg.startSector - startSector} ${leg.path}`,
  }));
}

/**
 * Returns the nearest mirror above the device and the leg that leads to the device. Returns null if
 * there is no such mirror or that leg is neither in sync nor resyncing.
 * @throws ControlError with code `busy` if a holder is being created or removed
 */
async function findUpperMirror(
  device: Pick<StackableDevice, 'name' | 'holder'>,
  stack: Pick<DeviceStack, 'listRunning'>,
): Promise<{ readonly mirror: string; readonly leg: string } | null> {
  if (device.holder === null) return null;
  const upper = stack.listRunning().find(({ name }) => name === device.holder);
  if (upper === undefined) {
    const reason = `device ${device.holder}, which uses it as a leg, is being created or removed. Try again later`;
    throw new ControlError('busy', `cannot reload ${device.name}: ${reason}`);
  }
  const record = await upper.runner.call('get-leg-states', null);
  if (record === null) return findUpperMirror(upper, stack);
  const leg = record.legs.find(({ path }) => parseStackedDeviceName(path) === device.name);
  return leg !== undefined && isActiveState(leg.state)
    ? { mirror: upper.name, leg: leg.path }
    : null;
}
