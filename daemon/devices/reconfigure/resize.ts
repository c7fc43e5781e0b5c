/**
 * Implements `dmio resize`, which grows a linear device or a mirror after the legs (backing stores)
 * have been enlarged.
 *
 * A resize reloads the device's own table with a larger size, so the guarantees of reload.ts apply:
 * the table is validated and made durable before going live, and clients only see a pause.
 *
 * The added space of a mirror must be identical on all legs. That is already true if that space is
 * a hole in every leg file. Otherwise all legs but one get a full resync, as in the kernel's
 * dm-mirror with the in-memory `core` log.
 *
 * The exception to all of this is a mirror with the native log, which stores its size in
 * superblocks on the legs. resize-native.ts grows such a mirror without a reload.
 */
import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { TableSpec } from '../../../core/dm/parse.ts';
import type { DeviceReference } from '../../../core/dm/target.ts';
import { FileDevice } from '../../fsio/file-device.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import type { Device } from '../device.ts';
import { validateTableRegions } from '../../table/geometry.ts';
import {
  checkNotSuspended,
  clearInactiveTable,
  resumeIo,
  loadTable,
  resumeDevice,
  suspendDevice,
} from './reload.ts';
import { getDataCapacityFn, growNativeMirror } from './resize-native.ts';
import { chooseRegionSectors } from '../create/spec.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import {
  formatMirrorLine,
  findLogPath,
  parseMirrorLine,
  parseTableText,
} from '../../table/table.ts';
import type { DeviceContext } from '../context.ts';

/**
 * Grows a device to `sizeBytes`, or to the largest size that its legs allow if `sizeBytes` is null.
 * Does nothing if the device already has that size.
 * @throws ControlError with code `unsupported` for other tables or too many regions; with code
 *   `busy` if a leg is not in sync, or the device is suspended or has an inactive table; with code
 *   `bad-argument` if the size is not a multiple of the block size; with code `bad-leg` if the legs
 *   are too small; with code `would-lose-data` for a smaller size; with code `io`
 */
export async function growDevice(
  device: Device,
  sizeBytes: number | null,
  context: DeviceContext,
): Promise<void> {
  const lines = await device.tableLines();
  const spec = parseTableText(lines.join('\n'));
  const legRefs = getGrowableLegs(device, spec, lines.join('\n'));
  await checkAllInSync(device);
  await reconnectGrownExports(device);
  await device.currentLegs.refreshSizes();
  const blockSectors = device.exported.logicalBlockBytes / 512;
  const { isNative } = device;
  const getCapacity = isNative ? await getDataCapacityFn(device, lines.join('\n')) : fullCapacity;
  const capacity = Math.min(
    ...legRefs.map((ref) => getCapacity(ref.path, getAvailableSectors(device, ref))),
  );
  const maxSectors = capacity - (capacity % blockSectors);
  const newSectors = sizeBytes === null ? Math.max(maxSectors, spec.sectors) : sizeBytes / 512;
  checkSize(device, { newSectors, maxSectors, blockSectors, sectors: spec.sectors });
  if (newSectors === spec.sectors) return;
  if (isNative) {
    await growNativeMirror(device, newSectors);
    return;
  }
  const table = lines.map((line) => line.replace(/^(\s*0\s+)\d+/, `$1${newSectors}`)).join('\n');
  checkRegionCountFits(device.name, table);
  const holes = legRefs.map((ref) => isHole(device, ref, spec.sectors, newSectors));
  const isNewTailZeroed = (await Promise.all(holes)).every((is) => is);
  await loadTable(device, table, false, context, isNewTailZeroed);
  try {
    await resumeDevice(device);
  } catch (error) {
    await clearInactiveTable(device);
    throw error;
  }
}

/**
 * Reconnects the remote legs that have grown, because NBD reports the size of an export only in the
 * handshake. Client I/O is suspended meanwhile.
 * @throws ControlError with code `busy` if a server does not respond
 */
async function reconnectGrownExports(device: Device): Promise<void> {
  const remote = [...device.currentLegs.devices.values()].filter((leg) => leg instanceof RemoteLeg);
  const results = await Promise.all(remote.map((leg) => leg.probeGrowth()));
  const grown = results.filter((grownLeg) => grownLeg !== null);
  if (grown.length === 0) return;
  try {
    await suspendDevice(device, true);
    const renewed = await Promise.all(grown.map((grownLeg) => grownLeg.reconnect()));
    const unresponsive = grown[renewed.indexOf(false)];
    if (unresponsive !== undefined) {
      const reason = `leg ${unresponsive.name} has grown, but its server is not responding. Try again later`;
      throw new ControlError('busy', `cannot resize ${device.name}: ${reason}`, {
        code: 'leg-not-ready',
      });
    }
  } finally {
    for (const grownLeg of grown) grownLeg.close();
    await resumeIo(device);
  }
}

/** The capacity function for legs without metadata, whose entire size is available for data. */
const fullCapacity = (_path: string, sectors: number): number => sectors;

/**
 * Returns the path and offset of each leg, excluding a log device.
 * @throws ControlError with code `unsupported` unless the table is a single linear or mirror
 *   target; with code `busy` if the device is suspended or has an inactive table
 */
function getGrowableLegs(
  device: Device,
  spec: TableSpec,
  text: string,
): readonly DeviceReference[] {
  const { name, inactive } = device;
  const unsupported = (reason: string): ControlError =>
    new ControlError('unsupported', `cannot resize ${name}: ${reason}`);
  const [line, ...more] = spec.lines;
  const type = line?.spec.type.name;
  if (line === undefined || more.length > 0 || (type !== 'linear' && type !== 'mirror')) {
    throw unsupported(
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
  checkNotSuspended(device, 'resize');
  const log = findLogPath(text);
  return line.spec.devices.filter(({ path }) => path !== log);
}

/**
 * Throws a ControlError with code `busy` unless all legs are in sync, because the reload would
 * start to resync a failed leg even if an operator had failed it on purpose.
 */
async function checkAllInSync({ name, runner }: Device): Promise<void> {
  const mirror = await runner.call('get-leg-states', null);
  const outOfSync = mirror?.legs.find(({ state }) => state !== 'in-sync');
  if (outOfSync === undefined) return;
  throw new ControlError(
    'busy',
    `cannot resize ${name}: leg ${outOfSync.path} is ${outOfSync.state}. ` +
      'Bring the leg back in sync or remove it first',
  );
}

/**
 * Returns the number of sectors from the device's offset on a leg to the end of that leg.
 * @throws ControlError with code `busy` if the leg is missing
 */
function getAvailableSectors(
  { name, currentLegs }: Device,
  { path, startSector }: DeviceReference,
): number {
  const open = currentLegs.devices.get(path) ?? currentLegs.stacked.get(path)?.lowerInfo;
  if (open === undefined) {
    throw new ControlError(
      'busy',
      `cannot resize ${name}: leg ${path} is missing, so its size is unknown. Re-add or remove the leg first`,
    );
  }
  return Math.max(0, open.sectors - startSector);
}

/**
 * The requested size, the maximum that the legs allow, the logical block size, and the current size
 * (`sectors`).
 */
interface Sizes {
  readonly newSectors: number;
  readonly maxSectors: number;
  readonly blockSectors: number;
  readonly sectors: number;
}

/**
 * Throws if the new size is not a multiple of the block size, is below the current size, or grows
 * the device beyond what the legs allow.
 */
function checkSize(
  { name }: Device,
  { newSectors, maxSectors, blockSectors, sectors }: Sizes,
): void {
  const bytes = sectorsToBytes(newSectors);
  if (!Number.isInteger(newSectors) || newSectors % blockSectors !== 0) {
    const block = sectorsToBytes(blockSectors);
    throw new ControlError(
      'bad-argument',
      `the size must be a multiple of ${block} bytes, got ${bytes}`,
    );
  }
  if (newSectors < sectors) {
    throw new ControlError(
      'would-lose-data',
      `cannot shrink ${name} (${sectorsToBytes(sectors)} bytes) with dmio resize. ` +
        'Load a smaller table with dmio reload, or remove the device and create it again',
    );
  }
  if (newSectors > maxSectors && newSectors > sectors) {
    throw new ControlError(
      'bad-leg',
      `cannot resize ${name} to ${bytes} bytes: its legs have space for only ${sectorsToBytes(maxSectors)}`,
      { code: 'legs-too-small' },
    );
  }
}

/**
 * Refuses a size that needs too many regions. A resize keeps the region size, so the error suggests
 * a reload with larger regions.
 * @throws ControlError with code `unsupported`
 */
function checkRegionCountFits(name: string, table: string): void {
  const mirror = parseMirrorLine(table);
  if (mirror === null || validateTableRegions(table) === undefined) return;
  const { sectors, args } = mirror;
  const regionSectors = chooseRegionSectors(undefined, sectors);
  const line = formatMirrorLine(mirror, { ...args, regionSectors });
  const device = shellQuote(name);
  throw new ControlError(
    'unsupported',
    `cannot resize ${name}: its region size is too small for ${sectorsToBytes(sectors)} ` +
      'bytes. To grow it with larger regions, which causes a full resync, run: dmio reload ' +
      `${device} --table ${shellQuote(line)} && dmio resume ${device}`,
  );
}

/**
 * Returns true if the device sectors [from, to) are a hole in the leg's file, and therefore read as
 * zeros. Always false for a leg that is not local.
 */
async function isHole(
  { currentLegs }: Device,
  { path, startSector }: DeviceReference,
  from: number,
  to: number,
): Promise<boolean> {
  const file = currentLegs.devices.get(path);
  return file instanceof FileDevice && (await file.isHole(startSector + from, startSector + to));
}
