/**
 * The daemon's side of `dmio restore` and `dmio replicate`, which copy the data in their own process
 * (cli/local/transfer/receiver.ts).
 *
 * 1. `open` reserves the device for one control connection, so that two runs never overlap and a
 *    killed run leaves no lock behind.
 * 2. `begin` pins a snapshot of the present content, and durably closes the device to clients.
 * 3. The transfer writes to `NAME@incoming`, and saves its progress now and then.
 * 4. `commit` adds the received checkpoint and reopens the device, in one header write.
 *
 * A run that ends between steps 2 and 4 leaves the device closed, until another run resumes the
 * transfer or the user rolls back. The exception is a run that has saved no progress. That run has
 * written nothing, so step 2 is undone.
 *
 * The transfer connects to a socket of its own, because the device's access rules and TLS settings
 * may exclude local clients. `NAME@incoming` cannot be opened on any configured listener.
 */
import { randomBytes } from 'node:crypto';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { fallBackOn, ignore, isOperationalError } from '../../../core/base/expected-errors.ts';
import { hasRetention, pickRetention } from '../../../core/base/retention.ts';
import { INCOMING_NAME } from '../../../core/base/snapshots.ts';
import { formatBytes, sectorsCeil, sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import {
  type CommandArgs,
  type CommandResults,
  MAY_MODIFY,
} from '../../../core/control/commands.ts';
import {
  describeKept,
  describeMounts,
  heldError,
  snapshotError,
  type IncomingReport,
} from '../../../core/control/snapshots.ts';
import { BACKUP_LABEL, REPLICA_LABEL } from '../../../core/control/transfers.ts';
import { isSnapshot } from '../../../core/snapshot/checkpoints.ts';
import { toStoreUsage } from '../../engine/running-device/rpc-snapshots.ts';
import type { Device } from '../device.ts';
import { resizeDevice } from '../resize/resize.ts';
import { describeCheckpoint, createSnapshot } from './create.ts';
import { listExpired } from './group.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { DeviceManager } from '../manager.ts';
import { growStore } from '../resize/auto-grow.ts';
import { chooseDefaultStoreBytes } from '../resize/store.ts';

/** The same users may connect as to the control socket. */
const SOCKET_MODE = 0o660;
/** How long to wait for the I/O thread to notice that clients have disconnected. */
const DISCONNECT_WAIT = { TIMES: 300, INTERVAL_MS: 10 } as const;
/** A device can only grow when its mirror is in sync, which a new mirror of sparse files soon is. */
const SYNC_WAIT_MS = 30_000;
const MAX_NAME_LENGTH = 64;
/** A command of a transfer runs to its end even if the client disconnects. */
const NEVER_ABORTED = new AbortController().signal;

interface Reservation {
  /** Identifies the control connection, and is aborted when that connection ends. */
  readonly signal: AbortSignal;
  readonly transfer: IncomingTransfer;
  /** Settles after the last command. Commands run one at a time, and before the cleanup. */
  idle: Promise<unknown>;
  isClosing: boolean;
  readonly close: () => void;
}

/** Grants each device to at most one transfer. Each method throws a ControlError if refused. */
export class IncomingTransfers {
  private readonly manager: DeviceManager;
  private readonly socketDir: string;
  private readonly reservations = new Map<Device, Reservation>();

  constructor(manager: DeviceManager, socketDir: string) {
    this.manager = manager;
    this.socketDir = socketDir;
  }

  /** Reserves the device for the control connection that `signal` belongs to. */
  async open(device: Device, signal: AbortSignal): Promise<IncomingReport> {
    const { name } = device;
    const previous = this.reservations.get(device);
    if (previous?.isClosing === true) await previous.idle;
    if (signal.aborted || this.reservations.has(device)) throw runningError(name);
    const socket = join(this.socketDir, `${INCOMING_NAME}-${randomBytes(4).toString('hex')}`);
    const listening = this.manager.server.listenInternal(
      socket,
      'transfer',
      () => undefined,
      SOCKET_MODE,
    );
    const transfer = new IncomingTransfer(this.manager, device, socket);
    const cleanUp = async (): Promise<void> => {
      (await listening.catch(fallBackOn(isOperationalError, null)))?.close();
      // If this fails, the device stays closed, as after any other interrupted transfer.
      await transfer.undoIfUntouched().catch(ignore(isControlError));
      this.reservations.delete(device);
      device.isReceiving = false;
    };
    const close = (): void => {
      signal.removeEventListener('abort', close);
      if (!reservation.isClosing) reservation.idle = reservation.idle.then(cleanUp);
      reservation.isClosing = true;
    };
    const reservation = { signal, transfer, close, isClosing: false, idle: Promise.resolve() };
    this.reservations.set(device, reservation);
    device.isReceiving = true;
    signal.addEventListener('abort', close);
    const prepare = async (): Promise<IncomingReport> => {
      await listening;
      // The writes of a killed run must not land on top of those of the next run.
      if (!(await waitForNoClients(() => device.exported.incoming))) throw runningError(name);
      return transfer.describe();
    };
    return this.run(name, signal, prepare).catch((error: unknown) => {
      close();
      throw error;
    });
  }

  /** Runs a command of the connection that has reserved the device. */
  run<T>(
    name: string,
    signal: AbortSignal,
    command: (transfer: IncomingTransfer) => Promise<T>,
  ): Promise<T> {
    const reservation = this.getReservation(name, signal);
    const result = reservation.idle.then(() => command(reservation.transfer));
    reservation.idle = Promise.allSettled([result]);
    return result;
  }

  async close(name: string, signal: AbortSignal): Promise<{ name: string }> {
    const reservation = this.getReservation(name, signal);
    reservation.close();
    await reservation.idle;
    return { name };
  }

  private getReservation(name: string, signal: AbortSignal): Reservation {
    const reservation = this.reservations.get(this.manager.devices.getRunning(name));
    if (reservation?.signal === signal && !reservation.isClosing) return reservation;
    const reason = 'this run has not reserved the device, or the device has been restarted since';
    throw new ControlError('busy', `cannot overwrite ${name}: ${reason}`);
  }
}

class IncomingTransfer {
  private readonly manager: DeviceManager;
  private readonly device: Device;
  private readonly socket: string;
  /** What this run has done to the device, as long as the run has not started writing. */
  private undo: { isClosed?: boolean; snapshotId?: string } = {};

  constructor(manager: DeviceManager, device: Device, socket: string) {
    this.manager = manager;
    this.device = device;
    this.socket = socket;
  }

  async describe(): Promise<IncomingReport> {
    const { name, runner, exported } = this.device;
    const status = await this.device.getStoreStatus();
    const { legs, spareBytes, zeroing } = await this.device.status(null, 0);
    return {
      isZeroing: zeroing !== undefined,
      legs: legs.map(({ leg, state }) => ({ leg, state })),
      ...(spareBytes !== undefined && { spareBytes }),
      socket: this.socket,
      sizeBytes: exported.sizeBytes,
      blockBytes: exported.logicalBlockBytes,
      store: status && toStoreUsage(status),
      kept: await runner.call('snapshot-list-kept', null),
      checkpoints:
        status?.checkpoints.map((entry) => describeCheckpoint(this.manager, name, entry)) ?? [],
      currentIds: await runner.call('snapshot-list-current', null),
    };
  }

  /** Step 2. First grows the device and adds a store, if necessary. */
  async begin(args: CommandArgs<'incoming-begin'>): Promise<IncomingReport> {
    const { device } = this;
    const { name, runner } = device;
    const status = await device.getStoreStatus();
    if (status?.intent?.kind === 'rollback')
      throw snapshotError(`overwrite ${name}`, name, {
        code: 'intent-pending',
        intent: 'rollback',
      });
    const isResuming = status?.intent?.kind === 'incoming';
    if (!isResuming) {
      await waitForNoClients(() => device.exported);
      await this.withoutClients(() => Promise.resolve());
    }
    if (status === null || device.exported.sizeBytes < args.sizeBytes)
      await this.grow(args.sizeBytes, status === null);
    if (!isResuming) {
      const pinnedRef = args.preserveAs === null ? null : await this.preserve(args.preserveAs);
      await this.withoutClients(() => runner.call('incoming-begin', { pinnedRef }));
      this.undo.isClosed = true;
    }
    return this.describe();
  }

  async growStore(bytes: number): Promise<IncomingReport> {
    await this.waitForResync();
    await growStore(this.manager, this.device, bytes);
    return this.describe();
  }

  async dropSnapshots(): Promise<IncomingReport> {
    const { name, runner } = this.device;
    const status = await this.device.getStoreStatus();
    const held = status?.checkpoints.filter(({ isHeld }) => isHeld).map((one) => one.name) ?? [];
    if (held.length > 0) throw heldError(`make space in ${name}`, name, held);
    const mounts = await runner.call('snapshot-mounts', null);
    if (mounts.length > 0) {
      const reason = `${describeMounts(name, mounts)}. Unmount it first`;
      throw new ControlError('busy', `cannot make space in ${name}: ${reason}`);
    }
    const kept = await runner.call('snapshot-list-kept', null);
    if (kept.length > 0) {
      const refs = kept.map((one) => shellQuote(`${name}@${one.name}`)).join(' ');
      const reason = `${describeKept(name, kept)}. To do without, run: dmio snapshot remove ${refs}`;
      throw new ControlError('no-space', `cannot make space in ${name}: ${reason}`);
    }
    await runner.call('incoming-unpin', null);
    for (const { id } of status?.checkpoints.filter(isSnapshot) ?? [])
      await runner.call('snapshot-remove', { ref: id, keepBookmark: true, force: true });
    return this.describe();
  }

  async saveProgress({ name, progress }: CommandArgs<'incoming-progress'>) {
    await this.device.runner.call('incoming-progress', progress);
    this.undo = {};
    return { name };
  }

  /**
   * Step 4. If another snapshot has the name, the new one gets a number, because a source that
   * reuses a name must not be able to delete snapshots here.
   */
  async commit(args: CommandArgs<'incoming-commit'>): Promise<CommandResults['incoming-commit']> {
    const { name, checkpoint, kind } = args;
    const existing = (await this.device.getStoreStatus())?.checkpoints.filter(isSnapshot) ?? [];
    const same = existing.find(({ id }) => id === checkpoint.id);
    const taken = new Set([INCOMING_NAME, ...existing.map((entry) => entry.name)]);
    let freeName = checkpoint.name;
    for (let number = 2; taken.has(freeName); number += 1)
      freeName = `${checkpoint.name.slice(0, MAX_NAME_LENGTH - `.${number}`.length)}.${number}`;
    // A snapshot that is received again keeps its name and its retention group.
    const purpose = hasRetention(args) ? ('policy' as const) : undefined;
    const request = same ?? {
      ...checkpoint,
      name: freeName,
      kind,
      purpose,
      ...pickRetention(args),
    };
    const { created, removed } = await this.device.runner.call('incoming-commit', request);
    this.undo = {};
    return { name, snapshot: describeCheckpoint(this.manager, name, created), removed };
  }

  async preview(
    args: CommandArgs<'incoming-preview'>,
  ): Promise<CommandResults['incoming-preview']> {
    const { name, preserveAs, label, timeMs } = args;
    const isResuming = (await this.device.getStoreStatus())?.intent?.kind === 'incoming';
    const received = { id: '', name: '', label, timeMs };
    const added = [received];
    if (!isResuming && preserveAs !== null && (await this.findPreserved(preserveAs)) === undefined)
      added.unshift({ ...received, label: preserveAs, timeMs: Date.now() });
    const expired = await listExpired(this.device, label, args, added);
    return { name, removed: expired.map((entry) => entry.name) };
  }

  async undoIfUntouched(): Promise<void> {
    const { runner } = this.device;
    const { isClosed, snapshotId: ref } = this.undo;
    if (isClosed === true && (await this.device.getStoreStatus())?.intent?.kind === 'incoming')
      await runner.call('snapshot-abandon', null);
    if (ref !== undefined)
      await runner.call('snapshot-remove', { ref, keepBookmark: false, force: false });
  }

  private withoutClients(action: () => Promise<void>): Promise<void> {
    return this.manager.withDevice(this.device.name, MAY_MODIFY, async (device) => {
      await prepareToReplaceContent(this.manager, device, 'overwrite');
      return action();
    });
  }

  private async grow(minSizeBytes: number, needsStore: boolean): Promise<void> {
    const { name, exported } = this.device;
    const sizeBytes = await this.chooseSize(minSizeBytes);
    const request = {
      sizeBytes: sizeBytes > exported.sizeBytes ? sizeBytes : undefined,
      snapshotSpaceBytes: needsStore
        ? await chooseDefaultStoreBytes(this.device, sizeBytes)
        : undefined,
      snapshotLimitBytes: needsStore ? sizeBytes : undefined,
    };
    await this.waitForResync();
    const resized = this.manager.withDevice(name, MAY_MODIFY, (device) =>
      resizeDevice(device, request, NEVER_ABORTED),
    );
    await resized.catch((error: unknown) => {
      if (!(error instanceof ControlError)) throw error;
      const need = `the transfer needs a device of ${formatBytes(sizeBytes)} with a snapshot store`;
      throw new ControlError(error.code, `${need}: ${error.message}`, error.refusal);
    });
  }

  /** Returns the smallest possible size of at least `minSizeBytes`. A store forbids small steps. */
  private async chooseSize(minSizeBytes: number): Promise<number> {
    const { exported, runner } = this.device;
    if (minSizeBytes <= exported.sizeBytes) return exported.sizeBytes;
    const status = await this.device.getStoreStatus();
    if (status === null) return minSizeBytes;
    const growth = { originSectors: sectorsCeil(minSizeBytes), storeSectors: status.storeSectors };
    const planned = await runner.call('snapshot-plan-growth', growth);
    return !planned.ok && planned.failure.code === 'growth-too-small'
      ? sectorsToBytes(planned.failure.minSectors)
      : minSizeBytes;
  }

  private async waitForResync(): Promise<void> {
    const { name, runner } = this.device;
    const { state } = await runner.call('status', null);
    if (state === 'resyncing') await this.manager.waitForSync(name, SYNC_WAIT_MS);
  }

  /**
   * Returns the ID of a snapshot that holds the present content. The snapshot of a running backup is
   * not used, because that backup could not remove a pinned snapshot. An undo must be dropped last, so a
   * snapshot under a retention policy only serves for the regular update of a replica.
   */
  private async findPreserved(label: string): Promise<string | undefined> {
    const { checkpoints, currentIds } = await this.describe();
    const newest = checkpoints.findLast(
      (entry) => entry.kind === 'snapshot' && entry.label !== BACKUP_LABEL,
    );
    if (newest?.droppableAs === 'policy' && label !== REPLICA_LABEL) return undefined;
    return currentIds.find((id) => id === newest?.id);
  }

  /** Returns the ID of a snapshot of the present content, which is created if necessary. */
  private async preserve(label: string): Promise<string> {
    const existingId = await this.findPreserved(label);
    if (existingId !== undefined) return existingId;
    const { snapshot } = await createSnapshot(
      this.manager,
      this.device,
      { name: this.device.name, label, isUndo: true },
      NEVER_ABORTED,
    );
    this.undo.snapshotId = snapshot.id;
    return snapshot.id;
  }
}

/**
 * Refuses a read-only device, and a device whose users may have cached the present content. Like a
 * new writer, the change ends the right of a lost host's clients. The caller holds the name lock.
 * @param verb completes "cannot ... NAME"
 */
export async function prepareToReplaceContent(
  manager: DeviceManager,
  device: Device,
  verb: string,
): Promise<void> {
  const { name } = device;
  const { owners, clients } = manager.server;
  const attached = manager.options.getAttachedPath(name);
  const blocker =
    (owners.isReserved(name) &&
      `another mirror uses it as a leg. For details, run: dmio owner ${shellQuote(name)}`) ||
    (attached !== undefined &&
      `it is attached as ${attached}. Unmount it, and then run: dmio detach ${shellQuote(name)}`) ||
    (device.exported.connections > 0 && 'clients are connected. Disconnect them first');
  if (blocker !== false) throw new ControlError('busy', `cannot ${verb} ${name}: ${blocker}`);
  clients.checkNoneExpected(name, `${verb} ${name}`);
  if (device.definition.readOnly)
    throw snapshotError(`${verb} ${name}`, name, { code: 'read-only' });
  clients.forgetYielded(name);
  await clients.waitForSave();
}

/** Returns false if the export still has clients after a few seconds. */
async function waitForNoClients(
  getExport: () => { readonly connections: number } | undefined,
): Promise<boolean> {
  for (let polls = 0; (getExport()?.connections ?? 0) > 0; polls += 1) {
    if (polls === DISCONNECT_WAIT.TIMES) return false;
    await sleep(DISCONNECT_WAIT.INTERVAL_MS);
  }
  return true;
}

function runningError(name: string): ControlError {
  const reason = 'another restore or replication into it is running. Wait for that run to finish';
  return new ControlError('busy', `cannot overwrite ${name}: ${reason}`);
}
