/**
 * Creates snapshots and bookmarks. daemon/engine/running-device/rpc-snapshots.ts does the work in the device's thread,
 * where the snapshot layer runs one operation at a time. Creating and removing a snapshot therefore
 * need no lock in the control thread, and the timers of several schedules can fire together.
 */
import { randomUUID } from 'node:crypto';
import { hasRetention, pickRetention } from '../../../core/base/retention.ts';
import { INCOMING_NAME, type Checkpoint } from '../../../core/base/snapshots.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import {
  type CommandArgs,
  type CommandResults,
  MAY_TAKE_SNAPSHOT,
  MAY_MODIFY,
} from '../../../core/control/commands.ts';
import {
  snapshotError,
  type CheckpointInfo,
  type SnapshotCreateReport,
} from '../../../core/control/snapshots.ts';
import { BACKUP_LABEL } from '../../../core/control/transfers.ts';
import { checkCreate, isKept, type CreateRequest } from '../../../core/snapshot/checkpoints.ts';
import type { Device } from '../device.ts';
import {
  checkGroup,
  createTogether,
  listExpired,
  removeExpired,
  type GroupMember,
} from './group.ts';
import { formatStore, resizeWithStore } from '../resize/store.ts';
import type { DeviceManager } from '../manager.ts';

/** `isUndo` marks the snapshot of what a restore or replication is about to overwrite. */
type CreateArgs = CommandArgs<'snapshot-create'> & { readonly isUndo?: boolean };

interface NewCheckpoint extends GroupMember {
  readonly isNameGenerated: boolean;
}

const SYNC_WAIT_MS = 5000;

const storeAdditions = new WeakMap<Device, Promise<void>>();

/** Creates a snapshot or a bookmark, after adding a store if the device has none. */
export async function createSnapshot(
  manager: DeviceManager,
  device: Device,
  args: CreateArgs,
  disconnected: AbortSignal,
): Promise<SnapshotCreateReport> {
  const { name, forBackup = false } = args;
  const member = await prepare(device, args.snapshot, args, Date.now());
  const [unchanged] = (await reuseUnchanged(manager, [member], args)) ?? [];
  if (unchanged !== undefined) return unchanged;
  const addedStoreBytes = await ensureStore(manager, device);
  const { created, removed } = await withFreeNames([member], (rename) =>
    device.runner.call('snapshot-create', { ...rename(member), ...pickRetention(args) }),
  );
  const release = (): void => void device.releaseBackupSnapshot(created.id);
  if (forBackup && disconnected.aborted) release();
  else if (forBackup) disconnected.addEventListener('abort', release);
  return {
    name,
    snapshot: describeCheckpoint(manager, name, created),
    isUnchanged: false,
    addedStoreBytes,
    removed,
    warnings: [],
  };
}

/** Returns what `createSnapshot` would remove now, and changes nothing. */
export async function previewSnapshot(
  device: Device,
  args: CommandArgs<'snapshot-preview'>,
): Promise<CommandResults['snapshot-preview']> {
  const member = await prepare(device, args.snapshot, args, Date.now());
  const { request } = member;
  const isUnchanged = args.ifChanged === true && (await findCurrent(member)) !== undefined;
  const expired = await listExpired(device, request.label, args, isUnchanged ? [] : [request]);
  return { name: device.name, isUnchanged, removed: expired.map(({ name }) => name) };
}

/** Like `createSnapshot`, but for several devices at one point in time. */
export async function createSnapshotGroup(
  manager: DeviceManager,
  args: CommandArgs<'snapshot-create-group'>,
): Promise<SnapshotCreateReport[]> {
  const timeMs = Date.now();
  const members = await Promise.all(
    args.members.map(({ name, snapshot }) =>
      manager.withDevice(name, MAY_TAKE_SNAPSHOT, (device) =>
        prepare(device, snapshot, args, timeMs),
      ),
    ),
  );
  checkGroup(members.map(({ device }) => device));
  const unchanged = await reuseUnchanged(manager, members, args);
  if (unchanged !== null) return unchanged;
  const addedBytes = new Map<Device, number | null>();
  for (const { device } of members) addedBytes.set(device, await ensureStore(manager, device));
  const results = await withFreeNames(members, (rename) =>
    createTogether(members.map((member) => ({ ...member, request: rename(member) }))),
  );
  const reports = results.map(async ({ device, created }) => {
    const { name } = device;
    // Retention comes last, so that a group that has failed costs no older snapshot.
    const removed = await removeExpired(device, created.label, args);
    const addedStoreBytes = addedBytes.get(device) ?? null;
    return {
      name,
      snapshot: describeCheckpoint(manager, name, created),
      isUnchanged: false,
      addedStoreBytes,
      removed,
      warnings: [],
    };
  });
  return Promise.all(reports);
}

/**
 * Completes a scheduled run without new checkpoints if no member has changed since the previous run, because
 * a new checkpoint would wake the disks. Returns null if checkpoints have to be created.
 */
async function reuseUnchanged(
  manager: DeviceManager,
  members: readonly NewCheckpoint[],
  args: Omit<CreateArgs, 'name' | 'snapshot'>,
): Promise<SnapshotCreateReport[] | null> {
  if (args.ifChanged !== true) return null;
  const found: { device: Device; current: Checkpoint }[] = [];
  for (const member of members) {
    const current = await findCurrent(member);
    if (current === undefined) return null;
    found.push({ device: member.device, current });
  }
  const reports = found.map(async ({ device, current }) => {
    const { name } = device;
    const removed = await removeExpired(device, current.label, args);
    await manager.incidents.endSnapshotFailure(name, current.label);
    const snapshot = describeCheckpoint(manager, name, current);
    return { name, snapshot, isUnchanged: true, addedStoreBytes: null, removed, warnings: [] };
  });
  return Promise.all(reports);
}

/** Returns the newest checkpoint with the request's label, if that can stand in for the requested one. */
async function findCurrent(member: NewCheckpoint): Promise<Checkpoint | undefined> {
  const { device, request, isNameGenerated } = member;
  if (!isNameGenerated || request.label === '') return undefined;
  const status = await device.getStoreStatus();
  if (status?.intent !== null) return undefined;
  const newest = status.checkpoints.findLast(({ label }) => label === request.label);
  if (newest?.sectors !== status.originSectors || newest.kind !== request.kind) return undefined;
  // A snapshot that may be dropped is no substitute for one that may not.
  if (request.purpose === undefined && newest.purpose !== undefined) return undefined;
  const currentIds = await device.runner.call('snapshot-list-current', null);
  return currentIds.includes(newest.id) ? newest : undefined;
}

/** Returns the request for one device. Refuses an invalid one before a store is added for it. */
async function prepare(
  device: Device,
  snapshot: string | undefined,
  args: Omit<CreateArgs, 'name' | 'snapshot'>,
  timeMs: number,
): Promise<NewCheckpoint> {
  if (args.label === BACKUP_LABEL)
    throw new ControlError('bad-argument', `the label ${BACKUP_LABEL} is reserved. Choose another`);
  const label = args.forBackup === true ? BACKUP_LABEL : (args.label ?? '');
  const time = new Date(timeMs).toISOString().replace(/\.\d+/, '');
  const request: CreateRequest = {
    id: randomUUID(),
    name: snapshot ?? (label === '' ? time : `${label}-${time}`),
    label,
    timeMs,
    kind: args.bookmark === true ? 'bookmark' : 'snapshot',
    purpose: choosePurpose(args),
  };
  const existing = snapshot === undefined ? null : await device.getStoreStatus();
  checkRequest(device.name, existing?.checkpoints ?? [], { ...request, ...pickRetention(args) });
  return { device, request, isNameGenerated: snapshot === undefined };
}

function choosePurpose(args: Omit<CreateArgs, 'name' | 'snapshot'>): Checkpoint['purpose'] {
  if (args.forBackup === true) return 'backup';
  if (args.isUndo === true) return 'undo';
  return hasRetention(args) ? 'policy' : undefined;
}

/**
 * Adds a store of the default size unless the device has one. Returns the size of the added store
 * in bytes, or null if this call has added none.
 */
async function ensureStore(manager: DeviceManager, device: Device): Promise<number | null> {
  if ((await device.getStoreStatus()) !== null) return null;
  const running = storeAdditions.get(device);
  if (running !== undefined) return running.then(() => null);
  const action = `take a snapshot of ${device.name}`;
  const explainGrowth = (error: unknown): never => {
    if (!(error instanceof ControlError) || error.code !== 'busy') throw error;
    const reason = 'its first snapshot needs a store, for which the mirror must grow';
    throw new ControlError(
      'busy',
      `cannot ${action}, because ${reason}: ${error.message}`,
      error.refusal,
    );
  };
  const addition = manager.withDevice(device.name, MAY_MODIFY, async () => {
    if ((await device.getStoreStatus()) !== null) return;
    if (device.hasStoreSpace) await formatStore(device, {});
    else {
      // A mirror on disks can only grow when it is in sync, so let a short resync finish.
      const { state } = await device.runner.call('status', null);
      if (state === 'resyncing') await manager.waitForSync(device.name, SYNC_WAIT_MS);
      await resizeWithStore(device, {}, action).catch(explainGrowth);
    }
  });
  storeAdditions.set(device, addition);
  await addition.finally(() => storeAdditions.delete(device));
  return sectorsToBytes((await device.getStoreStatus())?.storeSectors ?? 0);
}

/** Converts a checkpoint of `device` to the form that commands report. */
export function describeCheckpoint(
  manager: DeviceManager,
  device: string,
  checkpoint: Checkpoint & { readonly usedBytes?: number },
): CheckpointInfo {
  const { id, name, label, kind, timeMs, sectors, usedBytes = 0, isHeld, dropCause } = checkpoint;
  return {
    id,
    name,
    label: label === '' ? null : label,
    kind,
    timeMs,
    sizeBytes: sectorsToBytes(sectors),
    usedBytes,
    isHeld,
    ...(kind === 'snapshot' && !isKept(checkpoint) && { droppableAs: checkpoint.purpose }),
    dropCause,
    uri: kind === 'snapshot' ? manager.options.getUri(`${device}@${name}`) : null,
  };
}

/**
 * Calls `create` with a function that returns the request of a member. If a generated name is taken,
 * all generated names get the same number, such as ".2".
 */
async function withFreeNames<T>(
  members: readonly NewCheckpoint[],
  create: (rename: (member: NewCheckpoint) => CreateRequest) => Promise<T>,
): Promise<T> {
  const generated = members.filter(({ isNameGenerated }) => isNameGenerated);
  for (let attempt = 1; ; attempt += 1) {
    const rename = ({ request, isNameGenerated }: NewCheckpoint): CreateRequest =>
      isNameGenerated && attempt > 1 ? { ...request, name: `${request.name}.${attempt}` } : request;
    // A generated name does not hide a bookmark from the same second either.
    const isTaken = (member: NewCheckpoint): boolean =>
      member.device.exported.bitmaps?.some(({ name }) => name === rename(member).name) === true;
    if (generated.some(isTaken)) continue;
    try {
      return await create(rename);
    } catch (error) {
      const isDuplicate = error instanceof ControlError && error.code === 'exists';
      if (!isDuplicate || generated.length < members.length) throw error;
    }
  }
}

function checkRequest(
  device: string,
  existing: readonly Checkpoint[],
  request: CreateRequest,
): void {
  const action = `create snapshot ${device}@${request.name}`;
  const refuse = (reason: string): ControlError =>
    new ControlError('bad-argument', `cannot ${action}: ${reason}`);
  const failure = checkCreate(existing, request);
  if (failure !== null) throw snapshotError(action, device, failure);
  if (request.name === INCOMING_NAME) throw refuse('that name is reserved. Choose another name');
  // Without a label, retention would remove snapshots that were taken manually.
  if (hasRetention(request) && request.label === '')
    throw refuse('the --keep options apply to the snapshots with one label. Add --label LABEL');
}
