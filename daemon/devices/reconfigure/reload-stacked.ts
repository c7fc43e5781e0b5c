/**
 * A device that is a leg (`dm:NAME`) may get any table, as long as it shows what the mirror above has written there.
 * That mirror is not told of other tables: it would go on reading a leg that it counts as in sync.
 */
import { ControlError } from '../../../core/control/error.ts';
import { parseStackedDeviceName } from '../../../core/control/leg-name.ts';
import type { TableLine } from '../../../core/dm/parse.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import type { Device } from '../device.ts';
import type { DeviceStack, StackableDevice } from '../../legs/stack.ts';
import type { LiveTableState } from './reload-leg-states.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';

/**
 * `--force` is no help: it is said of this device's data, not of the mirror's.
 * @throws ControlError would-lose-data, busy
 */
export async function checkUpperMirrorSafe(
  device: Device,
  live: LiveTableState,
  next: LiveTableState,
  stack: Pick<DeviceStack, 'listRunning'>,
): Promise<void> {
  if (device.holder === null) return;
  const changed = findChangedSource(live, next);
  if (changed === undefined) return;
  const above = await findUpperMirror(device, stack);
  if (above === null) return;
  const leg = `${shellQuote(above.mirror)} ${shellQuote(above.leg)}`;
  throw new ControlError(
    'would-lose-data',
    `cannot reload ${device.name}: mirror ${above.mirror} uses it as leg ${above.leg} and would read ` +
      `${changed} as mirror data. First run: dmio leg fail ${leg}, or: dmio leg replace ${leg} LEG`,
  );
}

/** What the next table shows where the live one shows something else; an end that is new is nobody's yet. */
function findChangedSource(live: LiveTableState, next: LiveTableState): string | undefined {
  for (const line of next.spec.lines) {
    const end = line.startSector + line.sectors;
    const before = live.spec.lines
      .filter((old) => old.startSector < end && line.startSector < old.startSector + old.sectors)
      .map((old) => new Set(listDataSources(old, live.mirror).map(({ location }) => location)));
    const changed = listDataSources(line, next.mirror).find(
      ({ location }) => !before.every((locations) => locations.has(location)),
    );
    if (changed !== undefined) return changed.name;
  }
  return undefined;
}

interface DataSource {
  readonly name: string;
  /** The same for two lines that show the same of it in the same place. */
  readonly location: string;
}

/** What a line can be read from: nothing for `error`, of a mirror the legs in sync. */
function listDataSources(
  { startSector, spec }: TableLine,
  mirror: SuperblockUpdate | null,
): readonly DataSource[] {
  if (spec.type.name === 'zero') return [{ name: 'zeros', location: 'zero' }];
  const inSync = mirror?.legs.filter(({ state }) => state === 'in-sync').map(({ path }) => path);
  return spec.devices
    .filter(({ path }) => inSync?.includes(path) ?? true)
    .map((ref) => ({ name: ref.path, location: `${ref.startSector - startSector} ${ref.path}` }));
}

/** The next mirror above, if what it has of the device counts there. */
async function findUpperMirror(
  device: Pick<StackableDevice, 'name' | 'holder'>,
  stack: Pick<DeviceStack, 'listRunning'>,
): Promise<{ readonly mirror: string; readonly leg: string } | null> {
  if (device.holder === null) return null;
  const upper = stack.listRunning().find(({ name }) => name === device.holder);
  if (upper === undefined) {
    const reason = `device ${device.holder}, which uses it as a leg, is being created or removed. Retry afterward`;
    throw new ControlError('busy', `cannot reload ${device.name}: ${reason}`);
  }
  const record = await upper.runner.call('mirror-record', null);
  if (record === null) return findUpperMirror(upper, stack);
  const leg = record.legs.find(({ path }) => parseStackedDeviceName(path) === device.name);
  return leg !== undefined && isActiveState(leg.state)
    ? { mirror: upper.name, leg: leg.path }
    : null;
}
