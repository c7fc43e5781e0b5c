/*
 * A device of the local daemon as the target of a restore or a replication. The daemon's side, and
 * the steps that make such a transfer atomic, are in daemon/devices/snapshots/incoming.ts.
 */

import { fallBackOn, ignore } from '../../../core/base/expected-errors.ts';
import { pickRetention, type RetentionPolicy } from '../../../core/base/retention.ts';
import { INCOMING_NAME, type CheckpointIdentity } from '../../../core/base/snapshots.ts';
import type { TransferProgress } from '../../../core/base/snapshots.ts';
import { formatBytes, sectorsCeil, sectorsToBytes } from '../../../core/base/units.ts';
import { adviseOnFullStore, formatAdvice } from '../../../core/control/device-text.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../../core/control/commands.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import {
  describeKept,
  sumKeptBytes,
  type ByteRange,
  type CheckpointInfo,
  type IncomingReport,
  type StoreUsage,
} from '../../../core/control/snapshots.ts';
import type { DeviceSettings } from '../../../core/control/transfers.ts';
import { NbdClient } from './nbd-client.ts';
import {
  WINDOW_BYTES,
  type TargetState,
  type TransferSource,
  type TransferTarget,
} from './plan.ts';
import { addRange, getEnd, intersect, splitRange, toRange } from './ranges.ts';
import { isZero } from '../../../core/mirror/background/compare-bytes.ts';

export interface Control {
  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]>;
}

/** What an unfinished transfer has recorded in the device. */
export interface SavedProgress extends TargetState {
  /** The checkpoint of this device from which the first of the interrupted runs started. */
  readonly baseId: string | null;
}

const NO_ID = '00000000-0000-0000-0000-000000000000';
const READ_BYTES = 2 ** 20;
/** The daemon's own timeouts deal with a hung leg, and a mirror may wait long for a lost peer. */
const LOCAL_TIMEOUT_MS = 24 * 3600_000;

/** A device that is reserved for one transfer. Every method can throw a ControlError. */
export class Receiver {
  readonly name: string;
  /** The device as of the last step. */
  device: IncomingReport;
  /** True if the device holds a mixture of two states. */
  private isTouched: boolean;
  private readonly control: Control;
  private client: NbdClient | null = null;

  /**
   * Reserves the device while `action` runs. If the action fails after the device has been written,
   * the error also explains how to continue.
   */
  static async run<T>(
    control: Control,
    name: string,
    action: (receiver: Receiver) => Promise<T>,
  ): Promise<T> {
    const receiver = new Receiver(control, name, await control.call('incoming-open', { name }));
    try {
      return await action(receiver);
    } catch (error) {
      if (!(error instanceof ControlError) || !receiver.isTouched) throw error;
      const message = `${error.message}. ${receiver.explainUnfinished(error)}`;
      throw new ControlError(error.code, message, error.refusal);
    } finally {
      receiver.client?.close();
      // The daemon also ends the reservation when the control connection is lost.
      await control.call('incoming-close', { name }).catch(ignore(isControlError));
    }
  }

  private constructor(control: Control, name: string, device: IncomingReport) {
    this.control = control;
    this.name = name;
    this.device = device;
    this.isTouched = this.savedProgress !== null;
  }

  /** The capacity of the store, less the space that no drop can free. */
  get reclaimableBytes(): number {
    return this.store.capacityBytes - sumKeptBytes(this.device.kept);
  }

  /** Returns a sentence that names the snapshots whose space the transfer cannot take, or null. */
  describeKept(): string | null {
    const { kept } = this.device;
    return sumKeptBytes(kept) === 0 ? null : describeKept(this.name, kept);
  }

  get pinned(): CheckpointInfo | undefined {
    return this.find(this.device.store?.pending?.snapshotId);
  }

  /** The snapshot store, which exists after `begin`. */
  get store(): StoreUsage {
    if (this.device.store !== null) return this.device.store;
    throw new ControlError('internal', `device ${this.name} has no snapshot store`);
  }

  /** The progress of an earlier run, or null if no run has left the device half written. */
  get savedProgress(): SavedProgress | null {
    const [copying, base, ...ranges] = this.device.store?.pending?.progress ?? [];
    if (copying === undefined || base === undefined) return null;
    const toId = ({ checkpointId }: TransferProgress) =>
      checkpointId === NO_ID ? null : checkpointId;
    return {
      copyingId: toId(copying),
      baseId: toId(base),
      ranges: ranges.map((entry) => ({
        endBytes: sectorsToBytes(entry.endSector),
        checkpointId: toId(entry),
      })),
    };
  }

  find(id: string | null | undefined): CheckpointInfo | undefined {
    return this.device.checkpoints.find((checkpoint) => checkpoint.id === id);
  }

  /** Refuses a device that would misread the source's partition table and filesystems. */
  checkBlockSize({ blockBytes }: DeviceSettings): void {
    if (this.device.blockBytes === blockBytes) return;
    throw new ControlError(
      'unsupported',
      `cannot overwrite ${this.name}: its logical block size is ${this.device.blockBytes} bytes, but the data needs ` +
        `${blockBytes}. To create a suitable device, repeat the command with a new name and --mirror LEG LEG`,
    );
  }

  /** Returns true if the device has no checkpoints and contains only zeros. */
  async isBlank(): Promise<boolean> {
    const { checkpoints, store, sizeBytes } = this.device;
    if (checkpoints.length > 0) return false;
    const client = await this.connect(store?.pending?.kind === 'incoming' ? INCOMING_NAME : null);
    try {
      const buffer = Buffer.alloc(READ_BYTES);
      const zeros = Buffer.alloc(READ_BYTES);
      for (const window of splitRange(toRange(0, sizeBytes), WINDOW_BYTES)) {
        for (const extent of await client.listData([window])) {
          for (const { offsetBytes, lengthBytes } of splitRange(extent, READ_BYTES)) {
            // Unreadable data is data that the user may still want to rescue.
            const reading = client.read(buffer.subarray(0, lengthBytes), offsetBytes);
            const isZero = reading.then(
              () => buffer.equals(zeros),
              fallBackOn(isControlError, false),
            );
            if (!(await isZero)) return false;
          }
        }
      }
      return true;
    } finally {
      client.close();
    }
  }

  /**
   * Closes the device to clients, after growing it to the size of the source if necessary. Returns
   * the source, extended with zeros to the size of the device.
   * @param preserveAs the label for a snapshot of the present content, or null to discard it
   */
  async begin(source: TransferSource, preserveAs: string | null): Promise<TransferSource> {
    const args = { name: this.name, sizeBytes: source.sizeBytes, preserveAs };
    this.device = await this.control.call('incoming-begin', args);
    return extendWithZeros(source, this.device.sizeBytes);
  }

  /** Tries to enlarge the store, within its limit, so that `neededBytes` fit in `availableBytes`. */
  async growStore(neededBytes: number, availableBytes: number): Promise<void> {
    if (neededBytes <= availableBytes) return;
    const args = { name: this.name, bytes: neededBytes - availableBytes };
    this.device = await this.control.call('incoming-grow-store', args);
  }

  async readSnapshot<T>(id: string, action: (client: NbdClient) => Promise<T>): Promise<T> {
    const client = await this.connect(id);
    return action(client).finally(() => client.close());
  }

  /** Gives up all snapshots, so that the transfer needs no space in the store. */
  async dropSnapshots(): Promise<void> {
    this.device = await this.control.call('incoming-drop-snapshots', { name: this.name });
  }

  /**
   * Opens the device for the copy engine. Call this after `begin`.
   * @param toSaved converts the engine's state to what a later run will find in `savedProgress`
   */
  async openTarget(
    state: TargetState,
    toSaved: (state: TargetState) => SavedProgress,
  ): Promise<TransferTarget> {
    const client = (this.client ??= await this.connect(INCOMING_NAME));
    return {
      state,
      needsZeros: this.device.isZeroing,
      ...toReadable(client),
      // A source on disks cannot report all of its holes.
      write: (buffer, offsetBytes) =>
        isZero(buffer, buffer.length)
          ? client.zero({ offsetBytes, lengthBytes: buffer.length })
          : client.write(buffer, offsetBytes),
      zero: (range) => client.zero(range),
      saveState: async (next) => {
        // Only a FLUSH on the connection reports that earlier writes were lost in writeback.
        await client.flush();
        const progress = encodeProgress(toSaved(next));
        await this.control.call('incoming-progress', { name: this.name, progress });
        this.isTouched = true;
      },
    };
  }

  /**
   * Returns the parts of `range` that were written between the checkpoints `from` and `to`. Without
   * `to`, the writes of transfers up to now are included.
   */
  async listOwnChanges(
    from: string,
    to: string | undefined,
    range: ByteRange,
  ): Promise<ByteRange[]> {
    const { name } = this;
    const changes: ByteRange[] = [];
    let offsetBytes = from === to ? null : range.offsetBytes;
    while (offsetBytes !== null && offsetBytes < getEnd(range)) {
      const page = await this.control.call('snapshot-diff', { name, from, to, offsetBytes });
      for (const entry of page.ranges) addRange(changes, entry.offsetBytes, getEnd(entry));
      offsetBytes = page.nextOffsetBytes;
    }
    return intersect(changes, [range]);
  }

  /** Ends the transfer, and opens the device to clients. */
  async commit(
    { id, name, timeMs }: CheckpointIdentity,
    label: string,
    kind: CheckpointInfo['kind'],
    retention: RetentionPolicy = {},
  ): Promise<CommandResults['incoming-commit']> {
    const checkpoint = { id, name, label, timeMs };
    const args = { name: this.name, checkpoint, kind, ...pickRetention(retention) };
    const report = await this.control.call('incoming-commit', args);
    this.isTouched = false;
    return report;
  }

  /** Returns the names of the snapshots that `begin` and `commit` would remove. */
  async preview(args: Omit<CommandArgs<'incoming-preview'>, 'name'>): Promise<readonly string[]> {
    return (await this.control.call('incoming-preview', { name: this.name, ...args })).removed;
  }

  /** Returns the refusal of a transfer for whose overwritten data the store has no space. */
  noSpaceError(action: string, neededBytes: number, freeBytes: number, alternative: string) {
    const growthBytes = (neededBytes - freeBytes) * 1.05 + 2 ** 20;
    const size = `${Math.ceil((this.store.storeBytes + growthBytes) / 2 ** 20)}M`;
    const message =
      `cannot ${action}: keeping the present content takes ${formatBytes(neededBytes)} in the snapshot ` +
      `store, but only ${formatBytes(freeBytes)} is available. ${alternative}`;
    return new ControlError('no-space', this.explainFullStore(message, { size, growthBytes }), {
      code: 'snapshot',
      failure: { code: 'no-space', neededBytes, freeBytes },
    });
  }

  warnIfLarger({ sizeBytes }: TransferSource): string[] {
    if (this.device.sizeBytes === sizeBytes) return [];
    const excess = formatBytes(this.device.sizeBytes - sizeBytes);
    return [`${this.name} is ${excess} larger than the source, and the rest now contains zeros`];
  }

  /** @param ref what follows the `@` in the name of the export, or null for the device itself */
  private connect(ref: string | null): Promise<NbdClient> {
    return NbdClient.connect({
      address: { kind: 'unix', path: this.device.socket },
      exportName: ref === null ? this.name : `${this.name}@${ref}`,
      tls: null,
      timeoutMs: LOCAL_TIMEOUT_MS,
      connections: 1,
    });
  }

  private explainFullStore(
    message: string,
    wanted?: { size: string; growthBytes: number },
  ): string {
    return formatAdvice(adviseOnFullStore({ ...this.device, name: this.name }, message, wanted));
  }

  private explainUnfinished({ code, refusal }: ControlError): string {
    const { name, pinned } = this;
    const rollback = `dmio snapshot rollback ${shellQuote(`${name}@${pinned?.name}`)}`;
    // A refusal has already named its remedy, whereas a failed write has only an errno.
    const isFull = code === 'no-space' && refusal === undefined;
    return [
      ...(isFull ? [this.explainFullStore('The snapshot store or a leg is full')] : []),
      `Clients cannot use ${name} until the transfer is complete`,
      // The same command would be refused again.
      ...(code === 'would-lose-data' ? [] : ['To resume it, repeat the command']),
      ...(pinned === undefined ? [] : [`To return to the earlier content, run: ${rollback}`]),
    ].join('. ');
  }
}

/** Returns the reading half of a target, which reports an unreadable range as damaged. */
export function toReadable(client: NbdClient): Pick<TransferTarget, 'listData' | 'read'> {
  return {
    listData: (ranges) => client.listData(ranges),
    // Unreadable blocks are rewritten. If the connection is at fault, that write reports it.
    read: (buffer, offsetBytes) =>
      client
        .read(buffer, offsetBytes)
        .then(() => [], fallBackOn(isControlError, [{ offsetBytes, lengthBytes: buffer.length }])),
  };
}

/**
 * Encodes the progress for the store's header. The first two entries carry only an ID. They cannot
 * be confused with ranges, which end at multiples of 4 KiB.
 */
function encodeProgress({ copyingId, baseId, ranges }: SavedProgress): TransferProgress[] {
  return [
    { endSector: 1, checkpointId: copyingId ?? NO_ID },
    { endSector: 2, checkpointId: baseId ?? NO_ID },
    ...ranges.map(({ endBytes, checkpointId }) => ({
      endSector: sectorsCeil(endBytes),
      checkpointId: checkpointId ?? NO_ID,
    })),
  ];
}

/**
 * Returns `source` followed by zeros. Checkpoints with the same ID must have the same content on
 * all devices, so a larger target cannot keep its old data at the end.
 */
export function extendWithZeros(source: TransferSource, sizeBytes: number): TransferSource {
  const whole = [toRange(0, source.sizeBytes)];
  return {
    checkpoint: source.checkpoint,
    history: source.history,
    missing: source.missing,
    sizeBytes,
    listChanges: async (sinceId, range) => {
      const [part] = intersect([range], whole);
      return part === undefined ? [] : source.listChanges(sinceId, part);
    },
    listData: (ranges) => source.listData(intersect(ranges, whole)),
    read: async (buffer, offsetBytes) => {
      const lengthBytes = Math.max(0, Math.min(buffer.length, source.sizeBytes - offsetBytes));
      buffer.fill(0, lengthBytes);
      return lengthBytes > 0 ? source.read(buffer.subarray(0, lengthBytes), offsetBytes) : [];
    },
  };
}
