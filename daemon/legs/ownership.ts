/**
 * Tracks which mirror owns a leg that has no superblock, so that a stale leg never silently becomes
 * the source of a new mirror.
 *
 * Without a superblock, a stale leg looks like any other file or disk. The only evidence is in the
 * state directory: the device record lists the legs, and the mirror state file
 * stores their states. If a removed mirror had a stale leg, its record is kept as a "tombstone"
 * (state/tombstones.ts).
 *
 * When a new mirror uses legs that an older record lists, these rules apply:
 *
 * 1. Using a leg as a sync source requires `--force` if the leg was not in sync in the old mirror.
 * 2. Using a leg from outside the old mirror as a sync source requires `--force` if the new mirror
 *    also takes all in-sync legs of the old one, because the resync would overwrite those legs.
 * 3. Before the new mirror writes to a leg, the older record durably gives up that leg.
 *
 * Legs are compared by their keys (identity.ts). The special "unconfirmed" key means that the record
 * still lists the path but does not own what is there.
 */
import type { LegRecord } from '../../core/mirror/superblock/update.ts';
import { parseExportKey } from '../remote/leg.ts';
import { getCapabilities } from '../spec/metadata.ts';
import type {
  DeviceFile,
  DeviceRecord,
  DeviceRecordWriter,
  ListedLeg,
} from '../state/device-record.ts';
import { isUnconfirmedKey, UNCONFIRMED_KEY, type LegKey } from '../state/leg-keys.ts';
import type { StateStore } from '../state/store.ts';
import { saveTombstone, stripTombstonePrefix } from '../state/tombstones.ts';
import type { OpenLegs } from './open-legs.ts';

/** Maps the path of each leg to the persistent key. See `OpenLegs.keys`. */
type LegKeys = ReadonlyMap<string, LegKey>;

/**
 * Resets the key of each leg that the mirror's startup plan lists as missing, because a different
 * file or disk may have been opened at that path. The leg gets the key from the record, or becomes
 * unconfirmed if the record does not know the leg.
 */
export function restoreMissingLegKeys(
  legs: OpenLegs,
  planned: readonly LegRecord[],
  record: Pick<DeviceRecord, 'mirror' | 'keys'> | null,
): void {
  for (const { path, uuid, state } of planned) {
    if (state !== 'missing') continue;
    const known = record?.mirror?.legs.find((leg) => leg.uuid === uuid);
    legs.setKey(path, known === undefined ? UNCONFIRMED_KEY : (record?.keys[known.path] ?? ''));
  }
}

/**
 * Returns the legs that the record owns, with their states: all legs except the unconfirmed ones.
 * Returns none if the device is not a mirror, or if the legs have superblocks, which identify the
 * owner without the record.
 */
function getOwnedLegs({ spec, mirror, keys }: DeviceRecord): readonly LegRecord[] {
  if (mirror === null || getCapabilities(spec.metadata).isOnLegs) return [];
  return mirror.legs.filter(({ path }) => !isUnconfirmedKey(keys[path]));
}

/**
 * Like `getOwnedLegs`, but without the leg states, so that the mirror state file need not be read.
 */
function getListedLegs({ mirrorUuid, spec, legs, keys }: DeviceFile): readonly ListedLeg[] {
  if (mirrorUuid === null || getCapabilities(spec.metadata).isOnLegs) return [];
  return legs.filter(({ path }) => !isUnconfirmedKey(keys[path]));
}

const isInSync = ({ state }: LegRecord): boolean => state === 'in-sync';

/**
 * Deletes the record of a removed device, and saves a tombstone if the record owns a leg that is not
 * in sync.
 * @param recordWriter the writer that holds the device's current record, or null for a failed
 *   device, whose record is read from the state directory instead
 * @param force ignore an unreadable mirror state file
 * @throws ControlError with code `io`
 */
export async function removeDeviceRecord(
  store: StateStore | null,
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
  const isAbandoned = force && record.stateError !== undefined;
  if (!isAbandoned && !getOwnedLegs(record).every(isInSync)) await saveTombstone(store, record);
  await activeWriter.remove();
}

/** An earlier mirror whose writes a leg lacks. `state` is undefined if the leg was not part of that mirror. */
interface StaleRecord {
  readonly name: string;
  readonly state: LegRecord['state'] | undefined;
  readonly inSyncLeg: string | undefined;
}

/**
 * Applies rules 1 and 2 to `path`, a sync source of a new mirror whose legs have the `keys`.
 * @throws ControlError with code `io` if a record is unreadable
 */
export function findStaleRecord(
  store: StateStore,
  path: string,
  keys: LegKeys,
): StaleRecord | null {
  store.checkAllReadable();
  for (const file of store.listDeviceFiles()) {
    const isTaken = (listed: { readonly path: string }): boolean =>
      [...keys.keys()].some((leg) => isSameLeg(file, listed.path, leg, keys));
    // Read the mirror state file only for records that share a leg with the new mirror.
    const record = getListedLegs(file).some(isTaken) && store.get(file.name);
    if (!record) continue;
    const known = getOwnedLegs(record);
    const inSync = known.filter(isInSync);
    const state = known.find((leg) => isSameLeg(record, leg.path, path, keys))?.state;
    if (state === undefined ? inSync.length > 0 && inSync.every(isTaken) : state !== 'in-sync')
      return { name: stripTombstonePrefix(record.name), state, inSyncLeg: inSync[0]?.path };
  }
  return null;
}

interface LegOwners {
  readonly store: StateStore | null;
  readonly daemon: {
    listRunning(): readonly {
      readonly name: string;
      readonly currentLegs: Pick<OpenLegs, 'isOpen' | 'setKey'>;
      readonly recordWriter: DeviceRecordWriter | null;
    }[];
  };
}

/**
 * Makes the mirror `name` the owner of `legs` by durably marking them as unconfirmed in all other
 * records (rule 3). A leg that another running device has open stays with that device.
 *
 * All code that gives a mirror a leg must call this before writing to the leg. Otherwise the old
 * mirror could later start from the overwritten leg.
 * @throws ControlError with code `io`
 */
export async function transferLegOwnership(
  { store, daemon }: LegOwners,
  name: string,
  legs: LegKeys,
): Promise<void> {
  const taken = [...legs.keys()].filter((path) => !isUnconfirmedKey(legs.get(path)));
  for (const file of store?.listDeviceFiles() ?? []) {
    if (store === null || file.name === name) continue;
    const listed = getListedLegs(file);
    const shared = listed.filter(({ path }) =>
      taken.some((leg) => isSameLeg(file, path, leg, legs)),
    );
    if (shared.length === 0) continue;
    const device = daemon.listRunning().find((item) => item.name === file.name);
    const transferred = shared.filter(({ path }) => device?.currentLegs.isOpen(path) !== true);
    const record = transferred.length > 0 && store.get(file.name);
    if (!record) continue;
    const keyUpdates = transferred.map(({ path }) => [path, UNCONFIRMED_KEY] as const);
    for (const [path, key] of keyUpdates) device?.currentLegs.setKey(path, key);
    const keys = { ...record.keys, ...Object.fromEntries(keyUpdates) };
    const recordWriter = device?.recordWriter ?? store.createWriterForRecord({ ...record, keys });
    await recordWriter.save();
  }
}

/**
 * Returns true if the recorded leg `path` is the same as the leg `other`, whose key is in `found`.
 * Compares the keys if both legs have one, and otherwise the paths, after normalizing NBD URIs.
 */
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
