/**
 * Refuses to overwrite a leg (one copy of a mirror's data) that holds existing data. Data is
 * recognized by its signature, such as the superblock of a filesystem or a partition table
 * (probe.ts). A leg without a known signature counts as blank. In all checks, `remedy` is the
 * advice that ends the error message.
 */
import { assert } from '../../core/base/assert.ts';
import { sectorsFloor } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { ControlError } from '../../core/control/error.ts';
import { describeError } from '../os/system-error.ts';
import type { OpenLegs } from './open-legs.ts';
import { probeContent, type Content } from './probe.ts';
import { readRange } from './sector-io.ts';
import { findForeignSignature, listPartitionSignatures } from './signatures.ts';

/** Two legs that agree in this many sectors at the start have the same superblock of any common filesystem. */
const HEAD_SECTORS = sectorsFloor(68 * 1024);

/** The advice that `dmio serve` prints when `checkCopiesOrBlank` refuses a leg. */
export const DIFFERENT_LEG_REMEDY =
  'it differs from the first leg, so the initial resync would overwrite it. ' +
  'Specify the leg with the data to keep first, and erase the other leg with wipefs -a';

/**
 * Throws if any of the legs has a known signature.
 * @param isSource stored in the error, to tell the client that the leg is the resync source, whose
 *   data would be kept
 * @throws ControlError with code `would-lose-data` or `io`
 */
export async function checkNoSignature(
  legs: OpenLegs,
  paths: Iterable<string>,
  remedy: string,
  isSource = false,
): Promise<void> {
  for (const path of paths) {
    const found = await probeLeg(legs, path);
    if (found === undefined) continue;
    throw new ControlError(
      'would-lose-data',
      `leg ${path} contains ${found.description}; ${remedy}`,
      { code: 'leg-has-data', leg: path, isSource },
    );
  }
}

/**
 * Throws if a leg has a known signature and is not a copy of the first leg. A copy has the same
 * signature and the same first 68 KiB. An equal UUID is not enough, because it does not show which
 * of two diverged copies is newer.
 * @throws ControlError with code `would-lose-data` or `io`
 */
export async function checkCopiesOrBlank(
  legs: OpenLegs,
  paths: readonly string[],
  remedy: string,
): Promise<void> {
  const [first, ...others] = paths;
  if (first === undefined) return;
  const source = getDevice(legs, first);
  for (const path of others) {
    const found = await probeLeg(legs, path);
    if (found === undefined) continue;
    const hasSameSignature = isSameContent(found, await probeOrFail(source));
    if (hasSameSignature && (await haveEqualHeads(getDevice(legs, path), source))) continue;
    throw new ControlError(
      'would-lose-data',
      `leg ${path} contains ${found.description}; ${remedy}`,
      { code: 'leg-has-data', leg: path, isSource: false },
    );
  }
}

/**
 * Checks a leg that is being re-added, before a full resync overwrites it. Throws if the leg has a
 * known signature and is not a copy of the in-sync leg `inSync`.
 *
 * For a format (filesystem or partition table type) with a UUID, an equal UUID identifies a copy.
 * For other formats, the format must be equal, and either `isSameDevice` must be true or the first
 * 68 KiB must be equal. Each partition of the leg must also exist on `inSync`, with the same content.
 * @param isSameDevice the leg is the same file or disk as before. The first sectors are then not
 *   compared, because they change during use.
 * @throws ControlError with code `would-lose-data` or `io`
 */
export async function checkContentMatches(
  legs: OpenLegs,
  path: string,
  inSync: BlockDevice,
  { isSameDevice, remedy }: { readonly isSameDevice: boolean; readonly remedy: string },
): Promise<void> {
  const found = await probeLeg(legs, path);
  if (found === undefined) return;
  const device = getDevice(legs, path);
  const isCopy =
    isSameContent(found, await probeOrFail(inSync)) &&
    (found.id !== undefined || isSameDevice || (await haveEqualHeads(device, inSync)));
  const foreign = isCopy
    ? findForeignSignature(
        await listPartitionSignatures(device, legs.blockBytes),
        await listPartitionSignatures(inSync, legs.blockBytes),
      )
    : found;
  if (foreign === undefined) return;
  throw new ControlError(
    'would-lose-data',
    `leg ${path} contains ${foreign.description} that does not match the mirror's data; ${remedy}`,
  );
}

/**
 * Returns the recognized content of a device, or undefined if it has no known signature.
 * @param name identifies the device in the error message
 * @throws ControlError with code `io` if the probe fails
 */
export async function probeOrFail(
  device: BlockDevice,
  name = `leg ${device.name}`,
): Promise<Content | undefined> {
  try {
    return await probeContent(device);
  } catch (error) {
    const failed = `${name} cannot be checked for existing data: ${describeError(error)}`;
    throw new ControlError('io', `${failed}. Correct this error and try again`);
  }
}

/**
 * Like `probeOrFail` for an open leg, but returns undefined without probing if the file was just
 * created.
 */
export async function probeLeg(legs: OpenLegs, path: string): Promise<Content | undefined> {
  return legs.created.includes(path)
    ? undefined
    : await probeOrFail(getDevice(legs, path), `leg ${path}`);
}

/**
 * Returns true if both have the same UUID, or if neither has a UUID and both have the same format.
 */
function isSameContent(one: Content, other: Content | undefined): boolean {
  if (one.id !== other?.id) return false;
  return one.id !== undefined || one.description === other?.description;
}

/** Returns true if the first HEAD_SECTORS sectors of the two devices are identical. */
export async function haveEqualHeads(one: BlockDevice, other: BlockDevice): Promise<boolean> {
  const sectors = Math.min(HEAD_SECTORS, one.sectors, other.sectors);
  return (await readRange(one, 0, sectors)).equals(await readRange(other, 0, sectors));
}

function getDevice(legs: OpenLegs, path: string): BlockDevice {
  const device = legs.getBlockDevice(path);
  assert(device !== undefined, 'cannot probe a leg that is not open');
  return device;
}
