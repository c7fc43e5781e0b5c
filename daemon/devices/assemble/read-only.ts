/**
 * A mirror that nobody writes to, we neither: `--read-only`. Its legs are opened read-only and get no metadata,
 * no dirty bits and no copies. What they carry says who is in sync; whoever is not, or may not be, is not read.
 */
import { ControlError } from '../../../core/control/error.ts';
import type { LegState } from '../../../core/mirror/legs/leg.ts';
import type { SetPlan } from '../../runtime/mirror-plan.ts';
import type { DeviceRecord } from '../../state/device-record.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { planNative } from './plan.ts';
import { folderOf, logDeviceOf, type DeviceRequest } from '../create/spec.ts';
import { mirrorLineOf } from '../../table/table.ts';
import { markedOf } from '../checks/foreign-metadata.ts';

/**
 * Metadata in files of its own and a dirty log are written to; so are mirrors of the config file, where the next start
 * may find another word.
 */
export function isReadOnlyMirror(request: DeviceRequest): boolean {
  const { readOnly, source, mirror, log } = request;
  const isOnLegs = logDeviceOf(log) === null && folderOf(request) === null;
  return readOnly && source !== 'config' && mirror !== undefined && isOnLegs;
}

/** The same of one that is on record: its table has the `core` log. */
export function wasReadOnlyMirror({ readOnly, source, table }: DeviceRecord): boolean {
  const text = table.join('\n');
  const isCore = mirrorLineOf(text)?.args.logType === 'core';
  return readOnly && source !== 'config' && isCore;
}

/** What the legs' metadata says of who may be read, by a mirror that is another set. Null: they carry none. */
export async function readablePlan(
  paths: readonly string[],
  legs: OpenLegs,
  setUuid: string,
): Promise<SetPlan | null> {
  const marked = await markedOf(legs, paths);
  const bad = marked.find(({ metadata }) => metadata.kind === 'invalid');
  if (bad?.metadata.kind === 'invalid') {
    throw new ControlError(
      'bad-leg',
      `cannot use leg ${bad.path}: ${bad.metadata.reason}. Omit this leg`,
    );
  }
  if (marked.length === 0) return null;
  const known = { setUuid: null, record: null };
  const plan = await planNative(legs.blocksAt(paths), known);
  const ruler = { ...plan.assembly.ruler, setUuid };
  return forReading({ ...plan, assembly: { ...plan.assembly, ruler }, map: null });
}

/** After a crash legs may differ, and nobody makes them equal: then only one of them is read. */
export function forReading(plan: SetPlan): SetPlan {
  const { assembly } = plan;
  const first = assembly.legs.findIndex(({ state }) => state === 'in-sync');
  const stateOf = (state: LegState, i: number): LegState => {
    const isRead = state === 'in-sync' && (assembly.membersEqual || i === first);
    return isRead || state === 'missing' ? state : 'stale';
  };
  const states = assembly.legs.map(({ state }, i) => stateOf(state, i));
  const legs = plan.legs.map((leg, i) => {
    const state = states[i] ?? leg.state;
    return { ...leg, state, reason: state === 'stale' ? MAY_DIFFER : leg.reason };
  });
  const each = assembly.legs.map((leg, i) => ({ ...leg, state: states[i] ?? leg.state }));
  return { ...plan, assembly: { ...assembly, legs: each, membersEqual: true }, legs };
}

const MAY_DIFFER = { code: 'unsynced-read-only' } as const;
