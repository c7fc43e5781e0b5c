/**
 * `reload` where the live table or the next one is a mirror with the native log. What its legs say of each other, and
 * the map on them, is true of this one table. So it goes on with that, and no other table comes or goes.
 */
import { ControlError } from '../../core/control/error.ts';
import { isNativeTable, mirrorLineOf } from '../plane/table.ts';

/**
 * True: the next table is the native set that is there. False: neither is native.
 * @throws ControlError would-lose-data: of a native set; unsupported: to one
 */
export function isSameNativeSet(name: string, live: string, next: string): boolean {
  const isNative = isNativeTable(live);
  if (!isNative && !isNativeTable(next)) return false;
  // `sync` wants everything copied again.
  if (setIn(live) === setIn(next) && mirrorLineOf(next)?.args.sync !== 'sync') return true;
  throw new ControlError(
    isNative ? 'would-lose-data' : 'unsupported',
    `cannot reload device ${name}: a mirror with the native log stores its layout in ` +
      'the superblocks, so a reload cannot change it. Use dmio leg, dmio resize or dmio ' +
      'resync, or remove the device and create it again',
  );
}

function setIn(table: string): string {
  const mirror = isNativeTable(table) ? mirrorLineOf(table) : null;
  const paths = mirror?.args.legs.map(({ path }) => path);
  return JSON.stringify([mirror?.sectors, mirror?.args.regionSectors, paths]);
}
