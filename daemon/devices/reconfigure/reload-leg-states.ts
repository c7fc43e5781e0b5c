/**
 * Decides which legs are in sync after a reload replaces the live device-mapper table with a new
 * one.
 *
 * A leg "has the current data" if the live table uses it at the same path and offset, either as the
 * device of a single `linear` target or as an in-sync leg of a mirror. If the new table is a
 * mirror, its legs start as follows. `sync` and `nosync` are the optional dm-mirror arguments that
 * force or skip the initial resync.
 *
 * 1. The first leg with the current data is the sync source, and is in sync. If no leg has the
 *    current data, the first leg of the table is the sync source, as in a new mirror.
 * 2. Other legs with the current data stay in sync, because they hold every acknowledged write.
 *    They are resynced instead if the table says `sync`, or if the device grows and the added space
 *    is not known to be zeros on all legs.
 * 3. If the new table says `nosync`, further legs are trusted as in sync in two cases: the live
 *    table is not a mirror, or no leg has the current data. Even then, this rule excludes the legs
 *    of the live mirror and legs with another mirror's metadata.
 * 4. All remaining legs get a full resync.
 *
 * A new table that contains an out-of-sync leg of the live mirror could make clients read old data.
 * Such a table requires `--force`, unless it is a mirror in which some leg has the current data.
 */
import { ControlError } from '../../../core/control/error.ts';
import type { TableSpec } from '../../../core/dm/parse.ts';
import { NO_LEG_ERRORS } from '../../../core/control/status.ts';
import type { LegRecord, SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { parseMirrorLine } from '../../table/table.ts';

/** A parsed table together with the state of its mirror. */
export interface LiveTableState {
  readonly spec: TableSpec;
  /** The leg states, or null if the table is not a mirror. */
  readonly mirror: SuperblockUpdate | null;
}

/** The table that is being loaded, both parsed and as text. */
export interface NextTable {
  readonly spec: TableSpec;
  readonly lines: readonly string[];
  /** True if the user accepts stale data (`--force`). */
  readonly force: boolean;
  /**
   * The legs with another mirror's metadata. `nosync` does not apply to them, because erasing that
   * metadata can make them differ from the sync source.
   */
  readonly foreignMetadata?: readonly { readonly path: string }[];
  /** True if the device grows and the added space reads as zeros on every leg. */
  readonly isNewTailZeroed?: boolean;
}

/**
 * Returns the leg states with which the new table starts, following the rules above, or null if
 * that table is not a mirror. Legs of the live mirror keep their UUID, slot (permanent leg number),
 * write-mostly flag and error counts, but are no longer marked as manually failed or as replacing
 * another leg (`replaces`). `hasVote`, which lets a leg count when a scrub repairs by majority, is
 * kept only on legs that have the current data and meet the conditions of rule 2. New legs have
 * slot -1, meaning unassigned. The generation, which versions the leg states, increases by one, and
 * an unfinished scrub is dropped.
 * @throws ControlError with code `would-lose-data`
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
  // Carry over the old mirror's `clean` flag, because the device is suspended and has no writes in
  // flight that could make the new mirror unclean.
  const clean = before.mirror?.clean ?? true;
  const lost = before.mirror?.lost ?? false;
  // Drop an unfinished scrub, because the position refers to the regions of the old table.
  const scrub = before.mirror?.scrub?.isDone === true ? before.mirror.scrub : null;
  return { generation: (before.mirror?.generation ?? 0) + 1, clean, lost, legs, scrub };
}

/**
 * Returns an `OFFSET PATH` string for each leg that has the current data. Only a single linear or
 * mirror target has such legs.
 */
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

/**
 * Throws if any of `paths` is an out-of-sync leg of the live mirror. `syncSource`, if the new table
 * is a mirror, is used only in the message.
 */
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
