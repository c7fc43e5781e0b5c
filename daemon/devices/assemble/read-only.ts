/**
 * Supports RAID 1 mirrors whose legs (backing stores) are opened read-only, so that not even the
 * daemon writes to them. This is one of two kinds of mirror that `--read-only` can produce. The
 * other kind only rejects client writes, and `isReadOnlyMirror` tells the two apart.
 *
 * With read-only legs there are no superblock updates, persistent dirty bits or resyncs. The
 * mirror's table therefore names the `core` log, dm-mirror's dirty log that exists only in memory.
 * If the legs have superblocks, those decide which legs are in sync. A leg that cannot be trusted
 * gets the state `stale`, and is never read.
 *
 * A plan (plan.ts) holds the state with which each leg starts. A device record is the JSON file
 * from which the daemon restarts a device.
 */
import { ControlError } from '../../../core/control/error.ts';
import type { LegState } from '../../../core/mirror/legs/leg.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';
import type { DeviceRecord } from '../../state/device-record.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { planNativeMirror } from './plan.ts';
import { getSpecMetadataDir, parseLogDevice, type DeviceRequest } from '../create/spec.ts';
import { parseMirrorLine } from '../../table/table.ts';
import { findLegsWithMetadata } from '../checks/foreign-metadata.ts';

/**
 * Returns true if the request is for a read-only mirror whose legs are to be opened read-only.
 *
 * Returns false for the following read-only mirrors, which reject client writes but keep their legs
 * writable and still resync them:
 *
 * - A mirror with a metadata directory (`external:DIR`) or a dirty log on a separate device (the
 *   `disk` log), because that metadata must be updated.
 * - A mirror given as a table whose log type is not `core`.
 * - A mirror from the config file, because the administrator can remove the read-only setting from
 *   the file, and the same device must then start as a writable mirror.
 */
export function isReadOnlyMirror(request: DeviceRequest): boolean {
  const { readOnly, source, mirror, log, table } = request;
  const hasNoExternalLog = parseLogDevice(log) === null && getSpecMetadataDir(request) === null;
  const hasCoreLog =
    table === undefined ? mirror !== undefined && hasNoExternalLog : isCoreLogMirror(table);
  return readOnly && source !== 'config' && hasCoreLog;
}

/**
 * Returns true if a recorded device is a mirror whose legs are opened read-only: the device is
 * read-only, does not come from the config file, and has the `core` log in its table.
 */
export function isReadOnlyMirrorRecord({ readOnly, source, table }: DeviceRecord): boolean {
  return readOnly && source !== 'config' && isCoreLogMirror(table.join('\n'));
}

function isCoreLogMirror(table: string): boolean {
  return parseMirrorLine(table)?.args.logType === 'core';
}

/**
 * Checks that a table covers exactly the data that the metadata on the legs describes. The leg
 * states in the metadata say nothing about any other range.
 * @throws ControlError with code `bad-table`
 */
export function checkTableMatchesMetadata(table: string, { assembly }: MirrorPlan): void {
  const { dataSectors } = assembly.authoritative;
  const mirror = parseMirrorLine(table);
  const startsAtZero = mirror?.args.legs.every(({ startSector }) => startSector === 0) === true;
  if (startsAtZero && mirror.sectors === dataSectors) return;
  throw new ControlError(
    'bad-table',
    `the table does not match the metadata on its legs, which describes ${dataSectors} sectors ` +
      'at offset 0. Use --mirror LEG... instead of --table',
  );
}

/**
 * Returns a read-only plan (see `toReadOnlyPlan`) from the superblocks on the legs, or null if no
 * leg has one. The stored bitmaps are discarded.
 *
 * In the plan, `mirrorUuid` replaces the UUID from the superblocks. The daemon identifies a mirror
 * and its state file by UUID, so with the stored UUID it would mistake this device for the writable
 * mirror that the legs belong to.
 * @throws ControlError with code `bad-leg` if a superblock is damaged, or any error of
 *   `planNativeMirror`
 */
export async function planReadOnlyMirror(
  paths: readonly string[],
  legs: OpenLegs,
  mirrorUuid: string,
): Promise<MirrorPlan | null> {
  const legsWithMetadata = await findLegsWithMetadata(legs, paths);
  const invalid = legsWithMetadata.find(({ metadata }) => metadata.kind === 'invalid');
  if (invalid?.metadata.kind === 'invalid') {
    throw new ControlError(
      'bad-leg',
      `cannot use leg ${invalid.path}: ${invalid.metadata.reason}. Omit this leg`,
    );
  }
  if (legsWithMetadata.length === 0) return null;
  const known = { setUuid: null, record: null };
  const plan = await planNativeMirror(legs.getBlockDevices(paths), known);
  const authoritative = { ...plan.assembly.authoritative, mirrorUuid };
  return toReadOnlyPlan({ ...plan, assembly: { ...plan.assembly, authoritative }, bitmap: null });
}

/**
 * Returns a copy of the plan that needs no resync, because read-only legs cannot be resynced:
 *
 * - If the mirror was stopped cleanly, all in-sync legs stay in sync. Otherwise they may differ
 *   from each other, so only the first of them stays in sync.
 * - Missing legs stay missing.
 * - Every other leg, including one that was resyncing, becomes stale with the reason
 *   `unsynced-read-only`.
 *
 * The copy is also marked as clean, because the legs that remain in sync cannot differ.
 */
export function toReadOnlyPlan(plan: MirrorPlan): MirrorPlan {
  const { assembly } = plan;
  const first = assembly.legs.findIndex(({ state }) => state === 'in-sync');
  const toReadOnlyState = (state: LegState, i: number): LegState => {
    const isReadable = state === 'in-sync' && (assembly.isClean || i === first);
    return isReadable || state === 'missing' ? state : 'stale';
  };
  const states = assembly.legs.map(({ state }, i) => toReadOnlyState(state, i));
  const legs = plan.legs.map((leg, i) => {
    const state = states[i] ?? leg.state;
    return { ...leg, state, reason: state === 'stale' ? MAY_DIFFER_REASON : leg.reason };
  });
  const assemblyLegs = assembly.legs.map((leg, i) => ({ ...leg, state: states[i] ?? leg.state }));
  return { ...plan, assembly: { ...assembly, legs: assemblyLegs, isClean: true }, legs };
}

const MAY_DIFFER_REASON = { code: 'unsynced-read-only' } as const;
