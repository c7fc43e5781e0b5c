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
  identityOf,
  type DeviceFile,
  type DeviceRecord,
  type DeviceRecorder,
  type ListedLeg,
} from '../../state/device-record.ts';
import { exportOf } from '../../remote/leg.ts';
import type { StateStore } from '../../state/store.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { mirrorIn } from '../create/check-source.ts';
import { keepRemoved, nameInWords } from '../../state/tombstones.ts';
import type { DeviceRequest } from '../create/spec.ts';
import { isUnnamed, UNNAMED, type LegKey } from '../../state/leg-keys.ts';
import { isNativeTable } from '../../table/table.ts';
import type { SetPlan } from '../../runtime/mirror-plan.ts';
import type { BuildContext } from '../context.ts';

/** What tells the files and disks of a device, by path: see `OpenLegs.keys`. */
type Keys = ReadonlyMap<string, LegKey>;

/**
 * Legs that a mirror has to start without: what may stand at their paths is somebody else's, and its key is not
 * theirs. They keep the one on record.
 */
export function keepKeysOfMissing(
  { keys }: OpenLegs,
  plan: SetPlan,
  record: Pick<DeviceRecord, 'mirror' | 'keys'> | null,
): void {
  for (const { path, uuid, state } of plan.legs) {
    if (state !== 'missing') continue;
    const known = record?.mirror?.legs.find((leg) => leg.uuid === uuid);
    keys.set(path, known === undefined ? UNNAMED : (record?.keys[known.path] ?? ''));
  }
}

/** The legs that are a device's by its file alone. */
function legsOf({ table, mirror, keys }: DeviceRecord): readonly LegRecord[] {
  if (mirror === null || isNativeTable(table.join('\n'))) return [];
  return mirror.legs.filter(({ path }) => !isUnnamed(keys[path]));
}

/** The same, whether they are in sync or not. */
function listedIn({ setUuid, table, legs, keys }: DeviceFile): readonly ListedLeg[] {
  if (setUuid === null || isNativeTable(table.join('\n'))) return [];
  return legs.filter(({ path }) => !isUnnamed(keys[path]));
}

const isInSync = ({ state }: LegRecord): boolean => state === 'in-sync';

/** A mirror to be. */
interface NewMirror {
  readonly legs: readonly string[];
  /** Those of them that it takes for the truth: the others are copied from them. */
  readonly believed: readonly string[];
}

/**
 * Of a device that was removed; `recorder` null: it was failed. If the config file names it that brings it back as it
 * was. Else it outlives the device (state/tombstones.ts) if a leg misses writes, or the file wants one for another
 * mirror, which nobody watches being made. `force`: the file makes it anew.
 * @throws ControlError io
 */
export async function forget(
  {
    store,
    configured,
  }: {
    readonly store: StateStore | null;
    /** The devices of the config file, as it would make them anew. */
    readonly configured: () => readonly DeviceRequest[];
  },
  name: string,
  recorder: DeviceRecorder | null,
  force: boolean,
): Promise<void> {
  if (store === null) return;
  const found = store.find(name)?.record ?? null;
  const writer = recorder ?? (found === null ? null : store.recorderOf(found));
  if (writer === null) {
    await store.forget(name);
    return;
  }
  const record = writer.current;
  const legs = legsOf(record);
  const inConfig = force ? [] : configured();
  if (legs.length > 0 && inConfig.some((one) => one.name === name)) {
    const identity = { ...identityOf(record), source: 'config' } as const;
    await writer.replace(identity, record.mirror?.legs ?? []);
    return;
  }
  const wanted = inConfig.flatMap((one) => mirrorIn(one).legs);
  const isWanted = ({ path }: LegRecord): boolean =>
    wanted.some((leg) => isSame(record, path, leg, new Map()));
  if (!legs.every(isInSync) || legs.some(isWanted)) await keepRemoved(store, record);
  await writer.remove();
}

/**
 * A device that the config file has named, or names, keeps its record when it does not run.
 * @throws ControlError would-lose-data
 */
export function refuseForgetting(store: StateStore | null, name: string, force: boolean): void {
  const record = store?.find(name)?.record ?? null;
  const legs = record === null ? [] : legsOf(record);
  const known = legs.find((leg) => !isInSync(leg));
  if (known === undefined || force) return;
  const { path, state } = known;
  const good = legs.find(isInSync);
  const also = good === undefined ? '' : ` and ${good.path} was in sync`;
  throw new ControlError(
    'would-lose-data',
    `the state directory still has a record of device ${name}, which is the only evidence that ${path} was ` +
      `${state}${also}. To keep the record, choose another name. To discard it, use --force`,
  );
}

/** @throws ControlError would-lose-data: what would be the truth is stale, as the state directory knows */
export function refuseKnown(
  request: DeviceRequest,
  { keys, created }: Pick<OpenLegs, 'keys' | 'created'>,
  store: StateStore | null,
): void {
  const { source, content, name } = request;
  // In the config file it says that legs are equal, not that this one is good.
  const isForced = content.kind === 'take' && source !== 'config';
  const { legs, areEqual } = mirrorIn(request);
  // Where nothing tells files apart, one made a moment ago would be taken for the one that was there.
  const areNew = legs.every((leg) => created.includes(leg));
  if (store === null || isForced || areNew) return;
  const force =
    source === 'config' ? `dmio remove ${name} and then dmio create ${name} --force` : '--force';
  refuseStale(store, { legs, believed: areEqual === null ? legs.slice(0, 1) : legs }, keys, force);
}

/**
 * `believed` are only those that the mirror did not have before.
 * @throws ControlError would-lose-data: see the table
 */
export function refuseStale(
  store: StateStore,
  { legs, believed }: NewMirror,
  keys: Keys,
  force = '--force',
): void {
  for (const file of store.deviceFiles()) {
    const isLeg = (path: string): boolean => legs.some((leg) => isSame(file, path, leg, keys));
    // Only what has a leg of this mirror has a say, and its set file is read.
    const record = listedIn(file).some(({ path }) => isLeg(path)) && store.find(file.name)?.record;
    if (!record) continue;
    const known = legsOf(record);
    const find = (path: string): LegRecord | undefined =>
      known.find((leg) => isSame(record, leg.path, path, keys));
    const good = known.filter(isInSync);
    const isLost = good.length > 0 && good.every((leg) => legs.some((path) => find(path) === leg));
    const place = believed.findIndex((path) => {
      const was = find(path);
      return was === undefined ? isLost : !isInSync(was);
    });
    const path = believed[place];
    if (path === undefined) continue;
    const was = find(path);
    const is = was === undefined ? 'was not a leg of' : `was ${was.state} in`;
    const [first] = good;
    const lacks =
      first === undefined ? 'is missing writes' : `is missing writes that are on ${first.path}`;
    const way =
      place === 0
        ? `Specify ${first?.path ?? 'an in-sync leg'} first`
        : 'Do not use --assume-clean or nosync with this leg';
    throw new ControlError(
      'would-lose-data',
      `leg ${path} ${is} device ${nameInWords(record.name)} and ` +
        `${lacks}. ${way}. To continue anyway, use ${force}`,
    );
  }
}

/**
 * `legs` are legs of the mirror `name` from now on: no older device file lists them any more. Whatever way a mirror
 * gets a leg, this comes before it writes there. One of the config file that has no leg left is removed.
 * @throws ControlError io
 */
export async function noteTaken(
  { store, stack }: Pick<BuildContext, 'store' | 'stack'>,
  name: string,
  legs: Keys,
): Promise<void> {
  const taken = [...legs.keys()].filter((path) => !isUnnamed(legs.get(path)));
  for (const file of store?.deviceFiles() ?? []) {
    if (store === null || file.name === name) continue;
    const device = stack.running().find((one) => one.name === file.name);
    const isTaken = ({ path }: ListedLeg): boolean =>
      device?.legs.isOpen(path) !== true && taken.some((leg) => isSame(file, path, leg, legs));
    const listed = listedIn(file);
    const gone = listed.filter(isTaken);
    const record = gone.length > 0 && store.find(file.name)?.record;
    if (!record) continue;
    if (record.source === 'config' && gone.length === listed.length) {
      await store.forget(record.name);
      continue;
    }
    const marks = gone.map(({ path }) => [path, UNNAMED] as const);
    for (const [path, mark] of marks) device?.legs.keys.set(path, mark);
    const keys = { ...record.keys, ...Object.fromEntries(marks) };
    const recorder = device?.recorder ?? store.recorderOf({ ...record, keys });
    await recorder.saved();
  }
}

/** By what tells them, or by name where nothing does: exports also by other words for them. */
function isSame(
  { keys }: Pick<DeviceFile, 'keys'>,
  path: string,
  other: string,
  found: Keys,
): boolean {
  const [known = '', now = ''] = [keys[path], found.get(other)];
  if (known !== '' && now !== '') return known === now;
  return (exportOf(path) ?? path) === (exportOf(other) ?? other);
}
