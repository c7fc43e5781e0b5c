import { isNeverWritten } from './block-status.ts';
import type { Leg } from './legs/leg.ts';
import type { MirrorSet } from './mirror.ts';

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
export function heatStrip(set: MirrorSet, cells: number): string {
  // What a leg lacks that is being replaced is nobody's concern.
  const leaving = set.legs.map((leg) => set.replacedBy(leg));
  const legs = set.legs.filter((leg) => !leaving.includes(leg));
  const each = Math.ceil(set.regions / cells);
  let strip = '';
  for (let first = 0; first < set.regions; first += each) {
    strip += letterOf(set, legs, first, Math.min(first + each, set.regions) - 1);
  }
  return strip;
}

function letterOf(set: MirrorSet, legs: readonly Leg[], first: number, last: number): string {
  if (legs.some((leg) => leg.outOfSync.anyIn(first, last))) return 'x';
  if (set.doubt.anyIn(first, last)) return '?';
  if (set.pending.next(first, last) >= 0) return 'd';
  return isNeverWritten(set, first, last) ? '_' : '.';
}
