/**
 * Whose a leg is that carries no metadata: the device file that lists it says so, also that of a device which was
 * removed, and its set file how the leg stood. A leg that misses writes looks like any other.
 *
 * | another mirror would                                          | then                                          |
 * |---------------------------------------------------------------|-----------------------------------------------|
 * | believe a leg that is not in sync there                       | refused; `--force` takes it                   |
 * | write over all that are in sync there, and believes none      | refused; `--force` takes it                   |
 * | take it otherwise, or by force                                | the older device file gives it up, durably,   |
 * |                                                               | before it is written to                       |
 */
import { ControlError } from '../../../core/control/error.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import {
  recordToDefinition,
  type DeviceFile,
  type DeviceRecord,
  type DeviceRecordWriter,
  type ListedLeg,
} from '../../state/device-record.ts';
import { parseExportKey } from '../../remote/leg.ts';
import type { StateStore } from '../../state/store.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { getRequestedMirror } from '../create/check-source.ts';
import { saveTombstone, stripTombstonePrefix } from '../../state/tombstones.ts';
import type { DeviceRequest } from '../create/spec.ts';
import { isUnconfirmedKey, UNCONFIRMED_KEY, type LegKey } from '../../state/leg-keys.ts';
import { isNativeTable } from '../../table/table.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';
import type { DeviceContext } from '../context.ts';

/** What tells the files and disks of a device, by path: see `OpenLegs.keys`. */
type LegKeys = ReadonlyMap<string, LegKey>;

/**
 * Legs that a mirror has to start without: what may stand at their paths is somebody else's, and its key is not
 * theirs. They keep the one on record.
 */
export function restoreMissingLegKeys(
  { keys }: OpenLegs,
  plan: MirrorPlan,
  record: Pick<DeviceRecord, 'mirror' | 'keys'> | null,
): void {
  for (const { path, uuid, state } of plan.legs) {
    if (state !== 'missing') continue;
    const known = record?.mirror?.legs.find((leg) => leg.uuid === uuid);
    keys.set(path, known === undefined ? UNCONFIRMED_KEY : (record?.keys[known.path] ?? ''));
  }
}

/** The legs that are a device's by its file alone. */
function getOwnedLegs({ table, mirror, keys }: DeviceRecord): readonly LegRecord[] {
  if (mirror === null || isNativeTable(table.join('\n'))) return [];
  return mirror.legs.filter(({ path }) => !isUnconfirmedKey(keys[path]));
}

/** The same, whether they are in sync or not. */
function getListedLegs({ setUuid, table, legs, keys }: DeviceFile): readonly ListedLeg[] {
  if (setUuid === null || isNativeTable(table.join('\n'))) return [];
  return legs.filter(({ path }) => !isUnconfirmedKey(keys[path]));
}

const isInSync = ({ state }: LegRecord): boolean => state === 'in-sync';

/** A mirror to be. */
interface ProposedMirror {
  readonly legs: readonly string[];
  /** Those of them that it takes for the truth: the others are copied from them. */
  readonly syncSources: readonly string[];
}

/**
 * Of a device that was removed; `recorder` null: it was failed. If the config file names it that brings it back as it
 * was. Else it outlives the device (state/tombstones.ts) if a leg misses writes, or the file wants one for another
 * mirror, which nobody watches being made. `force`: the file makes it anew.
 * @throws ControlError io
 */
export async function removeDeviceRecord(
  {
    store,
    configured,
  }: {
    readonly store: StateStore | null;
    /** The devices of the config file, as it would make them anew. */
    readonly configured: () => readonly DeviceRequest[];
  },
  name: string,
  recordWriter: DeviceRecordWriter | null,
  force: boolean,
): Promise<void> {
  if (store === null) return;
  const found = store.find(name)?.record ?? null;
  const activeWriter = recordWriter ?? (found === null ? null : store.createWriterForRecord(found));
  if (activeWriter === null) {
    await store.removeRecord(name);
    return;
  }
  const record = activeWriter.current;
  const legs = getOwnedLegs(record);
  const inConfig = force ? [] : configured();
  if (legs.length > 0 && inConfig.some((item) => item.name === name)) {
    const definition = { ...recordToDefinition(record), source: 'config' } as const;
    await activeWriter.replace(definition, record.mirror?.legs ?? []);
    return;
  }
  const configuredLegs = inConfig.flatMap((item) => getRequestedMirror(item).legs);
  const isConfigured = ({ path }: LegRecord): boolean =>
    configuredLegs.some((leg) => isSameLeg(record, path, leg, new Map()));
  if (!legs.every(isInSync) || legs.some(isConfigured)) await saveTombstone(store, record);
  await activeWriter.remove();
}

/**
 * A device that the config file has named, or names, keeps its record when it does not run.
 * @throws ControlError would-lose-data
 */
export function checkRecordDisposable(
  store: StateStore | null,
  name: string,
  force: boolean,
): void {
  const record = store?.find(name)?.record ?? null;
  const legs = record === null ? [] : getOwnedLegs(record);
  const staleLeg = legs.find((leg) => !isInSync(leg));
  if (staleLeg === undefined || force) return;
  const { path, state } = staleLeg;
  const inSync = legs.find(isInSync);
  const inSyncText = inSync === undefined ? '' : ` and ${inSync.path} was in sync`;
  throw new ControlError(
    'would-lose-data',
    `the state directory still has a record of device ${name}, which is the only evidence that ${path} was ` +
      `${state}${inSyncText}. To keep the record, choose another name. To discard it, use --force`,
  );
}

/** @throws ControlError would-lose-data: what would be the truth is stale, as the state directory knows */
export function checkRequestNotStale(
  request: DeviceRequest,
  { keys, created }: Pick<OpenLegs, 'keys' | 'created'>,
  store: StateStore | null,
): void {
  const { source, content, name } = request;
  // In the config file it says that legs are equal, not that this one is good.
  const isForced = content.kind === 'take' && source !== 'config';
  const { legs, assumeCleanOption } = getRequestedMirror(request);
  // Where nothing tells files apart, one made a moment ago would be taken for the one that was there.
  const areNew = legs.every((leg) => created.includes(leg));
  if (store === null || isForced || areNew) return;
  const force =
    source === 'config' ? `dmio remove ${name} and then dmio create ${name} --force` : '--force';
  checkSourcesNotStale(
    store,
    { legs, syncSources: assumeCleanOption === null ? legs.slice(0, 1) : legs },
    keys,
    force,
  );
}

/**
 * `believed` are only those that the mirror did not have before.
 * @throws ControlError would-lose-data: see the table
 */
export function checkSourcesNotStale(
  store: StateStore,
  { legs, syncSources }: ProposedMirror,
  keys: LegKeys,
  force = '--force',
): void {
  for (const file of store.listDeviceFiles()) {
    const isLeg = (path: string): boolean => legs.some((leg) => isSameLeg(file, path, leg, keys));
    // Only what has a leg of this mirror has a say, and its set file is read.
    const record =
      getListedLegs(file).some(({ path }) => isLeg(path)) && store.find(file.name)?.record;
    if (!record) continue;
    const known = getOwnedLegs(record);
    const find = (path: string): LegRecord | undefined =>
      known.find((leg) => isSameLeg(record, leg.path, path, keys));
    const inSync = known.filter(isInSync);
    const overwritesAllInSync =
      inSync.length > 0 && inSync.every((leg) => legs.some((path) => find(path) === leg));
    const index = syncSources.findIndex((path) => {
      const recorded = find(path);
      return recorded === undefined ? overwritesAllInSync : !isInSync(recorded);
    });
    const path = syncSources[index];
    if (path === undefined) continue;
    const recorded = find(path);
    const stateText = recorded === undefined ? 'was not a leg of' : `was ${recorded.state} in`;
    const [first] = inSync;
    const missingText =
      first === undefined ? 'is missing writes' : `is missing writes that are on ${first.path}`;
    const hint =
      index === 0
        ? `Specify ${first?.path ?? 'an in-sync leg'} first`
        : 'Do not use --assume-clean or nosync with this leg';
    throw new ControlError(
      'would-lose-data',
      `leg ${path} ${stateText} device ${stripTombstonePrefix(record.name)} and ` +
        `${missingText}. ${hint}. To continue anyway, use ${force}`,
    );
  }
}

/**
 * `legs` are legs of the mirror `name` from now on: no older device file lists them any more. Whatever way a mirror
 * gets a leg, this comes before it writes there. One of the config file that has no leg left is removed.
 * @throws ControlError io
 */
export async function transferLegOwnership(
  { store, stack }: Pick<DeviceContext, 'store' | 'stack'>,
  name: string,
  legs: LegKeys,
): Promise<void> {
  const taken = [...legs.keys()].filter((path) => !isUnconfirmedKey(legs.get(path)));
  for (const file of store?.listDeviceFiles() ?? []) {
    if (store === null || file.name === name) continue;
    const device = stack.listRunning().find((item) => item.name === file.name);
    const isTaken = ({ path }: ListedLeg): boolean =>
      device?.getCurrentLegs.isOpen(path) !== true &&
      taken.some((leg) => isSameLeg(file, path, leg, legs));
    const listed = getListedLegs(file);
    const transferred = listed.filter(isTaken);
    const record = transferred.length > 0 && store.find(file.name)?.record;
    if (!record) continue;
    if (record.source === 'config' && transferred.length === listed.length) {
      await store.removeRecord(record.name);
      continue;
    }
    const keyUpdates = transferred.map(({ path }) => [path, UNCONFIRMED_KEY] as const);
    for (const [path, key] of keyUpdates) device?.getCurrentLegs.keys.set(path, key);
    const keys = { ...record.keys, ...Object.fromEntries(keyUpdates) };
    const recordWriter = device?.recordWriter ?? store.createWriterForRecord({ ...record, keys });
    await recordWriter.save();
  }
}

/** By what tells them, or by name where nothing does: exports also by other words for them. */
function isSameLeg(
  { keys }: Pick<DeviceFile, 'keys'>,
  path: string,
  other: string,
  found: LegKeys,
): boolean {
  const [recordedKey = '', currentKey = ''] = [keys[path], found.get(other)];
  if (recordedKey !== '' && currentKey !== '') return recordedKey === currentKey;
  return (parseExportKey(path) ?? path) === (parseExportKey(other) ?? other);
}
