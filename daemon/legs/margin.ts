/**
 * The margin is the part of a disk that a mirror leaves unused, so that a slightly smaller disk of another
 * brand can replace that disk. The margin is not recorded anywhere. It applies wherever dmiod chooses a size,
 * and never to a size that the operator or existing data requires.
 */
import {
  LABEL_SECTORS,
  computeGrownCapacity,
  chooseMetadataEnd,
  UNIT_SECTORS,
  type GrownLeg,
} from '../../core/mirror/format/layout.ts';
import { FileDevice } from '../host/files/file-device.ts';
import type { MirrorSpec } from '../state/spec/spec.ts';
import type { OpenLegs } from './open-legs.ts';

const MARGIN_FRACTION = 0.005;

/** Returns the margin of a leg that has room for `capacitySectors` of data. Files and exports have none. */
export function computeMarginSectors(
  legs: OpenLegs,
  path: string,
  capacitySectors: number,
): number {
  const device = legs.devices.get(path);
  if (!(device instanceof FileDevice && device.storage.isDisk)) return 0;
  return Math.ceil((capacitySectors * MARGIN_FRACTION) / UNIT_SECTORS) * UNIT_SECTORS;
}

/**
 * Returns the size in sectors to which a mirror grows on the leg if no size is given. A full disk that was
 * enlarged by less than a margin gets none, because only a growth moves its metadata to the new end.
 */
export function computeDefaultCapacity(
  legs: OpenLegs,
  path: string,
  leg: GrownLeg,
  spec: MirrorSpec,
): number {
  const capacity = computeGrownCapacity(leg, spec);
  // A plain disk also keeps the room that it needs to get a label later.
  const labelSectors = legs.isDisk(path) ? LABEL_SECTORS - legs.getDataOffset(path) : 0;
  const sectors = capacity - labelSectors - computeMarginSectors(legs, path, capacity);
  if (sectors > spec.sectors) return sectors;
  return chooseMetadataEnd(leg, spec) === leg.recordedSectors ? spec.sectors : capacity;
}
