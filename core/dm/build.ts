/*
 * The second step of loading a device-mapper table. parse.ts turns the text into a `TableSpec`, the
 * caller opens the devices that the spec names, and this module checks those devices and constructs
 * the targets.
 */

import { SECTOR_SIZE } from '../base/units.ts';
import { assert } from '../base/assert.ts';
import type { BlockDevice } from '../block/device.ts';
import { stackLimits } from '../block/limits.ts';
import type { TableLine, TableSpec } from './parse.ts';
import { Table } from './table.ts';
import type { TableEntry } from './table.ts';
import { TableError } from './target.ts';
import type { DeviceReference, Target, TargetEnvironment } from './target.ts';

/**
 * Builds a live table. `devices[i]` holds the open devices for line i, in the order of
 * `spec.lines[i].spec.devices`. The devices of all lines are checked before the first target is
 * constructed, so that an unsuitable device causes no side effects.
 *
 * @throws TableError if a device is too small or read-only, if an offset or a target boundary is
 *   not aligned to the logical block size, or if a target rejects its devices.
 */
export function buildTable(
  spec: TableSpec,
  devices: readonly (readonly BlockDevice[])[],
  environment: TargetEnvironment,
): Table {
  assert(devices.length === spec.lines.length, 'expected one device list per table line');
  spec.lines.forEach((line, i) => checkDevices(line, devices[i] ?? []));
  const entries: TableEntry[] = spec.lines.map((line, i) => ({
    startSector: line.startSector,
    endSector: line.startSector + line.sectors,
    target: buildLine(line, devices[i] ?? [], environment),
  }));
  checkBlockSizes(spec, entries);
  return new Table(entries);
}

/**
 * Constructs the target of one line, and adds the line number to any TableError that the target
 * throws.
 */
function buildLine(
  { spec, lineNumber }: TableLine,
  devices: readonly BlockDevice[],
  environment: TargetEnvironment,
): Target {
  try {
    return spec.build(devices, environment);
  } catch (error) {
    if (!(error instanceof TableError)) throw error;
    throw new TableError(`table line ${lineNumber}: ${error.message}`);
  }
}

/**
 * Throws a TableError, with the line number, for the first device of the line that fails
 * `validateDeviceArea`.
 */
function checkDevices(line: TableLine, devices: readonly BlockDevice[]): void {
  const references = line.spec.devices;
  assert(devices.length === references.length, 'expected one device per device reference');
  references.forEach((reference, i) => {
    const device = devices[i];
    assert(device !== undefined, 'expected one device per device reference');
    const message = validateDeviceArea(reference, device);
    if (message !== undefined) throw new TableError(`table line ${line.lineNumber}: ${message}`);
  });
}

/**
 * Returns an error message if `device` is read-only although the target writes to it, if the device
 * is too small, or if the start sector is not aligned to the logical block size. Otherwise returns
 * undefined.
 */
function validateDeviceArea(reference: DeviceReference, device: BlockDevice): string | undefined {
  const { path, startSector, sectors, writable } = reference;
  if (writable && device.limits.readOnly) return `${path} is read-only`;
  if (startSector + sectors > device.sectors) {
    return (
      `${path} is too small: it has ${device.sectors} sectors, but the target ` +
      `needs ${sectors} sectors starting at sector ${startSector}`
    );
  }
  const block = device.limits.logicalBlockSize;
  if ((startSector * SECTOR_SIZE) % block !== 0) {
    return `start sector ${startSector} is not aligned to the ${block}-byte logical block size of ${path}`;
  }
  return undefined;
}

/**
 * Checks that every target boundary is aligned to the table's largest logical block size, so that
 * no logical block spans two targets.
 */
function checkBlockSizes(spec: TableSpec, entries: readonly TableEntry[]): void {
  const block = stackLimits(entries.map(({ target }) => target.limits)).logicalBlockSize;
  for (const { lineNumber, startSector, sectors } of spec.lines) {
    if ((startSector * SECTOR_SIZE) % block === 0 && (sectors * SECTOR_SIZE) % block === 0)
      continue;
    throw new TableError(
      `table line ${lineNumber}: start and length must be multiples of ${block / SECTOR_SIZE} sectors, ` +
        `the largest logical block size (${block} bytes) of the underlying devices`,
    );
  }
}
