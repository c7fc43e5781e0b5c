/**
 * A device's table as `dmio table` prints it: for whoever makes the device again of it, here or with dmsetup.
 *
 * A new mirror takes the first leg of its line for the truth and copies it over the others. So a leg in sync is named
 * first, and `nosync` is said only where it is true. Legs that carry metadata say themselves who is in sync.
 */
import type { MirrorArgs } from '../../core/dm/target-mirror.ts';
import { formatMirrorLine, isNativeTable, parseMirrorLine } from './table.ts';

/** What is known of a mirror's legs. */
export interface LegSyncInfo {
  /** The paths of those in sync. */
  readonly inSync: readonly string[];
  /** They hold the same, all of them, everywhere. */
  readonly areEqual: boolean;
}

/** `lines`: a table with the legs in their places. */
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

/** Null: no mirror, or one whose legs carry its metadata. */
export function parseNonNativeMirror(lines: readonly string[]): MirrorArgs | null {
  const text = lines.join('\n');
  return isNativeTable(text) ? null : (parseMirrorLine(text)?.args ?? null);
}
