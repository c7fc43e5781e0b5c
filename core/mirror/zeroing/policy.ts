// Decides when a command stops zeroing, and leaves the rest to the background (README.md).

import { sectorsFloor } from '../../base/units.ts';

/** The start of a leg is always zeroed, because programs would find the signatures of its former content. */
export const MIN_ZEROED_SECTORS = sectorsFloor(32 * 2 ** 20);
/** The time after which the speed is known well enough. */
const MEASURING_MS = 2000;
const MAX_DURATION_MS = 30_000;

/** The progress of zeroing that somebody waits for. */
export interface ZeroingProgress {
  readonly elapsedMs: number;
  readonly doneSectors: number;
  readonly totalSectors: number;
}

/** Returns true if the whole work would take more than 30 seconds at the speed so far. */
export function isTooSlow({ elapsedMs, doneSectors, totalSectors }: ZeroingProgress): boolean {
  if (elapsedMs < MEASURING_MS || doneSectors < MIN_ZEROED_SECTORS) return false;
  return elapsedMs * totalSectors > MAX_DURATION_MS * doneSectors;
}
