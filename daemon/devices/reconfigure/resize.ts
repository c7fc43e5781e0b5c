/**
 * `resize`: a device whose legs have grown becomes as long as they have room for. It is the reload of its
 * own table with another length, so everything of reload.ts holds: checked first, durable before it
 * is live, clients wait meanwhile and see no error.
 *
 * Of a mirror the new end must become alike on all legs. Where it is a hole in all of them (files that were
 * made longer) it is so already; else all legs but one are copied again, as with the kernel's core log.
 * With the native log the legs say themselves how long the set is: resize-native.ts.
 */
import { bytesOfSectors } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { TableSpec } from '../../../core/dm/parse.ts';
import type { DeviceReference } from '../../../core/dm/target.ts';
import { FileDevice } from '../../fsio/file-device.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import type { Device } from '../device.ts';
import { manyRegionsError } from '../../table/geometry.ts';
import { clear, goOn, load, resume, suspend } from './reload.ts';
import { dataRoom, growNativeSet } from './resize-native.ts';
import { regionSectorsOf } from '../create/spec.ts';
import { shellWord } from '../../../core/control/shell-quote.ts';
import { formatMirrorLine, logPathOf, mirrorLineOf, readTable } from '../../table/table.ts';
import type { BuildContext } from '../context.ts';

/**
 * `sizeBytes` null: all there is room for.
 * @throws ControlError the device is as it was
 */
export async function resize(
  device: Device,
  sizeBytes: number | null,
  context: BuildContext,
): Promise<void> {
  const lines = await device.tableLines();
  const spec = readTable(lines.join('\n'));
  const places = growable(device, spec, lines.join('\n'));
  await refuseOutOfSync(device);
  await hearOfGrown(device);
  await device.legs.lookAgain();
  const blockSectors = device.exported.logicalBlockBytes / 512;
  const { isNative } = device;
  const dataOf = isNative ? await dataRoom(device, lines.join('\n')) : everything;
  const room = Math.min(...places.map((place) => dataOf(place.path, roomOf(device, place))));
  const most = room - (room % blockSectors);
  const wanted = sizeBytes === null ? Math.max(most, spec.sectors) : sizeBytes / 512;
  checkSize(device, { wanted, most, blockSectors, sectors: spec.sectors });
  if (wanted === spec.sectors) return;
  if (isNative) {
    await growNativeSet(device, wanted);
    return;
  }
  const table = lines.map((line) => line.replace(/^(\s*0\s+)\d+/, `$1${wanted}`)).join('\n');
  refuseOutgrown(device.name, table);
  const holes = places.map((place) => isHole(device, place, spec.sectors, wanted));
  const endsAlike = (await Promise.all(holes)).every((is) => is);
  await load(device, table, false, context, endsAlike);
  try {
    await resume(device);
  } catch (error) {
    await clear(device);
    throw error;
  }
}

/**
 * Exports are as long as their connections were told: where one has grown, clients wait until it has new ones.
 * @throws ControlError busy
 */
async function hearOfGrown(device: Device): Promise<void> {
  const remote = [...device.legs.devices.values()].filter((leg) => leg instanceof RemoteLeg);
  const asked = await Promise.all(remote.map((leg) => leg.askGrown()));
  const grown = asked.filter((each) => each !== null);
  if (grown.length === 0) return;
  try {
    await suspend(device, true);
    const renewed = await Promise.all(grown.map((each) => each.renew()));
    const silent = grown[renewed.indexOf(false)];
    if (silent !== undefined) {
      const why = `leg ${silent.name} has grown, but its server is not responding. Try again later`;
      throw new ControlError('busy', `cannot resize ${device.name}: ${why}`);
    }
  } finally {
    for (const each of grown) each.close();
    await goOn(device);
  }
}

/** Legs without metadata are data all over. */
const everything = (_path: string, sectors: number): number => sectors;

/** Where the legs of a table lie that can be made longer as a whole. */
function growable(device: Device, spec: TableSpec, text: string): readonly DeviceReference[] {
  const { name, inactive, isSuspended } = device;
  const cannot = (why: string): ControlError =>
    new ControlError('unsupported', `cannot resize ${name}: ${why}`);
  const [line, ...more] = spec.lines;
  const type = line?.spec.type.name;
  if (line === undefined || more.length > 0 || (type !== 'linear' && type !== 'mirror')) {
    throw cannot(
      'only a device with a single linear or mirror target can be ' +
        'resized. Use dmio reload to load a larger table',
    );
  }
  if (inactive !== null) {
    throw new ControlError(
      'busy',
      `cannot resize ${name}: it has an inactive table. Activate it with ` +
        'dmio resume, or discard it with dmio clear',
    );
  }
  if (isSuspended)
    throw new ControlError(
      'busy',
      `cannot resize ${name}: it is suspended. To resume it, run: dmio resume ${name}`,
    );
  const log = logPathOf(text);
  return line.spec.devices.filter(({ path }) => path !== log);
}

/** The new table would take a leg that is out for one to copy to, whoever has put it out. */
async function refuseOutOfSync({ name, runner }: Device): Promise<void> {
  const mirror = await runner.call('mirror-record', null);
  const out = mirror?.legs.find(({ state }) => state !== 'in-sync');
  if (out === undefined) return;
  throw new ControlError(
    'busy',
    `cannot resize ${name}: leg ${out.path} is ${out.state}. Wait ` +
      'until the leg is in sync, or remove it first',
  );
}

/** Sectors of the leg behind where the device begins on it. */
function roomOf({ name, legs }: Device, { path, startSector }: DeviceReference): number {
  const open = legs.devices.get(path) ?? legs.stacked.get(path)?.below;
  if (open === undefined) {
    throw new ControlError(
      'busy',
      `cannot resize ${name}: leg ${path} is missing, so its size is unknown. Re-add or remove the leg first`,
    );
  }
  return Math.max(0, open.sectors - startSector);
}

interface Sizes {
  readonly wanted: number;
  readonly most: number;
  readonly blockSectors: number;
  readonly sectors: number;
}

function checkSize({ name }: Device, { wanted, most, blockSectors, sectors }: Sizes): void {
  const bytes = bytesOfSectors(wanted);
  if (!Number.isInteger(wanted) || wanted % blockSectors !== 0) {
    const block = bytesOfSectors(blockSectors);
    throw new ControlError(
      'bad-argument',
      `the size must be a multiple of ${block} bytes, got ${bytes}`,
    );
  }
  if (wanted < sectors) {
    throw new ControlError(
      'would-lose-data',
      `cannot shrink ${name} (${bytesOfSectors(sectors)} bytes) with dmio resize. ` +
        'Reload a smaller table, or remove the device and create it again',
    );
  }
  if (wanted > most && wanted > sectors) {
    throw new ControlError(
      'bad-leg',
      `cannot resize ${name} to ${bytes} bytes: its legs have space for only ${bytesOfSectors(most)}`,
    );
  }
}

/**
 * Regions keep their size here, and nobody has named one: the way to larger ones is another table.
 * @throws ControlError unsupported
 */
function refuseOutgrown(name: string, table: string): void {
  const mirror = mirrorLineOf(table);
  if (mirror === null || manyRegionsError(table) === undefined) return;
  const { sectors, args } = mirror;
  const regionSectors = regionSectorsOf(undefined, sectors);
  const line = formatMirrorLine(mirror, { ...args, regionSectors });
  const device = shellWord(name);
  throw new ControlError(
    'unsupported',
    `cannot resize ${name}: its region size is too small for ${bytesOfSectors(sectors)} ` +
      'bytes. To grow it with larger regions, which causes a full resync, run: dmio reload ' +
      `${device} --table ${shellWord(line)} && dmio resume ${device}`,
  );
}

/** [from, to) of the device is a hole in the file below: it reads as zeros there. */
async function isHole(
  { legs }: Device,
  { path, startSector }: DeviceReference,
  from: number,
  to: number,
): Promise<boolean> {
  const file = legs.devices.get(path);
  return file instanceof FileDevice && (await file.isHole(startSector + from, startSector + to));
}
