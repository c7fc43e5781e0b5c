/** Refuses to overwrite a leg that holds existing data. See probe.ts for how that data is recognized. */
import { assert } from '../../core/base/assert.ts';
import { sectorsFloor } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { ControlError } from '../../core/control/error.ts';
import { describeError } from '../os/system-error.ts';
import type { OpenLegs } from './open-legs.ts';
import { probeContent, type Content } from './probe.ts';
import { readRange } from './sector-io.ts';

/** Two legs that agree in this many sectors at the start have the same superblock of any common filesystem. */
const HEAD_SECTORS = sectorsFloor(68 * 1024);

/** The advice of `dmio serve`, which has no `--force`, for a leg that `checkCopiesOrBlank` refuses. */
export const DIFFERENT_LEG_REMEDY =
  'it differs from the first leg, so the initial resync would overwrite it. ' +
  'Specify the leg with the data to keep first, and erase the other leg with wipefs -a';

/**
 * Throws if any of the legs has a known signature.
 * @throws ControlError would-lose-data, io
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
 * Throws if a leg has a known signature and is not a copy of the first leg. An equal UUID is not enough, because it
 * does not show which of two diverged copies is newer.
 * @throws ControlError would-lose-data, io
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
 * Throws if a returning leg, which is about to get a full resync, has a known signature and is not a copy of `inSync`.
 * @param isSame the leg is the same file or disk as before. This decides for formats without a UUID, because their
 * first sectors change during use.
 * @throws ControlError would-lose-data, io
 */
export async function checkContentMatches(
  legs: OpenLegs,
  path: string,
  inSync: BlockDevice,
  { isSameDevice, remedy }: { readonly isSameDevice: boolean; readonly remedy: string },
): Promise<void> {
  const found = await probeLeg(legs, path);
  if (found === undefined) return;
  if (isSameContent(found, await probeOrFail(inSync))) {
    if (found.id !== undefined || isSameDevice) return;
    if (await haveEqualHeads(getDevice(legs, path), inSync)) return;
  }
  throw new ControlError(
    'would-lose-data',
    `leg ${path} contains ${found.description} that does not match the mirror's data; ${remedy}`,
  );
}

/**
 * Probes a device, and names it in the error if the probe fails.
 * @throws ControlError io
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

async function probeLeg(legs: OpenLegs, path: string): Promise<Content | undefined> {
  return legs.created.includes(path)
    ? undefined
    : await probeOrFail(getDevice(legs, path), `leg ${path}`);
}

function isSameContent(one: Content, other: Content | undefined): boolean {
  if (one.id !== other?.id) return false;
  return one.id !== undefined || one.description === other?.description;
}

async function haveEqualHeads(one: BlockDevice, other: BlockDevice): Promise<boolean> {
  const sectors = Math.min(HEAD_SECTORS, one.sectors, other.sectors);
  return (await readRange(one, 0, sectors)).equals(await readRange(other, 0, sectors));
}

function getDevice(legs: OpenLegs, path: string): BlockDevice {
  const device = legs.getBlockDevice(path);
  assert(device !== undefined, 'cannot probe a leg that is not open');
  return device;
}
