/**
 * Formats a device's device-mapper table for `dmio table`, so that the output can safely recreate
 * the device with dmio or dmsetup.
 *
 * A new mirror copies the first leg (copy of the data) of its table line over the other legs. The
 * output therefore lists the in-sync legs first. It keeps `nosync`, which skips that copy, only if
 * the legs really are identical. A "native" mirror is one with superblocks on its legs. Its table
 * is printed unchanged, because the superblocks record which legs are in sync.
 */
import type { MirrorArgs } from '../../core/dm/target-mirror.ts';
import { formatMirrorLine, isNativeTable, parseMirrorLine } from './table.ts';

/** The current sync state of a mirror's legs. */
export interface LegSyncInfo {
  /** The paths of the in-sync legs. */
  readonly inSync: readonly string[];
  /** True if all legs have identical data in every region. */
  readonly areEqual: boolean;
}

/**
 * Returns the table lines to print, given the live table. For a mirror that is not native, moves
 * the in-sync legs to the front and drops `nosync` unless all legs are identical. Returns any other
 * table unchanged.
 */
export function formatPrintedTable(
  lines: readonly string[],
  syncInfo: LegSyncInfo,
): readonly string[] {
  const mirror = parseMirrorLine(lines.join('\n'));
  if (mirror === null || isNativeTable(lines.join('\n'))) return lines;
  const { args } = mirror;
  const isInSync = ({ path }: MirrorArgs['legs'][number]): boolean =>
    syncInfo.inSync.includes(path);
  const legs = [...args.legs.filter(isInSync), ...args.legs.filter((leg) => !isInSync(leg))];
  const sync = args.sync === 'nosync' && !syncInfo.areEqual ? undefined : args.sync;
  return [formatMirrorLine(mirror, { ...args, sync, legs })];
}

/**
 * Returns the mirror arguments of a table, or null if the table describes a native mirror or no
 * mirror.
 */
export function parseNonNativeMirror(lines: readonly string[]): MirrorArgs | null {
  const text = lines.join('\n');
  return isNativeTable(text) ? null : (parseMirrorLine(text)?.args ?? null);
}
