import { isNeverWritten } from './block-status.ts';
import type { Leg } from './legs/leg.ts';
import type { MirrorDevice } from './mirror.ts';

/**
 * The region map as one line of characters, each for the same number of regions, the last for the rest:
 * the worst of them decides.
 *
 * | letter | meaning                                                        |
 * |--------|----------------------------------------------------------------|
 * | `x`    | some leg lacks it, or could not read it                        |
 * | `?`    | in doubt: members may differ, it is settled before it is read  |
 * | `d`    | dirty: being written                                           |
 * | `.`    | clean: the same on every leg that is in sync                   |
 * | `_`    | not written through this mirror; only a native log knows       |
 */
export function formatStatusMap(mirror: MirrorDevice, cells: number): string {
  // What a leg lacks that is being replaced is nobody's concern.
  const replacedLegs = mirror.legs.map((leg) => mirror.findReplacedLeg(leg));
  const legs = mirror.legs.filter((leg) => !replacedLegs.includes(leg));
  const regionsPerCell = Math.ceil(mirror.regions / cells);
  let line = '';
  for (let first = 0; first < mirror.regions; first += regionsPerCell) {
    line += getCellSymbol(
      mirror,
      legs,
      first,
      Math.min(first + regionsPerCell, mirror.regions) - 1,
    );
  }
  return line;
}

function getCellSymbol(
  mirror: MirrorDevice,
  legs: readonly Leg[],
  first: number,
  last: number,
): string {
  if (legs.some((leg) => leg.outOfSync.anyInRange(first, last))) return 'x';
  if (mirror.inconsistent.anyInRange(first, last)) return '?';
  if (mirror.pendingWrites.next(first, last) >= 0) return 'd';
  return isNeverWritten(mirror, first, last) ? '_' : '.';
}
