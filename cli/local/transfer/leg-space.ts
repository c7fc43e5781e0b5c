// Checks that a restore or replication fits in the filesystems of the leg files that it will create.

import { stat, statfs } from 'node:fs/promises';
import { dirname, isAbsolute } from 'node:path';
import { fallBackOn, isSystemError } from '../../../core/base/expected-errors.ts';
import { formatBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { WINDOW_BYTES, type TransferSource } from './plan.ts';
import { countBytes, splitRange, toRange } from './ranges.ts';
import { toSpace } from '../../../daemon/host/os/space.ts';

/** Covers the checksums and the other metadata of a leg. */
const METADATA_FACTOR = 1.01;

/**
 * Refuses leg files for which the data of the source and the store do not fit. Legs that are not
 * files, or that this process cannot examine, are left to the daemon.
 * @throws ControlError with code `no-space`
 */
export async function checkLegSpace(
  name: string,
  legs: readonly string[],
  source: Pick<TransferSource, 'sizeBytes' | 'listData'>,
  storeBytes: number,
): Promise<void> {
  const files = (await examineLegs(legs)).filter((file) => file !== null);
  if (
    files.every(
      ({ freeBytes }) =>
        freeBytes >= files.length * (source.sizeBytes + storeBytes) * METADATA_FACTOR,
    )
  )
    return;
  let legBytes = storeBytes;
  for (const window of splitRange(toRange(0, source.sizeBytes), WINDOW_BYTES))
    legBytes += countBytes(await source.listData([window]));
  for (const { dev, freeBytes } of files) {
    const sharing = files.filter((file) => file.dev === dev);
    const neededBytes = sharing.reduce(
      (sum, { allocatedBytes }) =>
        sum + Math.max(0, Math.ceil(legBytes * METADATA_FACTOR) - allocatedBytes),
      0,
    );
    if (neededBytes <= freeBytes) continue;
    throw new ControlError(
      'no-space',
      `cannot create ${name}: it needs ${formatBytes(neededBytes)} for the data and the snapshot store in ` +
        `${sharing.map(({ leg }) => leg).join(' and ')}, but the filesystem has only ${formatBytes(freeBytes)} free. ` +
        'Free some space, choose other legs, or use a smaller --snapshot-space',
    );
  }
}

export async function areLocalFiles(legs: readonly string[]): Promise<boolean> {
  return !(await examineLegs(legs)).includes(null);
}

function examineLegs(legs: readonly string[]) {
  return Promise.all(legs.map((leg) => examineLeg(leg).catch(fallBackOn(isSystemError, null))));
}

async function examineLeg(leg: string) {
  if (!isAbsolute(leg)) return null;
  const existing = await stat(leg).catch(fallBackOn(['ENOENT'], null));
  if (existing?.isFile() === false) return null;
  const path = existing === null ? dirname(leg) : leg;
  const { dev } = await stat(path);
  const { totalBytes, freeBytes } = toSpace(await statfs(path));
  const allocatedBytes = (existing?.blocks ?? 0) * 512;
  return totalBytes === 0 ? null : { leg, dev, allocatedBytes, freeBytes };
}
