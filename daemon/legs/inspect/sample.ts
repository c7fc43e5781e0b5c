// Examines a leg by its path, so that the leg need not be open and locked.
import type { Stats } from 'node:fs';
import { stat } from 'node:fs/promises';
import { isLegUri } from '../../../core/control/leg-name.ts';
import { getErrorCode } from '../../host/os/system-error.ts';

/**
 * Returns the result of stat(2) for a leg, or null if the path does not exist. Returns undefined if
 * the leg is a URI or if stat fails for another reason.
 */
export async function statLeg(leg: string): Promise<Stats | null | undefined> {
  if (isLegUri(leg)) return undefined;
  return stat(leg).catch((error: unknown) => {
    return ['ENOENT', 'ENOTDIR'].includes(getErrorCode(error) ?? '') ? null : undefined;
  });
}

/** Returns true if a result of `statLeg` shows a nonexistent path or a file of length 0. */
export function isMissingOrEmpty(stats: Stats | null | undefined): boolean {
  return stats === null || (stats?.isFile() === true && stats.size === 0);
}
