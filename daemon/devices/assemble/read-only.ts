/**
 * Supports mirrors whose legs are never written, not even by the daemon (`--read-only`).
 *
 * The legs are opened read-only, so there are no superblock updates, dirty bits or resyncs. Such a
 * mirror runs with the in-memory `core` log. If the legs have superblocks, those decide which legs
 * are in sync. A leg that is not certainly current is marked as stale and never read. A plan
 * (plan.ts) holds the state with which each leg starts.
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
 * Returns true if the request is for a mirror whose legs are opened read-only. Other read-only
 * mirrors only reject client writes: those with external metadata or a disk log, which must be
 * updated, and those from the config file, where the option may change before the next start.
 */
export function isReadOnlyMirror(request: DeviceRequest): boolean {
  const { readOnly, source, mirror, log, table } = request;
  const hasNoExternalLog = parseLogDevice(log) === null && getSpecMetadataDir(request) === null;
  const hasCoreLog =
    table === undefined ? mirror !== undefined && hasNoExternalLog : isCoreLogMirror(table);
  return readOnly && source !== 'config' && hasCoreLog;
}

/**
 * Like `isReadOnlyMirror`, for a device record. The recorded table of such a mirror has the `core`
 * log.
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
 * @throws ControlError bad-table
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
 * Returns a read-only plan from the superblocks on the legs, or null if no leg has one. The plan
 * uses `mirrorUuid` instead of the stored UUID, so that the read-only device counts as a separate
 * mirror.
 * @throws ControlError bad-leg if a superblock is damaged, or any error of `planNativeMirror`
 */
export async function planReadOnlyMirror(
  paths: readonly string[],
  legs: OpenLegs,
  mirrorUuid: string,
): Promise<MirrorPlan | null> {
  const marked = await findLegsWithMetadata(legs, paths);
  const invalid = marked.find(({ metadata }) => metadata.kind === 'invalid');
  if (invalid?.metadata.kind === 'invalid') {
    throw new ControlError(
      'bad-leg',
      `cannot use leg ${invalid.path}: ${invalid.metadata.reason}. Omit this leg`,
    );
  }
  if (marked.length === 0) return null;
  const known = { setUuid: null, record: null };
  const plan = await planNativeMirror(legs.getBlockDevices(paths), known);
  const authoritative = { ...plan.assembly.authoritative, mirrorUuid };
  return toReadOnlyPlan({ ...plan, assembly: { ...plan.assembly, authoritative }, bitmap: null });
}

/**
 * Marks every present leg that must not be read as stale. After an unclean stop, in-sync legs may
 * differ and cannot be resynced, so only the first of them stays in sync.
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
