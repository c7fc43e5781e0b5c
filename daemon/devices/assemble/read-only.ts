/**
 * A mirror that nobody writes to, we neither: `--read-only`. Its legs are opened read-only and get no metadata,
 * no dirty bits and no copies. What they carry says who is in sync; whoever is not, or may not be, is not read.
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
 * Metadata in files of its own and a dirty log are written to; so are mirrors of the config file, where the next start
 * may find another word.
 */
export function isReadOnlyMirror(request: DeviceRequest): boolean {
  const { readOnly, source, mirror, log, table } = request;
  const hasNoExternalLog = parseLogDevice(log) === null && getSpecMetadataDir(request) === null;
  const hasCoreLog =
    table === undefined ? mirror !== undefined && hasNoExternalLog : isCoreLogMirror(table);
  return readOnly && source !== 'config' && hasCoreLog;
}

/** The same of one that is on record: its table has the `core` log. */
export function isReadOnlyMirrorRecord({ readOnly, source, table }: DeviceRecord): boolean {
  return readOnly && source !== 'config' && isCoreLogMirror(table.join('\n'));
}

function isCoreLogMirror(table: string): boolean {
  return parseMirrorLine(table)?.args.logType === 'core';
}

/**
 * Checks that a table covers exactly the data that the metadata on its legs describes. The leg states in the metadata
 * say nothing about any other range.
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

/** What the legs' metadata says of who may be read, by a mirror that is another set. Null: they carry none. */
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

/** After a crash legs may differ, and nobody makes them equal: then only one of them is read. */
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
