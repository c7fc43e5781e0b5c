/**
 * Who is in sync when another table takes a device's place.
 *
 * A leg carries the device's content when the live table has it in the same place (path and offset):
 * the device of a single `linear` line, or a leg of a mirror that its record calls in sync.
 *
 * | next table is | a leg of it                          | is then   | because                            |
 * |---------------|--------------------------------------|-----------|------------------------------------|
 * | a mirror      | carries the content                  | in-sync   | it holds every acknowledged write  |
 * |               |   but not the first such, and longer | resyncing | nobody knows what the new end holds|
 * |               | does not, another leg does           | resyncing | is copied whole; what the table's  |
 * |               |                                      |           | `nosync` says of a leg that joins  |
 * |               |                                      |           | a mirror is not believed           |
 * |               | does not, the live table is `linear`,| in-sync   | the user's word about legs that    |
 * |               |   and `nosync`                       |           | this device never knew, unless they|
 * |               |                                      |           | are of another set                 |
 * |               | nobody does                          | as new    | the first is the truth, unless it  |
 * |               |                                      |           | is known to be stale: refused      |
 * | anything else | is known not to be in sync           | refused   | clients would read old data        |
 */
import { ControlError } from '../../../core/control/error.ts';
import type { TableSpec } from '../../../core/dm/parse.ts';
import { NO_LEG_ERRORS } from '../../../core/control/status.ts';
import type { LegRecord, SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { parseMirrorLine } from '../../table/table.ts';

export interface LiveTableState {
  readonly spec: TableSpec;
  /** Null: no mirror. */
  readonly mirror: SuperblockUpdate | null;
}

export interface NextTable {
  readonly spec: TableSpec;
  readonly lines: readonly string[];
  /** The user takes old data for the truth. */
  readonly force: boolean;
  /** Legs of another set: what they carry of that is erased, so they are no copies. */
  readonly foreignMetadata?: readonly { readonly path: string }[];
  /** It is longer, and what is new of it reads as zeros on every leg. */
  readonly isNewTailZeroed?: boolean;
}

/**
 * The record that the next table starts from; null when it is no mirror.
 * @throws ControlError would-lose-data
 */
export function deriveLegStates(
  name: string,
  before: LiveTableState,
  next: NextTable,
): SuperblockUpdate | null {
  const known = new Map(before.mirror?.legs.map((leg) => [leg.path, leg]));
  const dataAreas = findCurrentDataAreas(before);
  const args = parseMirrorLine(next.lines.join('\n'))?.args;
  if (args === undefined) {
    if (!next.force) checkNoStaleLegs(name, known, listPaths(next.spec));
    return null;
  }
  const hasCurrentData = args.legs.map(({ path, startSector }) =>
    dataAreas.has(`${startSector} ${path}`),
  );
  const source = hasCurrentData.indexOf(true);
  const paths = args.legs.map(getPath);
  if (source === -1 && !next.force) checkNoStaleLegs(name, known, paths, paths[0]);
  const isLarger = next.spec.sectors > before.spec.sectors && next.isNewTailZeroed !== true;
  const trustsNosync = args.sync === 'nosync' && (source === -1 || before.mirror === null);
  const syncSource = source === -1 ? 0 : source;
  const legs = args.legs.map(({ path, startSector }, i): LegRecord => {
    const staysInSync = hasCurrentData[i] === true && !isLarger && args.sync !== 'sync';
    const isForeign = next.foreignMetadata?.some((leg) => leg.path === path) === true;
    const isInSync =
      i === syncSource || staysInSync || (trustsNosync && !known.has(path) && !isForeign);
    const before = known.get(path);
    return {
      path,
      ...(before?.uuid !== undefined && { uuid: before.uuid }),
      slot: before?.slot ?? -1,
      startSector,
      writeMostly: before?.writeMostly ?? false,
      failedByHand: false,
      hasVote: staysInSync && before?.hasVote === true,
      replaces: null,
      state: isInSync ? 'in-sync' : 'resyncing',
      reason: null,
      errors: before?.errors ?? NO_LEG_ERRORS,
    };
  });
  // Without a crash nothing was under way: only a mirror that had doubts hands them on.
  const clean = before.mirror?.clean ?? true;
  const lost = before.mirror?.lost ?? false;
  // Of a scrub that is not done the place is one of the regions there were.
  const scrub = before.mirror?.scrub?.isDone === true ? before.mirror.scrub : null;
  return { generation: (before.mirror?.generation ?? 0) + 1, clean, lost, legs, scrub };
}

/** `OFFSET PATH` of every area that holds the device's content. */
function findCurrentDataAreas({ spec, mirror }: LiveTableState): ReadonlySet<string> {
  const [line, ...more] = spec.lines;
  const type = line?.spec.type.name;
  if (line === undefined || more.length > 0 || (type !== 'linear' && type !== 'mirror')) {
    return new Set();
  }
  const inSync = new Set(
    mirror?.legs.filter(({ state }) => state === 'in-sync').map(({ path }) => path),
  );
  const references = line.spec.devices.filter(({ path }) => type === 'linear' || inSync.has(path));
  return new Set(references.map(({ path, startSector }) => `${startSector} ${path}`));
}

/** `truth`: the leg of a mirror that the others would be copied from. */
function checkNoStaleLegs(
  name: string,
  known: ReadonlyMap<string, LegRecord>,
  paths: readonly string[],
  syncSource?: string,
): void {
  for (const path of paths) {
    const leg = known.get(path);
    if (leg === undefined || leg.state === 'in-sync') continue;
    const isRead = syncSource === undefined || syncSource === path;
    const dataText = isRead ? 'stale data from it' : `the contents of ${syncSource}`;
    throw new ControlError(
      'would-lose-data',
      `leg ${path} of ${name} is ${leg.state}, so with the new table clients ` +
        `would read ${dataText}. To load the table anyway, use --force`,
    );
  }
}

function listPaths(spec: TableSpec): readonly string[] {
  return spec.lines.flatMap((line) => line.spec.devices.map(({ path }) => path));
}

function getPath({ path }: { readonly path: string }): string {
  return path;
}
