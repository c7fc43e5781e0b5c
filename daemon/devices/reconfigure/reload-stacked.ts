/**
 * A device that is a leg (`dm:NAME`) may get any table, as long as it shows what the mirror above has written there.
 * That mirror is not told of other tables: it would go on reading a leg that it counts as in sync.
 */
import { ControlError } from '../../../core/control/error.ts';
import { lowerNameOf } from '../../../core/control/leg-name.ts';
import type { TableLine } from '../../../core/dm/parse.ts';
import { isIn } from '../../../core/mirror/legs/leg.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import type { Device } from '../device.ts';
import type { Stack, OtherDevice } from '../../legs/stack.ts';
import type { Before } from './reload-leg-states.ts';
import { shellWord } from '../../../core/control/shell-quote.ts';

/**
 * `--force` is no help: it is said of this device's data, not of the mirror's.
 * @throws ControlError would-lose-data, busy
 */
export async function refuseOtherContent(
  device: Device,
  live: Before,
  next: Before,
  stack: Pick<Stack, 'running'>,
): Promise<void> {
  if (device.holder === null) return;
  const other = otherContent(live, next);
  if (other === undefined) return;
  const above = await mirrorAbove(device, stack);
  if (above === null) return;
  const leg = `${shellWord(above.mirror)} ${shellWord(above.leg)}`;
  throw new ControlError(
    'would-lose-data',
    `cannot reload ${device.name}: mirror ${above.mirror} uses it as leg ${above.leg} and would read ` +
      `${other} as mirror data. First run: dmio leg fail ${leg}, or: dmio leg replace ${leg} LEG`,
  );
}

/** What the next table shows where the live one shows something else; an end that is new is nobody's yet. */
function otherContent(live: Before, next: Before): string | undefined {
  for (const line of next.spec.lines) {
    const end = line.startSector + line.sectors;
    const before = live.spec.lines
      .filter((old) => old.startSector < end && line.startSector < old.startSector + old.sectors)
      .map((old) => new Set(sourcesOf(old, live.mirror).map(({ place }) => place)));
    const other = sourcesOf(line, next.mirror).find(
      ({ place }) => !before.every((places) => places.has(place)),
    );
    if (other !== undefined) return other.name;
  }
  return undefined;
}

interface Source {
  readonly name: string;
  /** The same for two lines that show the same of it in the same place. */
  readonly place: string;
}

/** What a line can be read from: nothing for `error`, of a mirror the legs in sync. */
function sourcesOf(
  { startSector, spec }: TableLine,
  mirror: MirrorRecord | null,
): readonly Source[] {
  if (spec.type.name === 'zero') return [{ name: 'zeros', place: 'zero' }];
  const inSync = mirror?.legs.filter(({ state }) => state === 'in-sync').map(({ path }) => path);
  return spec.devices
    .filter(({ path }) => inSync?.includes(path) ?? true)
    .map((at) => ({ name: at.path, place: `${at.startSector - startSector} ${at.path}` }));
}

/** The next mirror above, if what it has of the device counts there. */
async function mirrorAbove(
  device: Pick<OtherDevice, 'name' | 'holder'>,
  stack: Pick<Stack, 'running'>,
): Promise<{ readonly mirror: string; readonly leg: string } | null> {
  if (device.holder === null) return null;
  const upper = stack.running().find(({ name }) => name === device.holder);
  if (upper === undefined) {
    const why = `device ${device.holder}, which uses it as a leg, is being created or removed. Retry afterward`;
    throw new ControlError('busy', `cannot reload ${device.name}: ${why}`);
  }
  const record = await upper.runner.call('mirror-record', null);
  if (record === null) return mirrorAbove(upper, stack);
  const leg = record.legs.find(({ path }) => lowerNameOf(path) === device.name);
  return leg !== undefined && isIn(leg.state) ? { mirror: upper.name, leg: leg.path } : null;
}
